"""Prune with store timeouts and stopped clocks, and during fills, scrubs and store replacements."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from datetime import datetime, timedelta

import pytest

from tests.support.storage.interrupted_prunes import AdvancingClock, StoreView, paused_prune, stores_with, upload
from tests.support.storage.memory import MemoryStore
from tests.support.storage.pausing_store import PausingStore
from tests.support.storage.pruning import DAY, SHORT_RETENTION, ManualClock, history, prune
from tests.support.storage.stored_data import CLOCK, KEYRING, LOG, SEGMENT, T0, StoredData, check_unaffected, keys_of
from threefold.kernel.errors import Unavailable
from threefold.kernel.lsn import Lsn
from threefold.kernel.output.progress import NoProgress
from threefold.protect.leader.fill import LAST, fill
from threefold.protect.leader.log_init import admit
from threefold.protect.leader.store_replacement import change_membership
from threefold.storage.quorum import object_keys
from threefold.storage.quorum.membership import INITIAL_MEMBERSHIP, Membership, StoreReplacedError
from threefold.storage.quorum.objects import Codec
from threefold.storage.quorum.recovery_reader import read_extent
from threefold.storage.quorum.store_status import Format
from threefold.storage.quorum.validation import entry_filter
from threefold.storage.stores.health import HealthBook
from threefold.storage.stores.store import CreateResult, Gone, ObjectStore, Page, Unknown
from threefold.storage.vault.chunk_store import Vault
from threefold.storage.vault.delete_intents import read_marks
from threefold.storage.vault.manifest import Manifest, snapshot_key
from threefold.upkeep.prune.prune import Prune
from threefold.upkeep.scrub.scrub import Scrub


class PackReadsFail(StoreView):
    """A store whose reads of packs time out."""

    async def read(self, key: str, *, start: int = 0, length: int | None = None) -> bytes | Gone | Unknown:
        if key.startswith("packs/"):
            return Unknown("timed out")
        return await super().read(key, start=start, length=length)


class UnreachableStore(StoreView):
    async def create(self, key: str, body: bytes) -> CreateResult | Unknown:
        return Unknown("unreachable")

    async def read(self, key: str, *, start: int = 0, length: int | None = None) -> bytes | Gone | Unknown:
        return Unknown("unreachable")

    async def list(self, prefix: str, *, after: str = "", limit: int = 1000) -> Page | Unknown:
        return Unknown("unreachable")

    async def delete(self, keys: Sequence[str]) -> None | Unknown:
        return Unknown("unreachable")


async def snapshot_that_shares_a_pack(
    system: StoredData, clock: ManualClock
) -> tuple[Manifest, str, Mapping[str, bytes]]:
    """An unpublished snapshot with a pack that only the oldest one needs: its manifest, that pack's key, new packs."""
    old = await system.vault().manifest(system.snapshots[0].id)
    begin = Lsn(len(system.wal) - SEGMENT)
    _, manifest, bodies = await system.drafted(at=clock.now(), start=begin, stop=Lsn(begin + 100), share=3)
    both = Manifest(
        manifest.summary, manifest.files, (), [*manifest.names, *old.names], [*manifest.places, *old.places]
    )
    return both, old.pack_keys()[0], bodies


async def test_packs_that_cannot_be_read_do_not_count_as_present() -> None:
    """The delete intent was executed and removed, and two stores time out. The state of the pack is unknown."""
    system = await history()
    late, unneeded, bodies = await snapshot_that_shares_a_pack(system, ManualClock(T0 + 9 * DAY))
    plain = system.stores
    running, resume = await paused_prune(system)
    await upload(plain, bodies)
    await system.vault().publish(late)  # the prune has already checked the manifests
    resume.set()
    await running  # it has deleted the pack and removed its delete intent
    assert stores_with(plain, unneeded) == []
    assert keys_of(plain, "prune/") == []
    degraded = {"S1": PackReadsFail(plain["S1"]), "S2": PackReadsFail(plain["S2"]), "S3": plain["S3"]}
    vault = Vault(degraded, KEYRING, AdvancingClock(T0 + 10 * DAY), read_timeout_s=0.5)
    with pytest.raises(Unavailable):
        await check_unaffected(vault, late)


