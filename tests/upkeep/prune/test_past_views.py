"""Restores snapshots and files from the stores' views of an earlier time, which end at different moments.

Time is counted in changes of the stores. tests/system/simulation/past_views.py does the same for the log.
"""

from __future__ import annotations

import itertools
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import NamedTuple

import pytest

from tests.support.sampling import sampled
from tests.support.storage.file_history import NAME, FileHistory, SilentStore, restored
from tests.support.storage.memory import MemoryStore
from tests.support.storage.old_copies import WITH_GAPS
from tests.support.storage.pruning import DAY
from tests.support.storage.store_views import Change, RecordedStore
from tests.support.storage.stored_data import CLOCK, KEYRING, NAMES, SEGMENT, EpochWriter, StoredData, initialize_stores
from threefold.kernel.errors import Damaged, NotFound, Unavailable
from threefold.kernel.lsn import Lsn
from threefold.kernel.output.progress import NoProgress
from threefold.recover.plan.replay_plan import choose
from threefold.recover.plan.targets import Latest
from threefold.storage.files.catalogue import LostListError, open_catalogue
from threefold.storage.files.choice import Moment
from threefold.storage.files.set_stores import SetStores
from threefold.storage.quorum.recovery_reader import read_extent, read_wal
from threefold.storage.stores import object_version
from threefold.storage.stores.store import CreateResult, ObjectStore
from threefold.storage.vault.chunk_store import Vault
from threefold.storage.vault.delete_intents import withdraw
from threefold.storage.vault.manifest import snapshot_key
from threefold.upkeep.prune.prune import Prune
from threefold.upkeep.prune.sparse import Thresholds

pytestmark = pytest.mark.usefixtures("virtual_time")

DAYS = 8
MOMENTS = 12
SKEWS = (4, 15, 60)  # a day has about 140 changes

Views = dict[str, dict[str, bytes]]


class RecordingStore(MemoryStore):
    def __init__(self, name: str, ticks: Iterator[int]) -> None:
        super().__init__(name, CLOCK)
        self.changes: list[Change] = []
        self._ticks = ticks

    async def create(self, key: str, body: bytes):
        result = await super().create(key, body)
        if result is CreateResult.CREATED:
            self.changes.append((next(self._ticks), key, bytes(body)))
        return result

    async def delete(self, keys: Sequence[str]):
        self.changes += [(next(self._ticks), key, None) for key in keys if key in self.objects]
        return await super().delete(keys)


class RecordedHistory(FileHistory):
    """Days with snapshots that share chunks, changes of files, restarts of the agent, and a prune."""

    def __init__(self, seed: int) -> None:
        super().__init__(seed)
        self.ticks = itertools.count(1)
        self.recording = {name: RecordingStore(name, self.ticks) for name in NAMES}
        self.data, self.stores = StoredData(dict(self.recording)), dict(self.recording)
        self.confirmed_at: list[int] = []  # for each of `moments`

    async def change(self, **options) -> None:
        if self.chance.random() < 0.15:
            await self.start_agent(self.set_on())
        await super().change(**options)
        self.confirmed_at.append(next(self.ticks))

    async def live(self) -> RecordedHistory:
        policy, repack = replace(WITH_GAPS, pitr=DAY, daily=4), Thresholds(0.5, 0, 2**30)
        for _ in range(DAYS):
            await self.days(1, fresh=12, share=2)
            await Prune(self.stores, KEYRING, CLOCK, NoProgress(), policy, repack=repack, file_sets=(NAME,)).run()
        return self

    def without_some_third_copies(self) -> dict[str, list[Change]]:
        """Returns the changes of each store, as if one store had missed each of most packs, manifests and entries."""
        keys = Counter(key for store in self.recording.values() for _, key, body in store.changes if body)
        spare = [key for key in sorted(keys) if keys[key] == 3 and key.startswith(("packs", "snapshots", "files"))]
        lacking = {key: self.chance.choice([*NAMES, ""]) for key in spare}
        return {
            name: [each for each in store.changes if lacking.get(each[1]) != name]
            for name, store in self.recording.items()
        }

    async def check_views(self) -> Counter[str]:
        """Reads the views of each pair of stores at random moments."""
        counts = Counter[str]()
        for _ in range(MOMENTS):
            changes, skew = self.without_some_third_copies(), self.chance.choice(SKEWS)
            earliest = self.chance.randrange(self.confirmed_at[0], self.confirmed_at[-1]) + 0.5
            for early, late in itertools.permutations(NAMES, 2):
                kept = {early: RecordedStore(changes[early]), late: RecordedStore(changes[late], skew)}
                views = {name: store.as_of(earliest, skew) for name, store in kept.items()}
                counts["reads"] += 1
                await self.check_latest_snapshot(_stores(views))
                moment, files = self.moments[sum(at < earliest for at in self.confirmed_at) - 1]
                found = await _read_files(views, moment)
                if found is None:
                    counts["stepped back"] += 1
                    tried = [await _step_back(views, name, kept[name], earliest, skew, moment) for name in kept]
                    found = max(filter(None, tried), key=lambda each: each.reach)
                assert found.files == files
        return counts

    async def check_latest_snapshot(self, stores: dict[str, ObjectStore]) -> None:
        vault, extent = Vault(stores, KEYRING, CLOCK), await read_extent(stores, KEYRING, CLOCK)
        plan = choose((await vault.catalogue()).summaries, extent, Latest())
        pieces = read_wal(stores, KEYRING, CLOCK, extent, start=plan.start, end=plan.end)
        assert b"".join([data async for *_, data in pieces]) == self.data.wal[plan.start : plan.end]
        for chunk in (await vault.any_revision(plan.snapshot.id)).known().items():
            await vault.chunks([chunk])


