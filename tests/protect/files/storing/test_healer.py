"""A running agent sends again what all stores have lost."""

import os
from datetime import timedelta
from types import SimpleNamespace

import pytest

from tests.support.storage.files import keeping, memory_set, stored_contents, write_files
from tests.support.storage.scrubbing import damage
from tests.support.waiting import until
from threefold.kernel.errors import ThreefoldError, Unavailable
from threefold.protect.files.restoring.lost_content import assess_set
from threefold.protect.reports import lost_data, lost_data_signal
from threefold.protect.reports.files_beacon import AgentStatus, SetStatus, write_agent
from threefold.protect.reports.lost_data import FILES, INTACT, read_integrity, record_integrity
from threefold.storage.files import pack_writer, set_keys
from threefold.storage.files.catalogue import LostListError
from threefold.storage.files.choice import Horizon
from threefold.storage.files.compaction import compact, needed, settled_manifest, unneeded
from threefold.storage.files.set_stores import SetStores
from threefold.storage.stores.store import ABSENT, Unknown, Unreadable
from threefold.storage.vault.chunk_store import Vault
from threefold.upkeep.lost_data.integrity_findings import integrity_findings
from threefold.upkeep.lost_data.loss_review import review

CONTENT = {"a": os.urandom(50_000), "folder/b": os.urandom(9000)}


@pytest.fixture
def stores(monkeypatch, tmp_path):
    monkeypatch.setattr(pack_writer, "_INLINE_BYTES", 0)
    monkeypatch.setattr(lost_data, "_READ_BACK_S", 0)
    monkeypatch.setattr(lost_data_signal, "_TICK_S", 0.01)
    monkeypatch.setattr(lost_data_signal, "_FIRST_RETRY_S", 0.05)
    write_files(tmp_path, CONTENT)
    return memory_set(f"set-{os.getpid()}")  # the name is part of a socket's address


def lose(stores, prefix="files/packs/", how="removed"):
    lost = {key: body for key, body in stores.stores["S1"].objects.items() if key.startswith(prefix)}
    for store in stores.stores.values():
        for key in lost:
            damage(store, key, how)
    return lost


async def report(stores, suspects=()):
    found = await assess_set(stores.another(), INTACT, suspects)
    await record_integrity(stores.stores, stores.keyring, stores.clock, {FILES + stores.name: found})
    return found


async def healed(stores):
    async def recorded():
        return (await read_integrity(stores.stores, stores.keyring)).of(FILES + stores.name)

    async def is_healed():
        return not (await recorded()).current

    await until(is_healed, "the end of the loss")
    return await recorded()


async def deletable(stores):
    return unneeded(stores.name, *await settled_manifest(stores), stores.stores["S1"].objects)


@pytest.mark.parametrize(("how", "files"), [("removed", "2 files"), ("middle byte", "1 file")])
async def test_lost_content_is_sent_again_and_heals_earlier_moments(stores, tmp_path, how, files):
    async with keeping(stores, tmp_path, heals=True) as running:
        earlier = await running.commit()
        lost = lose(stores, how=how)
        assert f"have lost {files} of" in (await report(stores, () if how == "removed" else lost)).current
        assert await healed(stores) == INTACT
    assert await stored_contents(stores, earlier) == CONTENT
    assert lost.keys().isdisjoint(await needed(stores))


def answer_for(store, keys, answer, monkeypatch):
    read = store.read

    async def answering(key, **part):
        return answer if key in keys else await read(key, **part)

    monkeypatch.setattr(store, "read", answering)


async def test_damage_that_the_servers_report_is_healed_and_silence_is_no_loss(stores, tmp_path, monkeypatch):
    async with keeping(stores, tmp_path, heals=True) as running:
        await running.commit()
        packs = await stores.listed("files/packs")
        for store in stores.stores.values():
            answer_for(store, packs, Unreadable("bad block"), monkeypatch)
        with monkeypatch.context() as meanwhile:
            answer_for(stores.stores["S3"], packs, Unknown("silent"), meanwhile)
            with pytest.raises(Unavailable):
                await report(stores, packs)
        assert "have lost 2 files" in (await report(stores, packs)).current
        assert await healed(stores) == INTACT
    assert await stored_contents(stores) == CONTENT


@pytest.mark.parametrize("compacted", [False, True])
async def test_a_set_without_its_beginning_is_lost_until_the_agent_restarts(stores, tmp_path, compacted):
    await stores.claim(set_keys.RUNS)
    assert await report(stores) == INTACT
    async with keeping(stores, tmp_path) as running:
        await running.commit()
        if compacted:
            await compact(stores.another())
        lose(stores, ("files/journal/", "files/manifests/"))
        write_files(tmp_path, {"c": b"new"})
        await running.commit()
        assert "lost the list of the files" in (await report(stores)).current
    async with keeping(stores, tmp_path, running.primary, heals=True):
        await healed(stores)
    assert await stored_contents(stores) == CONTENT | {"c": b"new"}


async def test_an_agent_on_another_host_heals_after_wal_and_names_what_is_gone(stores, tmp_path, monkeypatch):
    monkeypatch.setattr(lost_data, "announce", lambda *_: None)
    monkeypatch.setattr(lost_data_signal, "POLL_S", 0)
    async with keeping(stores, tmp_path, heals=True) as running:
        write_files(tmp_path, {"a": b"new"})
        await running.commit()
        lose(stores)
        await report(stores)
        await running.commit()
        (gone,) = (await healed(stores)).gone
    assert gone.reason == f"earlier versions of 1 file of {stores.name} are lost (a)"
    assert gone.since < gone.until
    assert await stored_contents(stores) == CONTENT | {"a": b"new"}