@pytest.mark.parametrize(
    "now", [T0 + 11 * DAY, T0 + 12 * DAY], ids=["clock one day behind", "process and clock suspended"]
)
async def test_a_run_with_a_late_clock_does_not_delete_packs_of_a_reported_snapshot(now: datetime) -> None:
    system = await history()
    late, unneeded, bodies = await snapshot_that_shares_a_pack(system, ManualClock(T0 + 9 * DAY))
    await prune(system, T0 + 8 * DAY)
    deleting, resume = asyncio.Event(), asyncio.Event()
    stopped_clock = ManualClock(T0 + 10 * DAY)
    stores = {name: PausingStore(store, deleting, resume) for name, store in system.stores.items()}
    running = asyncio.create_task(
        Prune(stores, KEYRING, stopped_clock, NoProgress(), SHORT_RETENTION, fork_bytes=SEGMENT).run()
    )
    await deleting.wait()
    await upload(system.stores, bodies)
    vault = system.vault()
    await vault.publish(late)
    assert unneeded in (await prune(system, now)).spared
    taken = True
    try:
        await check_unaffected(vault, late)
    except Unavailable:
        taken = False
    resume.set()
    await asyncio.gather(running, return_exceptions=True)
    assert not taken or len(stores_with(system.stores, unneeded)) >= 2, "a reported snapshot lost its pack"


class SingleDeletes(StoreView):
    """A store that refuses to delete several keys in one request, and pauses before it deletes the first pack."""

    def __init__(self, of: MemoryStore, deleting: asyncio.Event, resume: asyncio.Event) -> None:
        super().__init__(of)
        self._deleting, self._resume = deleting, resume

    async def delete(self, keys: Sequence[str]) -> None | Unknown:
        if len(keys) > 1:
            return Unknown("timed out")
        if keys[0].startswith("packs/"):
            self._deleting.set()
            await self._resume.wait()
        return await super().delete(keys)


async def test_before_each_single_delete_the_permission_is_checked_again() -> None:
    """A batch can consist of many requests that take a minute each."""
    system = await history()
    late, _, bodies = await snapshot_that_shares_a_pack(system, ManualClock(T0 + 9 * DAY))
    marked = (await prune(system, T0 + 8 * DAY)).marked
    unneeded = sorted(key for key in marked if key.startswith("packs/"))
    last = unneeded[-1].rpartition("/")[2]
    (other,) = [each.id for each in system.snapshots[:5] if last in (await system.vault().manifest(each.id)).packs()][
        :1
    ]
    old = await system.vault().manifest(other)
    late = Manifest(late.summary, late.files, (), list(old.names), list(old.places))
    deleting, resume = asyncio.Event(), asyncio.Event()
    clock = ManualClock(T0 + 10 * DAY)
    stores = {name: SingleDeletes(store, deleting, resume) for name, store in system.stores.items()}
    running = asyncio.create_task(
        Prune(stores, KEYRING, clock, NoProgress(), SHORT_RETENTION, fork_bytes=SEGMENT).run()
    )
    await deleting.wait()
    first = set(unneeded) - set(system.stores["S1"].objects)
    assert not first
    clock.at += 2 * DAY
    await upload(system.stores, bodies)
    await system.vault().publish(late)
    await prune(system, T0 + 12 * DAY)
    await check_unaffected(system.vault(), late)
    resume.set()
    await asyncio.gather(running, return_exceptions=True)
    assert stores_with(system.stores, unneeded[-1]) == ["S1", "S2", "S3"]


class RefusesMarks(StoreView):
    """A store that cannot create marks and delete intents, for example because of a quota. Reads and deletes work."""

    async def create(self, key: str, body: bytes) -> CreateResult | Unknown:
        return Unknown("timed out") if key.startswith("prune/") else await super().create(key, body)


