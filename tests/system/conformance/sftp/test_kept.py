"""A store behind threefold-sftp: what it keeps, what it says about that, and how its past is read."""

from __future__ import annotations

import asyncio
import hashlib
import os
import shutil
from collections.abc import AsyncIterator
from dataclasses import replace
from datetime import UTC, datetime, timedelta

import pytest

from tests.support import conda
from tests.support.storage.sftp_servers import SftpServer
from tests.support.waiting import HANG_S
from threefold.kernel.clock import SystemClock
from threefold.kernel.errors import Unavailable
from threefold.storage.stores.bucket_versions import NoVersions
from threefold.storage.stores.locking import LockingStore
from threefold.storage.stores.object_version import version_as_of
from threefold.storage.stores.probe import probe
from threefold.storage.stores.sftp import kept, packets
from threefold.storage.stores.sftp.admin import declare_empty, stores_below
from threefold.storage.stores.sftp.kept import KeptVersions, keeping_of_server
from threefold.storage.stores.sftp.sftp_session import SftpSession
from threefold.storage.stores.store import ABSENT, CreateResult, Unknown, Unmarked, digest_of, list_keys, obstacles_of

CLOCK = SystemClock()
PYTHONS = ["", *(pytest.param(each, marks=pytest.mark.slow) for each in (conda.OLDEST_PYTHON, conda.NEWEST_PYTHON))]


@pytest.fixture
def server(start, request) -> SftpServer:
    if package := getattr(request, "param", ""):
        return start(keeps=True, python=str(conda.installed(package) / "python"))
    return start(keeps=True)


@pytest.fixture
async def versions(server) -> AsyncIterator[KeptVersions]:
    versions = KeptVersions(replace(server.config, log_timeout=HANG_S), CLOCK)
    yield versions
    await versions.close()


@pytest.mark.parametrize("is_earlier_release", [False, True])
async def test_ordinary_work_passes_and_leaves_no_trace(is_earlier_release, server, connect, versions, monkeypatch):
    if is_earlier_release:
        monkeypatch.setattr(packets, "CREATE", "not offered")
    config = server.unmarked("new/with%20space")
    assert await declare_empty(config)
    assert not await declare_empty(config)
    assert await stores_below(server.unmarked("new")) == ["with space"]
    store = connect(config)
    assert (await probe(store, CLOCK)).refusal == ""
    for body in (b"old", b"new"):
        assert await store.write("beacons/leader", body) is None
    assert await obstacles_of(store) == []
    assert await store.read("beacons/leader") == b"new"
    assert await store.delete(["beacons/leader"]) is None
    status = await versions.status()
    assert (status.removals, status.refusals) == ((), ())
    assert server.admits_sftp_by_hand(server.host)


@pytest.mark.parametrize("server", PYTHONS, indirect=True)
async def test_an_overwrite_is_refused_and_a_removal_is_kept(store, versions) -> None:
    bodies = {"log/1/1": b"small", "log/1/2": b"", "packs/1": os.urandom(16 << 20)}
    for key, body in bodies.items():
        assert await store.create(key, body) is CreateResult.CREATED
    listed_live = await versions.histories()
    attack = datetime.now(UTC)
    assert "never changes an object" in (await store.write("log/1/1", b"forged")).reason
    refused = datetime.now(UTC)
    assert await store.delete(list(bodies)) is None
    assert await store.create("log/1/1", b"forged") is CreateResult.CREATED
    assert await list_keys(store, "") == {"log/1/1"}

    histories = await versions.histories()
    assert [[each.is_marker for each in history] for history in histories] == [[0, 1, 0], [0, 1], [0, 1]]
    assert all(history[-1].is_current and not history[0].is_current for history in histories)
    for listed in (listed_live, histories):
        shown = [version_as_of(history, attack) for history in listed]
        assert {each.key: await versions.read(each) for each in shown} == bodies
    assert await versions.read(histories[0][0], start=1, length=3) == b"mal"
    assert await versions.read(histories[0][0], start=4, length=30) == b"l"
    assert await versions.read(histories[0][-1]) == b"forged"

    status = await versions.status()
    ((first, count),) = status.refusals
    assert (attack < first < refused, count) == (True, 1)
    assert sum(count for _, count in status.removals) == 3
    assert status.complete_since < histories[0][0].at < status.now
    assert 16 << 20 < status.kept_bytes < 17 << 20
    assert min(status.free_bytes, status.free_inodes, status.kept_files) > 0


async def test_the_server_filters_a_history(store, versions) -> None:
    async def keys(*prefix, **filters) -> list[str]:
        return [history[0].key for history in await versions.histories(*prefix, **filters)]

    for key in ("log/1/1", "log/1/2", "logs/1", "files/packs/probe/1", "probe/1", "beacons/1"):
        await store.create(key, b"x")
    await store.delete(["log/1/1", "probe/1"])
    between = datetime.now(UTC)
    await store.create("log/2/1", b"x")
    await store.delete(["log/1/2", "log/2/1", "files/packs/probe/1"])
    assert await keys() == ["files/packs/probe/1", "log/1/1", "log/1/2", "log/2/1", "logs/1"]
    assert await keys("log/", after="log/1/1") == ["log/1/2", "log/2/1"]
    assert await keys("log", arrived_before=between) == ["log/1/1", "log/1/2"]
    assert await keys("log", removed_after=between) == ["log/1/2", "log/2/1"]
    assert await keys(removed_after=datetime.now(UTC)) == ["logs/1"]
    assert await keys("packs") == []


