"""Old copies without their log, and pins: what prune keeps, and how readers tell a deliberate gap from a loss."""

from __future__ import annotations

from dataclasses import replace

import pytest

from tests.support.storage.changing_database import UnavailableStore, sparse_database
from tests.support.storage.interrupted_prunes import paused_prune, stores_with
from tests.support.storage.locked_system import LockedSystem
from tests.support.storage.old_copies import WITH_GAPS, check_points, pinning
from tests.support.storage.pruning import DAY, check_restorable, history, prune
from tests.support.storage.scrubbing import scrub
from tests.support.storage.stored_data import CLOCK, KEYRING, NAMES, T0, StoredData, initialize_stores, keys_of
from tests.upkeep.prune.test_full_stores import use_up_room
from threefold.kernel.errors import BadInput, Refused, Unavailable
from threefold.kernel.output.progress import NoProgress
from threefold.protect.reports.lost_data import INTACT
from threefold.recover.plan.recovery_log import open_quorum_log
from threefold.recover.plan.targets import Immediate, Latest, Pinned, Position, Time
from threefold.recover.point.point_search import PointSearch
from threefold.recover.verify_stored import verify_stored
from threefold.storage.kinds import unknown_keys
from threefold.storage.quorum.object_keys import segment_key
from threefold.storage.server.engine import is_mark
from threefold.storage.stores.reserve import keep_reserves
from threefold.storage.stores.store import Unknown
from threefold.storage.vault.copy_records import PREFIX
from threefold.storage.vault.manifest import snapshot_key
from threefold.upkeep.lost_data.loss_review import assess_database

pytestmark = pytest.mark.usefixtures("virtual_time")


async def pruned(system, policy=WITH_GAPS, days=(8, 9)) -> StoredData:
    """Snapshot n is in segment 2n. The log is whole from snapshot 5 on, and `WITH_GAPS` also keeps 2, 3 and 4."""
    for day in days:
        await prune(system, T0 + day * DAY, policy)
    return system


async def find(system, target, snapshot=None):
    return await PointSearch(system.vault(), system.stores, NoProgress(), open_quorum_log, target).find(snapshot)


async def verify(system):
    log = await open_quorum_log(system.stores, KEYRING, CLOCK, print)
    return await verify_stored(system.vault(), log, NoProgress(), deep=True)


async def test_only_a_choice_that_outlasts_the_grace_gives_up_the_log():
    system = await pruned(await history(), days=[8])
    with_log = replace(WITH_GAPS, log_between_copies=True)
    await pruned(system, with_log, days=(9, 10))
    await check_restorable(system, system.snapshots[2], copies=3)
    assert keys_of(system.stores, PREFIX) == []
    await pruned(system, days=(11, 12))
    await pruned(system, with_log, days=(13, 14))
    assert keys_of(system.stores, "wal/") == [segment_key(1, each) for each in (4, 6, 8, *range(10, 15))]
    catalogue = await check_points(system, [each.id for each in system.snapshots[2:]])
    assert [each.is_single for each in catalogue.summaries] == [True] * 3 + [False] * 3


@pytest.mark.parametrize(("segment", "affected"), [(None, []), (4, [2]), (6, [3]), (11, [5])])
async def test_a_gap_is_no_loss_and_any_other_missing_segment_is_one(segment, affected):
    system = await pruned(await history())
    lost = [segment_key(1, segment)] if segment else []
    for store in system.stores.values():
        await store.delete(lost)
    assert (await scrub(system)).lost == (await verify(system)).lost == lost
    damage = await assess_database(system.vault(), INTACT, ())
    assert list(damage.snapshots) == [system.snapshots[each].id for each in affected]
    assert (damage.current, len(damage.gone)) == ("", len(affected))


async def test_no_log_is_deleted_before_two_stores_have_the_record_of_the_gap(monkeypatch):
    system = await pruned(await history(), days=[8])
    for store in (system.stores["S1"], system.stores["S2"]):

        async def create(key, body, create=store.create):
            return Unknown("no response") if key.startswith(PREFIX) else await create(key, body)

        monkeypatch.setattr(store, "create", create)
    with pytest.raises(Unavailable):
        await pruned(system, days=[9])
    await check_restorable(system, system.snapshots[2], copies=3)


async def test_a_target_in_a_gap_is_refused_with_both_neighbours():
    system = await pruned(await history())
    before, after = system.snapshots[4:6]
    for target in (Time(before.stopped + DAY / 2), Position(before.stop + 8)):
        with pytest.raises(BadInput, match="between two old copies") as raised:
            await find(system, target)
        assert [each for each in system.snapshots if each.id in raised.value.hint] == [before, after]
        assert raised.value.hint.count("--isolated") == 2
    with pytest.raises(BadInput, match="is a single moment"):
        await find(system, Latest(), before.id)
    for target in (Time(before.stopped), Position(before.stop)):
        plan, _ = await find(system, target)
        assert (plan.snapshot.id, plan.target, plan.end) == (before.id, Immediate(), before.stop)