async def test_during_a_store_replacement_no_reported_snapshot_loses_a_pack() -> None:
    """The delete intent is on S1 and S3. S3 is replaced by S4 during the deletes, and the snapshot uses S2 and S4."""
    system = await history()
    late, unneeded, bodies = await snapshot_that_shares_a_pack(system, ManualClock(T0 + 9 * DAY))
    plain = dict(system.stores)
    await prune(system, T0 + 8 * DAY)
    deleting, resume = asyncio.Event(), asyncio.Event()

    class PausesAndRefusesMarks(RefusesMarks):
        async def delete(self, keys: Sequence[str]) -> None | Unknown:
            await resume.wait()
            return await super().delete(keys)

    system.stores = {
        "S1": PausingStore(plain["S1"], deleting, resume),
        "S2": PausesAndRefusesMarks(plain["S2"]),
        "S3": PausingStore(plain["S3"], deleting, resume),
    }
    running = asyncio.create_task(prune(system, T0 + 10 * DAY))
    await deleting.wait()
    # The replacement, with the real functions.
    joining = MemoryStore("S4")
    every = {**plain, "S4": joining}
    joint = Membership(1, ("S1", "S2"), "S3", "S4")
    await change_membership(every, KEYRING, CLOCK, INITIAL_MEMBERSHIP, joint)
    extent = await read_extent({name: plain[name] for name in ("S1", "S2")}, KEYRING, CLOCK, timeout_s=5)
    counts = entry_filter(extent.found.spans, -1, lambda: -1)
    codec = Codec(KEYRING, LOG)
    filled = await fill(joining, [plain["S1"], plain["S2"]], KEYRING, codec, counts, prefixes=LAST)
    assert filled.complete
    await admit(joining, Format.decode(plain["S1"].objects[object_keys.FORMAT]), CLOCK)
    await change_membership(every, KEYRING, CLOCK, joint, joint.completed())
    # A snapshot on the new three stores, while S1 is unreachable.
    three: dict[str, ObjectStore] = {"S1": UnreachableStore(plain["S1"]), "S2": plain["S2"], "S4": joining}
    vault = Vault(three, KEYRING, AdvancingClock(T0 + 10 * DAY), read_timeout_s=0.5)
    await upload({"S2": plain["S2"], "S4": joining}, bodies)
    await vault.publish(late)
    taken = True
    try:
        await check_unaffected(vault, late)
    except Unavailable:
        taken = False
    resume.set()
    await asyncio.gather(running, return_exceptions=True)
    assert not taken or stores_with(every, unneeded), "no store has the pack of a reported snapshot"


_VAULT = ("snapshots", "packs")  # without segments, which are smaller here than a joining store expects


async def _overlapping(system: StoredData) -> tuple[Manifest, str]:
    """A snapshot that another one overlapped. S3 lacks its pack, and the pack was marked during the upload."""
    begin = Lsn(len(system.wal) - SEGMENT)
    _, manifest, bodies = await system.drafted(at=T0 + 8 * DAY, start=begin, stop=Lsn(begin + 300), share=0)
    (own,) = bodies
    await upload({name: system.stores[name] for name in ("S1", "S2")}, bodies)
    await system.snapshot(at=T0 + 8 * DAY + timedelta(hours=1), start=begin, stop=Lsn(begin + 200))
    assert own in (await prune(system, T0 + 8 * DAY + timedelta(hours=2))).marked
    vault = system.vault()
    await vault.publish(manifest)
    await check_unaffected(vault, manifest)  # the snapshot is reported as complete
    system.snapshots.append(manifest.summary)
    return manifest, own


async def test_a_marked_pack_that_is_needed_again_is_copied_by_filling() -> None:
    system = await history()
    _, own = await _overlapping(system)
    done = await fill(
        system.stores["S3"],
        [system.stores["S1"], system.stores["S2"]],
        KEYRING,
        Codec(KEYRING, LOG),
        lambda _epoch, _slot: True,
    )
    assert done.complete
    assert "S3" in stores_with(system.stores, own)


async def test_a_marked_pack_that_is_needed_again_is_scrubbed() -> None:
    system = await history()
    _, own = await _overlapping(system)
    system.stores["S1"].objects[own] = b"damaged"
    names = list(system.stores)
    report = await Scrub(system.stores, KEYRING, CLOCK, HealthBook(names), NoProgress()).run_pass()
    assert any(finding.key == own for finding in report.findings)