class FoundFiles(NamedTuple):
    reach: tuple[int, int]  # the run and the slot at which the journal ends
    files: dict[bytes, bytes]


async def _read_files(views: Views, moment: Moment) -> FoundFiles | None:
    """Restores the files of a moment, and the newest ones. Returns None if the journal lacks an entry."""
    stores = {name: SilentStore(name) for name in NAMES} | _stores(views)
    try:
        async with open_catalogue(SetStores(stores, KEYRING, CLOCK, NAME)) as catalogue:
            if catalogue.lost:
                return None
            await restored(catalogue, catalogue.moment_at(None))
            return FoundFiles((catalogue.summary.run, catalogue.summary.count), await restored(catalogue, moment))
    except Damaged as error:
        if isinstance(error, LostListError) or "is lost on all stores" not in error.message:
            raise
        return None


async def _step_back(
    views: Views, name: str, store: RecordedStore, end: float, margin: int, moment: Moment
) -> FoundFiles | None:
    """Ends the view of one store before one journal entry after the other, until the journal is whole."""
    for at, key, body in reversed(store.changes):
        is_recent_entry = end - margin <= at < end and body and key.startswith("files/journal/")
        if is_recent_entry and (found := await _read_files(views | {name: store.as_of(at, margin)}, moment)):
            return found
    return None


def _stores(views: Views) -> dict[str, ObjectStore]:
    stores = {name: MemoryStore(name) for name in views}
    for name, store in stores.items():
        store.objects = views[name]
    return dict(stores)


@pytest.mark.parametrize("seed", sampled(range(30), quick=1, slow=1))
async def test_the_latest_snapshot_and_the_confirmed_files_are_whole(seed: int) -> None:
    history = await RecordedHistory(seed).live()
    changes = history.recording["S1"].changes
    for part in (".gap", "-now", "-r", "files/manifests/"):  # a gap record, a delete intent, a repack, a compaction
        assert any(part in key for _, key, _ in changes), part
    counts = await history.check_views()
    print(dict(counts))
    assert counts["stepped back"] < counts["reads"] / 3


async def test_a_view_without_the_packs_after_its_end_is_detected(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(object_version, "_late_pack", lambda *_: None)
    history = await RecordedHistory(0).live()
    with pytest.raises((NotFound, Unavailable), match="packs/"):
        await history.check_views()


async def test_a_manifest_that_was_withdrawn_within_the_margin_stays_hidden() -> None:
    history = await RecordedHistory(0).days(1)
    (previous,) = history.data.snapshots
    summary, manifest, _ = await history.data.drafted(at=CLOCK.now(), start=previous.stop, stop=Lsn(previous.stop + 9))
    await history.data.vault().publish(manifest)  # without its packs, as if a prune had deleted them
    await withdraw(history.stores, CLOCK, snapshot_key(summary.id))
    now = next(history.ticks)

    def views(margin: int) -> dict[str, ObjectStore]:
        return _stores(
            {name: RecordedStore(each.changes).as_of(now, margin) for name, each in history.recording.items()}
        )

    await history.check_latest_snapshot(views(margin=10))


async def test_without_the_margin_a_trim_silently_shortens_the_log() -> None:
    """S1 has the entries and S3 gets their segment. S2, which has both, is lost."""
    history = RecordedHistory(0)
    await initialize_stores(history.stores)
    leader = await EpochWriter(history.stores).begin()
    await history.data.write(leader, SEGMENT + 900)
    await leader.trim()
    await leader.end()
    changes = {name: store.changes for name, store in history.recording.items()}
    earliest = next(at for at, key, _ in changes["S3"] if key.startswith("wal/"))
    skew = next(history.ticks) - earliest
    late = RecordedStore([each for each in changes["S1"] if not each[1].startswith("wal/")], skew)
    early = RecordedStore([each for each in changes["S3"] if not each[1].startswith("log/")])

    async def end(margin: float) -> int:
        views = {"S1": late.as_of(earliest, margin), "S3": early.as_of(earliest, margin)}
        return (await read_extent(_stores(views), KEYRING, CLOCK)).end

    assert await end(margin=0) == 0
    assert await end(margin=skew) == history.data.settled
