"""Properties of retention and prune for random histories: whatever a kept recovery point needs is kept."""

from __future__ import annotations

from dataclasses import replace
from datetime import UTC, datetime, timedelta

from hypothesis import given
from hypothesis import strategies as st

from threefold.kernel.lsn import Lsn
from threefold.storage.vault.manifest import DamagedFile, Summary, snapshot_key
from threefold.storage.vault.pack import pack_key
from threefold.storage.vault.retention import RetentionPolicy, kept, window_begin
from threefold.upkeep.prune.reachability import PruneSurvey, decide_prune

T0 = datetime(2026, 11, 1, tzinfo=UTC)
SEGMENT = 2**24


@st.composite
def snapshots(draw: st.DrawFn) -> list[Summary]:
    """Snapshots in the order of the log. The clock may stand still or jump, so their ids are in any order."""
    gaps = draw(st.lists(st.integers(0, 40), min_size=1, max_size=25))
    ids = draw(st.permutations(range(len(gaps))))
    found: list[Summary] = []
    hours = 0
    for number, gap in enumerate(gaps):
        hours += gap
        at = T0 + timedelta(hours=hours)
        start = (
            Lsn(number * draw(st.integers(1, 3)) * SEGMENT + 77) if number == 0 else Lsn(found[-1].stop + gap * 2**20)
        )
        name = f"202611{ids[number]:02d}T000000Z-{ids[number]:08x}"
        found.append(Summary(name, "", 7, 18, SEGMENT, 1, start, Lsn(start + 10), at, at, 0, 1))
    return found


policies = st.builds(
    RetentionPolicy,
    pitr=st.integers(0, 300).map(lambda hours: timedelta(hours=hours)),
    daily=st.integers(0, 4),
    weekly=st.integers(0, 3),
    monthly=st.integers(0, 3),
)
moments = st.integers(-100, 2000).map(lambda hours: T0 + timedelta(hours=hours))


@given(snapshots(), policies, moments, st.integers(0, 1000))
def test_every_moment_of_the_window_can_be_recovered(
    found: list[Summary], policy: RetentionPolicy, now: datetime, at: int
) -> None:
    """Recovery to a time uses the newest snapshot that was complete by then."""
    stays = kept(found, policy, now)
    begin = window_begin(found, policy, now)
    moment = begin + (found[-1].stopped - begin) * at / 1000
    before = [each for each in found if each.stopped <= moment]
    assert not before or before[-1].id in stays
    assert {each.id for each in found[-2:]} <= stays.keys()


@given(snapshots(), policies, moments)
def test_last_snapshot_of_each_of_the_newest_days_is_kept(
    found: list[Summary], policy: RetentionPolicy, now: datetime
) -> None:
    stays = kept(found, policy, now)
    days = sorted({each.stopped.date() for each in found}, reverse=True)[: policy.daily]
    for day in days:
        of_that_day = [each for each in found if each.stopped.date() == day]
        latest = max(each.stopped for each in of_that_day)
        assert any(each.id in stays for each in of_that_day if each.stopped == latest)


@given(snapshots(), policies, moments, st.data())
def test_prune_keeps_what_kept_snapshots_and_the_protocol_need(
    found: list[Summary], policy: RetentionPolicy, now: datetime, data: st.DataObject
) -> None:
    packs = [pack_key(f"202611{number:02d}T000000Z-{number:024x}") for number in range(12)]
    some = st.frozensets(st.sampled_from(packs), max_size=4)
    packs_of = {each.id: data.draw(some) for each in found}
    unusable = dict.fromkeys(data.draw(st.frozensets(st.sampled_from(sorted(packs_of)))), "why")
    unreadable = data.draw(st.sampled_from([[], ["20261101T000000Z-deadbeef"]]))
    end = found[-1].stop // SEGMENT + 2
    epoch = Lsn(data.draw(st.integers(0, end * SEGMENT)))
    wal = {f"wal/{timeline:08x}/{number:010x}": {"S1": 1} for timeline in (1, 2) for number in range(end)}
    listed = {"packs": {key: {"S1": 1} for key in packs}, "wal": wal}
    listed["snapshots"] = {snapshot_key(name): {"S1": 1} for name in packs_of}
    survey = PruneSurvey({each.id: each for each in found}, packs_of, unreadable, unusable, listed, epoch, SEGMENT)
    verdict = decide_prune(survey, policy, now, fork_bytes=SEGMENT)
    stays = [each for each in found if snapshot_key(each.id) not in verdict.keys]
    usable = [each for each in found if each.id not in unusable]
    assert kept(usable, policy, now).keys() <= {each.id for each in stays}
    for snapshot in stays:
        assert packs_of[snapshot.id].isdisjoint(verdict.keys)
        for number in range(snapshot.start // SEGMENT, end):
            assert f"wal/00000001/{number:010x}" in wal.keys() - verdict.keys
    assert not any(int(key[-10:], 16) >= epoch // SEGMENT for key in verdict.keys if key.startswith("wal/"))
    if not usable:
        assert not verdict.keys
    if unreadable:
        assert all(key.startswith("snapshots/") for key in verdict.keys)
    # Unreferenced objects are deleted as well: two snapshots later, no recent one is left.
    if usable and not unreadable:
        needed = frozenset[str]().union(*(packs_of[each.id] for each in stays))
        named = frozenset[str]().union(*packs_of.values())
        assert verdict.keys >= named - needed


@given(snapshots(), policies, moments, st.data())
def test_snapshots_with_damaged_pages_replace_no_undamaged_one(
    found: list[Summary], policy: RetentionPolicy, now: datetime, data: st.DataObject
) -> None:
    marks = st.sampled_from([(DamagedFile("base/5/16384", 1),)] * 3 + [()])
    found = [replace(each, damaged_pages=data.draw(marks)) for each in found]
    stays, begin = kept(found, policy, now), window_begin(found, policy, now)
    for moment in (begin, *(each.stopped for each in found if each.stopped >= begin)):
        before = [each for each in found if each.stopped <= moment and not each.damaged_pages]
        assert not before or before[-1].id in stays