async def test_a_marked_pack_that_is_needed_again_is_copied_to_a_replacement_store() -> None:
    """S1, which leaves, has one of the two copies. S4 must not vote without a copy."""
    system = await history()
    _, own = await _overlapping(system)
    joining = MemoryStore("S4")
    staying = [system.stores["S2"], system.stores["S3"]]
    done = await fill(joining, staying, KEYRING, Codec(KEYRING, LOG), lambda _epoch, _slot: True, prefixes=_VAULT)
    after = {"S2": system.stores["S2"], "S3": system.stores["S3"], "S4": joining}
    assert not done.complete or len(stores_with(after, own)) >= 2


async def test_withdrawing_a_snapshot_is_retried_after_a_timeout() -> None:
    """Otherwise filling would copy the manifest to the other stores, and a recovery would use it."""
    system = await history()
    late, _, bodies = await snapshot_that_shares_a_pack(system, ManualClock(T0 + 9 * DAY))
    plain = system.stores
    running, resume = await paused_prune(system)
    await upload(plain, bodies)

    class TimesOut(StoreView):
        times = 2

        async def delete(self, keys: Sequence[str]) -> None | Unknown:
            self.times -= 1
            return Unknown("timed out") if self.times >= 0 else await super().delete(keys)

    vault = Vault({**plain, "S3": TimesOut(plain["S3"])}, KEYRING, ManualClock(T0 + 10 * DAY), read_timeout_s=0.5)
    await vault.publish(late)
    with pytest.raises(Unavailable) as caught:
        await check_unaffected(vault, late)
    assert "may still have" not in caught.value.message
    resume.set()
    await running
    assert stores_with(plain, snapshot_key(late.summary.id)) == []


async def test_a_store_that_may_still_have_a_withdrawn_manifest_is_reported() -> None:
    system = await history()
    late, unneeded, bodies = await snapshot_that_shares_a_pack(system, ManualClock(T0 + 9 * DAY))
    await upload(system.stores, bodies)
    for store in system.stores.values():
        del store.objects[unneeded]

    class Keeps(StoreView):
        async def delete(self, keys: Sequence[str]) -> None | Unknown:
            return Unknown("timed out")

    vault = Vault({**system.stores, "S3": Keeps(system.stores["S3"])}, KEYRING, ManualClock(T0 + 10 * DAY))
    await vault.publish(late)
    with pytest.raises(Unavailable, match="S3 may still have its manifest"):
        await check_unaffected(vault, late)


async def test_missing_replies_do_not_withdraw_a_snapshot() -> None:
    """A prune may already have deleted an earlier snapshot because of it. It stays, but is not reported as complete."""
    system = await history()
    late, _, bodies = await snapshot_that_shares_a_pack(system, ManualClock(T0 + 9 * DAY))
    await upload(system.stores, bodies)
    await system.vault().publish(late)
    degraded = {
        "S1": system.stores["S1"],
        "S2": PackReadsFail(system.stores["S2"]),
        "S3": UnreachableStore(system.stores["S3"]),
    }
    clock = AdvancingClock(T0 + 10 * DAY)
    with pytest.raises(Unavailable, match="unknown"):
        await check_unaffected(Vault(degraded, KEYRING, clock, read_timeout_s=0.5), late, before=system.stores)
    assert clock.at - T0 - 10 * DAY >= timedelta(minutes=2)  # as long as an upload may take
    assert stores_with(system.stores, snapshot_key(late.summary.id)) == ["S1", "S2", "S3"]


async def test_a_marked_manifest_is_copied_to_a_replacement_store() -> None:
    """The snapshots that replace it may turn out to be unusable."""
    system = await history()
    old = next(key for key in (await prune(system, T0 + 8 * DAY)).marked if key.startswith("snapshots/"))
    joining = MemoryStore("S4")
    staying = [system.stores["S1"], system.stores["S2"]]
    await fill(joining, staying, KEYRING, Codec(KEYRING, LOG), lambda _epoch, _slot: True, prefixes=_VAULT)
    assert old in joining.objects