@pytest.mark.parametrize("answer", [ABSENT, Unreadable("no file")], ids=["absent", "reported"])
async def test_after_a_lost_entry_the_next_run_stores_all_files(stores, tmp_path, monkeypatch, answer):
    async with keeping(stores, tmp_path, heals=True) as running:
        write_files(tmp_path, {"c": b"new"})
        await running.commit()
        key = set_keys.slot_key(stores.name, 1, 1)
        if answer is ABSENT:
            lose(stores, key)
        for store in stores.stores.values():
            answer_for(store, [key], answer, monkeypatch)
        await report(stores)
        with pytest.raises(ThreefoldError, match="all are stored again"):
            await running.until(lambda: False, "the end of the run")
    async with keeping(stores, tmp_path, running.primary, heals=True):
        assert (await healed(stores)).gone
    assert await stored_contents(stores) == CONTENT | {"c": b"new"}


@pytest.mark.parametrize(("noticed", "then"), [("while running", "returns"), ("at the start", "expires")])
async def test_a_lost_list_is_set_aside_until_it_returns_or_expires(stores, tmp_path, noticed, then):
    async with keeping(stores, tmp_path, heals=noticed == "while running") as running:
        earlier = await running.commit()
        write_files(tmp_path, {"a": b"new"})
        await running.commit()
        await compact(stores.another())
        lost = lose(stores)
        assert "list of the files" in (await report(stores)).current
        if noticed == "while running":
            with pytest.raises(ThreefoldError, match="all are stored again"):
                await running.until(lambda: False, "the end of the run")
    if noticed == "at the start":
        with pytest.raises(LostListError):
            async with keeping(stores, tmp_path, running.primary):
                pass
    async with keeping(stores, tmp_path, running.primary, heals=True) as running:
        (gone,) = (await healed(stores)).gone
        now = await running.commit()
    assert (gone.since, await stored_contents(stores)) == ("", CONTENT | {"a": b"new"})

    old = f"files/manifests/{stores.name}/00000001"
    await compact(stores.another())
    assert not unneeded(stores.name, *await settled_manifest(stores), [old, *lost])
    if then == "returns":
        for store in stores.stores.values():
            store.objects |= lost
        assert await stored_contents(stores, earlier) == CONTENT
        await compact(stores.another())
        assert await stored_contents(stores, earlier) == CONTENT
    else:
        await compact(stores.another(), Horizon(now.line, now.end, now.at + timedelta(hours=1)))
    assert old in await deletable(stores)
    assert await assess_set(stores.another(), INTACT, lost) == INTACT
    assert await stored_contents(stores) == CONTENT | {"a": b"new"}


async def test_content_that_a_silent_store_may_have_is_not_called_lost(stores, tmp_path, monkeypatch):
    async with keeping(stores, tmp_path) as running:
        await running.commit()
    lost = lose(stores)
    with monkeypatch.context() as meanwhile:
        answer_for(stores.stores["S3"], lost, Unknown("silent"), meanwhile)
        found = await report(stores)
    assert "may still be on S3" in found.current
    stores.stores["S3"].objects |= lost
    assert await assess_set(stores.another(), found) == INTACT


async def findings_for(stores, reported_files):
    sets = (SetStatus(stores.name, "/files", waits=True, files=reported_files),)
    await write_agent(
        stores.stores, AgentStatus("agent", "", 1, "", "running", sets=sets), stores.keyring, stores.clock
    )
    configured = SimpleNamespace(name=stores.name, standby="agent")
    await review(Vault(stores.stores, stores.keyring, stores.clock), pytest.fail, sets=[configured])
    findings = integrity_findings(await read_integrity(stores.stores, stores.keyring), [stores.name], ())
    return [each for each in findings if FILES in each.id]


async def test_a_set_without_any_object_is_lost_until_it_has_a_new_name(stores, tmp_path):
    assert await findings_for(stores, 0) == []
    async with keeping(stores, tmp_path, heals=True) as running:
        await running.commit()
        lose(stores, "files/")
        (found,) = await findings_for(stores, 2)
        assert (found.severity, "a new name" in found.remedy) == ("critical", True)
        write_files(tmp_path, {"c": b"new"})
        await running.commit()
        assert await findings_for(stores, 3) == [found]
    renamed = SetStores(stores.stores, stores.keyring, stores.clock, "renamed")
    async with keeping(renamed, tmp_path, running.primary) as running:
        await running.commit()
    assert await findings_for(renamed, 3) == []
    assert await stored_contents(renamed) == CONTENT | {"c": b"new"}


@pytest.mark.parametrize("earlier_runs", [0, 2])
async def test_a_restart_after_the_loss_of_all_objects_ignores_the_old_run(stores, tmp_path, earlier_runs):
    for _ in range(earlier_runs):
        await stores.claim(set_keys.RUNS)
    async with keeping(stores, tmp_path) as running:
        for size in range(4):
            lose(stores, "files/")
            write_files(tmp_path, {"c": b"old" * size})
            await running.commit()
        await findings_for(stores, 3)
    async with keeping(stores.another(), tmp_path, running.primary, heals=True) as running:
        write_files(tmp_path, {"c": b"new"})
        await running.commit()
        assert await stored_contents(stores.another()) == CONTENT | {"c": b"new"}
        await healed(stores)