async def test_a_pin_saves_a_marked_snapshot_on_full_stores_until_it_is_removed():
    system = await pruned(await history(), days=[8])
    oldest = system.snapshots[0].id
    await keep_reserves(system.stores)
    use_up_room(system)
    await pinning(system.stores).pin("audit", oldest)
    use_up_room(system)
    await pruned(system, days=(9, 10))
    await check_points(system, [oldest])
    records = [*keys_of(system.stores, PREFIX), *keys_of(system.stores, "prune/")]
    assert (all(map(is_mark, records)), unknown_keys(records)) == (True, [])
    use_up_room(system)
    assert await pinning(system.stores).unpin("audit") == oldest
    for store in system.stores.values():
        store.quota *= 2
    await scrub(system)
    await pruned(system, days=range(11, 16))
    assert stores_with(system.stores, snapshot_key(oldest)) == stores_with(system.stores, segment_key(1, 0)) == []
    assert [key.rpartition(".")[2] for key in keys_of(system.stores, PREFIX)] == ["gap"]
    assert keys_of(system.stores, "prune/") == []


async def test_a_pin_is_refused_while_a_prune_deletes_its_snapshot():
    system = await history()
    running, resume = await paused_prune(system)
    with pytest.raises(Refused, match="a prune is deleting it"):
        await pinning(system.stores).pin("late", system.snapshots[0].id)
    resume.set()
    await running
    assert (await system.vault().catalogue()).records.pins == ()


async def test_a_pin_holds_if_one_copy_is_away_and_the_other_is_damaged_and_its_removal_is_forged():
    system = await history()
    oldest = system.snapshots[0].id
    await pinning(system.stores | {"S3": UnavailableStore("S3")}).pin("audit", oldest)
    (pin,) = (await system.vault().catalogue()).records.pins
    system.stores["S1"] = UnavailableStore("S1")
    system.stores["S2"].objects |= dict.fromkeys((pin.key, pin.removal_key), bytes(80))
    await pruned(system)
    assert stores_with(system.stores, snapshot_key(system.snapshots[1].id)) == []
    await check_points(system, [oldest], NAMES[1:])


async def test_a_name_means_one_snapshot_and_is_unknown_without_two_stores():
    system = await history(3)
    pins, (first, second, _) = pinning(system.stores), system.snapshots
    for _ in range(2):
        await pins.pin("audit", first.id)
    with pytest.raises(Refused, match="already pinned"):
        await pins.pin("audit", second.id)
    with pytest.raises(BadInput, match="invalid name"):
        await pins.pin("a/b", second.id)
    await pins.unpin("audit")
    with pytest.raises(BadInput, match="not found"):
        await find(system, Pinned("audit"))
    await pins.pin("audit", second.id)
    assert (await find(system, Pinned("audit")))[0].snapshot == second
    for store in system.stores.values():
        await store.delete([snapshot_key(second.id)])
    assert not (await verify(system)).restorable
    system.stores |= {name: UnavailableStore(name) for name in NAMES[1:]}
    with pytest.raises(Unavailable):
        (await system.vault().catalogue()).records.named("other")


async def test_a_pin_follows_its_snapshot_through_a_repack():
    here = await sparse_database()
    pinned = sorted(here.drafted)[-2]
    await pinning(here.stores()).pin("audit", pinned)
    for _ in range(6):
        await here.prune(DAY)
        await here.take({1})
    plan, _ = await find(here.here, Pinned("audit"))
    assert plan.snapshot.id.startswith(f"{pinned}.")
    assert await here.restored(plan.snapshot.id) == here.contents[pinned]


async def test_locks_let_the_gap_go_and_keep_a_pin_when_everything_else_is_deleted():
    here = LockedSystem(3 * DAY)
    await initialize_stores(here.stores)
    for day in range(11):
        await here.day(day)
        if day == 1:
            await pinning(here.stores).pin("audit", here.data.snapshots[1].id)
        await here.renew()
        await here.prune()
    assert stores_with(here.data.stores, segment_key(1, 3)) == []
    await here.delete_everything()
    plan, log = await find(here.data, Pinned("audit"))
    assert b"".join([data async for *_, data in log.read(plan.start, plan.end)]) == here.data.wal[plan.start : plan.end]
    assert plan.snapshot.id == here.data.snapshots[1].id