async def test_a_store_whose_deletes_hang_does_not_stop_the_other_deletes() -> None:
    system = await history()
    marked = (await prune(system, T0 + 8 * DAY)).marked
    assert len(marked) > 5
    requests = 0

    class Hangs(StoreView):
        async def delete(self, keys: Sequence[str]) -> None | Unknown:
            nonlocal requests
            requests += 1
            clock.at += timedelta(seconds=60)
            return Unknown("timed out")

    system.stores["S1"] = Hangs(system.stores["S1"])
    clock = ManualClock(T0 + 10 * DAY)
    report = await Prune(system.stores, KEYRING, clock, NoProgress(), SHORT_RETENTION, fork_bytes=SEGMENT).run()
    assert report.deleted == {"S2": len(marked), "S3": len(marked)}
    assert "timed out" in report.away["S1"]
    assert any(note.startswith("S1: it does not answer") for note in report.notes)
    assert requests < 10


async def test_a_prune_stops_when_a_store_is_replaced() -> None:
    """The new three stores may need what it would delete on the old ones."""
    system = await history()
    marked = (await prune(system, T0 + 8 * DAY)).marked

    async def replaced() -> None:
        raise StoreReplacedError(Membership(1, ("S1", "S2"), "S3", "S4"))

    clock = ManualClock(T0 + 10 * DAY)
    work = Prune(
        system.stores, KEYRING, clock, NoProgress(), SHORT_RETENTION, fork_bytes=SEGMENT, still_members=replaced
    )
    with pytest.raises(StoreReplacedError):
        await work.run()
    assert all(set(marked) <= set(system.objects(name)) for name in system.stores)


async def test_a_snapshot_between_two_delete_intents_notices_the_deletes() -> None:
    """Prune replaces its delete intent by a smaller one. A snapshot lists the first, but reads it after its removal."""
    system = await history()
    clock = ManualClock(T0 + 10 * DAY)
    await prune(system, T0 + 8 * DAY)
    unneeded = (await read_marks(system.stores, KEYRING)).marked_keys()
    olds = [await system.vault().manifest(each.id) for each in system.snapshots]
    first, second = (
        next(old for old in olds if (set(old.pack_keys()) & unneeded) - set(excluded))
        for excluded in ((), olds[0].pack_keys())
    )
    began = Lsn(len(system.wal) - SEGMENT)
    plain, late = dict(system.stores), []
    for old, at in ((first, T0 + 7 * DAY + timedelta(hours=20)), (second, clock.now())):
        _, one, bodies = await system.drafted(at=at, start=began, stop=Lsn(began + 100), share=3)
        await upload(plain, bodies)
        late.append(Manifest(one.summary, one.files, (), [*one.names, *old.names], [*one.places, *old.places]))
    listed, removed = asyncio.Event(), asyncio.Event()

    class SlowIntentReads(StoreView):
        async def read(self, key: str, *, start: int = 0, length: int | None = None) -> bytes | Gone | Unknown:
            if key.endswith("-now") and not removed.is_set():
                listed.set()
                await removed.wait()
            return await super().read(key, start=start, length=length)

    async def publish_second() -> None:
        vault = Vault({name: SlowIntentReads(store) for name, store in plain.items()}, KEYRING, clock)
        await vault.publish(late[1])
        await check_unaffected(vault, late[1])

    intents: list[str] = []
    publishing: list[asyncio.Task[None]] = []

    class PublishesDuringPrune(StoreView):
        async def create(self, key: str, body: bytes) -> CreateResult | Unknown:
            if key.endswith("-now") and key not in intents:
                intents.append(key)
                if len(intents) == 1:
                    await Vault(plain, KEYRING, clock).publish(late[0])
                else:
                    publishing.append(asyncio.create_task(publish_second()))
                    await listed.wait()
            return await super().create(key, body)

        async def delete(self, keys: Sequence[str]) -> None | Unknown:
            answer = await super().delete(keys)
            if list(keys) == intents[:1] and not stores_with(plain, intents[0]):
                removed.set()
                await asyncio.gather(*publishing, return_exceptions=True)
            return answer

    stores = {name: PublishesDuringPrune(store) for name, store in plain.items()}
    await Prune(stores, KEYRING, clock, NoProgress(), SHORT_RETENTION, fork_bytes=SEGMENT).run()
    assert len(intents) == 2
    (ended,) = await asyncio.gather(*publishing, return_exceptions=True)
    assert isinstance(ended, Unavailable) or all(len(stores_with(plain, key)) >= 2 for key in late[1].pack_keys())
