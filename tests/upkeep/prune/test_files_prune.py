"""Prune and retention locks with the application's files."""

from __future__ import annotations

from datetime import timedelta

import pytest

from tests.support.storage.file_history import NAME, FileHistory, restored
from tests.support.storage.old_copies import pinning
from tests.support.storage.pruning import DAY, SHORT_RETENTION
from tests.support.storage.scrubbing import scrub
from tests.support.storage.stored_data import CLOCK, KEYRING, NAMES
from threefold.cli.prune.run import _human
from threefold.storage.files.catalogue import open_catalogue
from threefold.storage.files.choice import Moment
from threefold.storage.files.compaction import compact, needed
from threefold.storage.files.file_version import microseconds
from threefold.storage.files.set_objects import NoticeKind, SetNotice
from threefold.storage.stores.locking import LockingStore
from threefold.upkeep.prune.renew import Renewal

pytestmark = pytest.mark.usefixtures("virtual_time")


async def _grace() -> None:
    await CLOCK.sleep(DAY.total_seconds() + 1)


async def _versions(here: FileHistory) -> int:
    async with open_catalogue(here.set_on()) as catalogue:
        return sum(len(records) for _, records in catalogue.table.walk())


async def test_versions_expire_with_the_last_snapshot_that_needs_them() -> None:
    here = await FileHistory().days(6)
    first = await here.prune()
    assert not first.files[NAME].expired  # the marked snapshots can still be recovered
    assert set(here.file_keys("files/journal")) <= set(first.marked)
    await here.check()

    await _grace()
    before = here.file_keys()
    dry = await here.prune(dry_run=True)
    assert here.file_keys() == before
    assert "old versions would expire" in str(_human(dry, SHORT_RETENTION))
    expired = (await here.prune()).files[NAME].expired
    assert expired == dry.files[NAME].expired == len(here.moments) - await _versions(here) > 0
    await here.check()

    await _grace()
    last = await here.prune()
    assert (last.files[NAME].compacted, last.marked) == (False, [])
    for name in NAMES:
        left = {key for key in here.file_keys(on=name) if key.split("/")[1] not in {"runs", "claims"}}
        assert left == (await needed(here.set_on())).keys()
    await here.check()


@pytest.mark.parametrize("kind", [NoticeKind.ENCRYPTED, NoticeKind.MASS_CHANGE])
async def test_the_state_before_a_change_stays_until_a_person_accepts_it(kind: NoticeKind) -> None:
    here = await FileHistory().days(2)
    before, files = here.moments[-1]
    snapshot = here.data.snapshots[-1]
    notice = SetNotice(kind, "", 1, microseconds(CLOCK.now()) + 1, 0, 1, "files were changed", "the key")
    await here.note(notice)
    await here.days(6)
    for _ in range(3):
        report = await here.prune()
        await _grace()
    if kind is NoticeKind.ENCRYPTED:
        assert "not accepted yet" in report.kept[snapshot.id]
        assert snapshot.id not in report.single_moments
        assert report.wal_from <= snapshot.start
    else:  # the warning about a clean-up must not fill the stores with the log
        assert snapshot.id not in report.kept
    assert 'until you add "the key" to `accept`' in str(_human(report, SHORT_RETENTION))
    async with open_catalogue(here.set_on()) as catalogue:
        assert await restored(catalogue, before) == files

    await here.note(notice._replace(until_us=microseconds(CLOCK.now())))
    first = await here.prune()
    assert snapshot.id not in first.kept
    await _grace()
    assert first.files[NAME].expired or (await here.prune()).files[NAME].expired


async def test_old_copies_keep_their_files_and_the_versions_between_them_expire() -> None:
    here = await FileHistory().days(10)
    first, second = here.data.snapshots[1], here.data.snapshots[4]
    await pinning(here.stores).pin("first", first.id)
    await pinning(here.stores).pin("second", second.id)
    for _ in range(3):
        await here.prune()
        await _grace()
    assert await _versions(here) <= 3 * 4 + 3 * 5  # the changes of three days, and the files at three snapshots
    async with open_catalogue(here.set_on("S2", "S3")) as catalogue:
        for copy in (first, second, here.data.snapshots[-3]):
            files = [files for moment, files in here.moments if moment.end <= copy.stop][-1]
            assert await restored(catalogue, Moment(0, 1, (), copy.stop, copy.stop, at=copy.stopped)) == files
        for moment, files in here.moments[-12:]:
            assert await restored(catalogue, moment) == files
        assert "have expired" in catalogue.incomplete(Moment(0, 1, at=first.stopped + DAY))


async def test_a_set_that_is_not_in_the_settings_keeps_all_versions_and_is_named() -> None:
    here = await FileHistory().days(5)
    before = here.file_keys()
    for _ in range(2):
        assert "not in the settings" in (await here.prune(sets=())).files[NAME].kept
        await _grace()
    assert here.file_keys() == before


@pytest.mark.parametrize("kind", ["manifests", "packs"])
async def test_replaced_objects_wait_until_their_replacement_is_on_every_store(kind: str) -> None:
    here = await FileHistory().days(2)
    await here.prune()
    journal = here.file_keys("files/journal")
    del here.data.stores["S3"].objects[here.file_keys(f"files/{kind}")[0]]
    await _grace()
    report = await here.prune()
    assert "is missing on S3" in " ".join(report.notes)
    assert (here.file_keys("files/journal", on="S3"), report.spared) == (journal, [])
    await scrub(here.data)
    await here.prune()  # without another grace period
    assert here.file_keys("files/journal") == []


async def test_a_pack_whose_entry_is_not_written_yet_outlasts_prunes() -> None:
    here = await FileHistory().days(2)

    async def prunes() -> None:
        for _ in range(3):
            await here.change()
            await here.prune()
            await _grace()

    await here.change(in_pack=True, meanwhile=prunes())
    await here.check()


async def test_needed_files_stay_locked_and_replaced_ones_are_deleted_when_their_locks_end() -> None:
    here, period = FileHistory(), timedelta(days=4)
    here.stores = {name: LockingStore(store, CLOCK, period) for name, store in here.stores.items()}
    renewal = Renewal(here.stores, NAMES, KEYRING, CLOCK, SHORT_RETENTION, period)
    locked = set()
    for _ in range(7):
        await here.days(1)
        locked |= (await here.prune()).locked.keys()
        await renewal.run_pass()
    assert any(key.startswith("files/") and key not in here.file_keys() for key in locked)
    await here.change()
    for store in here.data.stores.values():
        await store.delete(here.file_keys())
    await here.check()


@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.soak) for seed in range(1, 40))])
async def test_every_kept_moment_survives_random_upkeep(seed: int) -> None:
    here = await FileHistory(seed).days(3)
    chance = here.chance
    for _ in range(12):
        two = chance.sample(NAMES, 2)
        match chance.choice(["day", "day", "restart", "compact", "prune", "prune", "prune two", "lose a store"]):
            case "day":
                await here.days(1)
            case "restart":
                await here.start_agent(here.set_on(*two))
                await here.change()
            case "compact":
                await compact(here.set_on(*two))
            case "prune":
                await here.prune()
            case "prune two":
                await here.prune(away=two[0])
            case _:
                for key in here.file_keys(on=two[0]):
                    del here.data.stores[two[0]].objects[key]
                assert not (await scrub(here.data, only=two[0])).lost
        await here.check()
    report = await scrub(here.data)
    assert (report.lost, report.unmended) == ([], [])