async def test_a_history_is_whole_while_another_session_removes(server, folder, connect, versions) -> None:
    keys = [f"log/{number // 700}/{number:04}" for number in range(2100)]
    for key in keys:
        (folder / key).parent.mkdir(parents=True, exist_ok=True)
        (folder / key).write_text(key)
    removal = asyncio.create_task(connect(server.config, log_timeout=HANG_S + 1).delete(keys))
    while not removal.done():
        histories = await versions.histories()
        assert [history[0].key for history in histories] == keys
        assert max(map(len, histories)) <= 2
    assert await removal is None
    assert await asyncio.gather(*(versions.read(each[0]) for each in histories[::7])) == [*map(str.encode, keys[::7])]


async def test_a_history_fails_without_the_marker_or_with_a_damaged_file(server, store, folder, versions) -> None:
    await store.create("log/1/1", b"x")
    await store.delete(["log/1/1"])
    (joined,) = server.folder.glob(".kept/*/store/log/1/.joined")
    joined.write_bytes(joined.read_bytes().rstrip(b"\0")[:-3].ljust(joined.stat().st_size, b"\0"))
    with pytest.raises(Unavailable, match="damaged"):
        await versions.histories()
    assert await versions.histories("packs") == []

    shutil.rmtree(folder / ".threefold")
    with pytest.raises(Unavailable, match="has no marker"):
        await versions.histories("packs")
    assert isinstance(await store.create("log/1/2", b"x"), Unmarked)
    assert isinstance(await digest_of(store, "log/1/2"), Unmarked)


async def test_a_key_with_very_many_versions_is_listed_up_to_a_limit(store, versions, monkeypatch) -> None:
    rows = [kept._Row("log/1", str(at), 1, at, at + 1) for at in range(100_000)]
    assert len(kept._history_from(rows)) == 200_000

    monkeypatch.setattr(kept, "_MAX_VERSIONS", 1)
    for key in ("log/1", "log/2"):
        await store.create(key, b"x")
    with pytest.raises(Unavailable, match="lists more than 1 versions"):
        await versions.histories()


async def test_a_create_takes_one_round_trip(store, monkeypatch) -> None:
    await store.create("log/1/0", b"x")
    flights = []
    flush = SftpSession._flush
    monkeypatch.setattr(SftpSession, "_flush", lambda session: flights.append(flush(session)))
    assert await store.create("log/1/1", bytes(60_000)) is CreateResult.CREATED
    assert await store.create("log/1/1", b"other") is CreateResult.EXISTS
    assert len(flights) == 2


async def test_a_folder_in_the_place_of_an_object_is_named(store, folder) -> None:
    (folder / "log/1/1").mkdir(parents=True)
    assert "wrong file type" in (await store.create("log/1/1", b"x")).reason


async def test_only_the_program_computes_a_digest(store, openssh, connect) -> None:
    await store.create("packs/1", body := os.urandom(700_000))
    wrapped = LockingStore(store, CLOCK, timedelta(days=1))
    assert await digest_of(wrapped, "packs/1") == hashlib.sha256(body).digest()
    assert await digest_of(wrapped, "packs/2") is ABSENT
    assert isinstance(await digest_of(wrapped, "packs"), Unknown)
    assert await digest_of(connect(openssh.marked()), "packs/1") is None


async def test_each_kind_of_server_says_whether_it_keeps(server, openssh, start) -> None:
    keeping = await keeping_of_server(server.unmarked("not-yet"), CLOCK)
    assert (keeping.keeps, keeping.period, keeping.expires, keeping.kept_bytes) == (True, timedelta(days=14), True, 0)

    plain = await keeping_of_server(openssh.marked(), CLOCK)
    assert (plain.keeps, plain.answered) == (False, True)
    assert "survive-an-attack.md" in plain.hint
    versions = KeptVersions(openssh.marked(), CLOCK)
    with pytest.raises(NoVersions):
        await versions.histories()
    await versions.close()

    with_shell = start()
    with_shell.stop()
    command = (server.home / "authorized_keys").read_text().split('"')[1]
    settings = with_shell.home / "sshd_config"
    settings.write_text(settings.read_text().replace("Subsystem sftp", f"Subsystem sftp {command}\n#"))
    with_shell.start()
    unforced = await keeping_of_server(
        replace(with_shell.config, url=with_shell.url.replace(str(with_shell.folder), "/~")), CLOCK
    )
    assert (unforced.keeps, "may have a shell" in unforced.why) == (False, True)

    server.stop()
    away = await keeping_of_server(server.config, CLOCK)
    assert (away.keeps, away.answered) == (None, False)
