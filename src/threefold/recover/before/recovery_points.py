"""Says which moments the stores can recover, as `threefold list` and `threefold status` show them.

`RecoveryPoints` has the snapshots and the range of the log. `periods_of` divides the past into periods that `recover
--to TIME` accepts, and gaps with their cause.

A part of the log is recoverable from its oldest usable snapshot to its last moment. As in
recover/plan/log_histories.py, it ends at the latest when the next part begins or has a snapshot. A part whose end
cannot be read is unknown, not recoverable. A single moment is a period without length.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace
from datetime import UTC, datetime
from typing import Any, Final, Literal

from threefold.kernel.clock import Clock
from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.errors import NotFound, Unavailable
from threefold.kernel.lsn import Lsn
from threefold.kernel.majority import QUORUM
from threefold.kernel.output.json_value import json_value
from threefold.kernel.process.tasks import cancel_and_wait
from threefold.protect.reports.lost_data import DATABASE, Integrity
from threefold.protect.snapshot.needed_log import segments_between
from threefold.recover.plan.replay_plan import consistent_snapshots, segment_begin, usable_snapshots, why_unusable
from threefold.storage.quorum import object_keys
from threefold.storage.quorum.recovery_reader import Extent, expected_segments, read_extent
from threefold.storage.stores.store import ObjectStore, list_keys
from threefold.storage.vault.chunk_store import SnapshotCatalogue, Vault
from threefold.storage.vault.manifest import Summary
from threefold.storage.vault.revisions import original

BEGINNING: Final = datetime.min.replace(tzinfo=UTC)
NOT_KEPT: Final = "the log between old copies is not kept"
END: Final = datetime.max.replace(tzinfo=UTC)


@dataclass(frozen=True, slots=True)
class RecoveryPoints:
    """The snapshots and the log of one part of the log, which determine what can be recovered.

    ``extent`` is None without a log. ``until`` is the last moment that can be recovered, if it is known. ``lost`` is
    the start of the last segment that no answering store lists. ``lost_singles`` has the ids of the single moments
    that lack a segment of their own.

    ``doubt`` says why commits after the log's end may be missing, as the wait has a limit. ``declared`` holds what
    periods without protection say, and ``integrity`` what the stores have lost. They are empty if they were not read.
    """

    extent: Extent | None
    catalogue: SnapshotCatalogue
    until: datetime | None = None
    lost: Lsn | None = None
    doubt: str = ""
    declared: tuple[str, ...] = ()
    integrity: Integrity = field(default_factory=Integrity)
    lost_singles: frozenset[str] = frozenset()

    @property
    def singles(self) -> list[Summary]:
        """The usable snapshots of this part of the log that serve only their own moment, oldest first."""
        found = consistent_snapshots(self.catalogue.summaries, self.extent) if self.extent else []
        return [each for each in found if each.is_single and not self.unusable(each)]

    @property
    def usable(self) -> list[Summary]:
        """The snapshots from which the log can be replayed to its end, oldest first."""
        found = usable_snapshots(self.catalogue.summaries, self.extent) if self.extent else []
        return [each for each in found if not self.unusable(each)]

    def unusable(self, summary: Summary) -> str:
        """Why a snapshot of this part of the log is no recovery point."""
        recorded = self.integrity.of(DATABASE).snapshots.get(original(summary.id), "")
        if summary.id in self.lost_singles:
            return "no answering store has the log that makes it consistent"
        if self.extent is None or summary.part != self.extent.part:
            return recorded
        lost = None if summary.is_single else self.lost
        if lost is not None and segment_begin(summary) < lost + self.extent.format.segment_bytes:
            return f"it needs the log at {self.lost}, which no answering store has"
        return why_unusable(summary, self.extent) or recorded


async def read_recovery_points(
    stores: Mapping[str, ObjectStore], keyring: Keyring, clock: Clock, note: Callable[[str], None]
) -> RecoveryPoints:
    """Leaves ``until`` unknown, because finding it reads the end of the log. Raises Damaged, Unavailable."""

    async def log() -> Extent | None:
        try:
            return await read_extent(stores, keyring, clock, note, one_copy=True)
        except NotFound:
            return None

    extent, catalogue = await asyncio.gather(log(), Vault(stores, keyring, clock, note=note).catalogue())
    for each in catalogue.notes:
        note(each)
    return RecoveryPoints(extent, catalogue)


async def last_lost_segment(stores: Mapping[str, ObjectStore], extent: Extent, start: Lsn) -> Lsn | None:
    """The start of the last segment from ``start`` on that the stores do not list. Raises Unavailable.

    Pruning and the loss of objects do not change the extent.
    """
    missing = await _unlisted(stores, extent, list(expected_segments(extent, start)))
    return Lsn(object_keys.segment_start(missing[-1][0], extent.format.segment_bytes) or 0) if missing else None


async def singles_without_log(
    stores: Mapping[str, ObjectStore], extent: Extent, singles: Sequence[Summary]
) -> frozenset[str]:
    """Return the ids of the single moments of which the stores do not list a segment. Raises Unavailable."""
    needed = {each.id: segments_between(extent, each.wal_begin, each.stop) for each in singles}
    missing = set(await _unlisted(stores, extent, [keys for segments in needed.values() for keys in segments]))
    return frozenset(snapshot for snapshot, segments in needed.items() if not missing.isdisjoint(segments))


async def _unlisted(
    stores: Mapping[str, ObjectStore], extent: Extent, missing: list[tuple[str, ...]]
) -> list[tuple[str, ...]]:
    """Return those of these segments that no store lists. The listing ends as soon as it has all of them."""
    answers = 0
    listings = [asyncio.create_task(list_keys(stores[name], object_keys.WAL)) for name in extent.stores if missing]
    try:
        for listing in asyncio.as_completed(listings):
            if (keys := await listing) is not None:
                missing, answers = [each for each in missing if keys.isdisjoint(each)], answers + 1
            if not missing:
                break
    finally:
        await cancel_and_wait(*listings)
    if missing and answers < QUORUM:
        raise Unavailable("too few stores list the log", hint="run `threefold store status`")
    return missing


def points_json(points: RecoveryPoints) -> dict[str, Any]:
    extent, catalogue = points.extent, points.catalogue
    facts = {
        "snapshots": [
            {
                "id": original(summary.id),
                "taken": summary.stopped,
                "start": summary.start,
                "stop": summary.stop,
                "timeline": summary.timeline,
                "bytes": summary.size,
                "postgresql": summary.major,
                "on": sorted(catalogue.found_on[summary.id]),
                "part": summary.part,
                "damaged_pages": list(map(asdict, summary.damaged_pages)),
                "unusable": points.unusable(summary),
                "single_moment": summary.is_single,
            }
            for summary in catalogue.summaries
        ],
        "pins": {each.name: each.snapshot for each in catalogue.records.pins},
        "damaged": list(catalogue.damaged),
        "log": extent
        and {
            "start": extent.start,
            "gaps_end": catalogue.records.gap_ends.get(extent.part),
            "end": extent.end,
            "timeline": extent.timeline,
            "epoch": extent.epoch,
            "part": extent.part,
        },
        "earlier_parts": _earlier_parts(extent) if extent else [],
    }
    return dict(json_value(facts))


def _earlier_parts(extent: Extent) -> list[dict[str, Any]]:
    return [
        {
            "part": part.number,
            "start": part.start,
            "end": part.end,
            "timeline": part.timeline,
            "ended": part.ended,
            "reason": part.reason,
            "upgraded": bool(part.successor),
        }
        for part in extent.earlier
    ]


@dataclass(frozen=True, slots=True)
class RecoveryPeriod:
    """A span of time, and whether the database can be recovered to the moments in it.

    ``reason`` says why it is not recoverable. ``points`` are those of the part of the log that serves it.
    """

    since: datetime
    until: datetime
    state: Literal["recoverable", "gap", "unknown"]
    reason: str = ""
    points: RecoveryPoints | None = None
    is_single: bool = False


def periods_of(parts: Sequence[RecoveryPoints]) -> list[RecoveryPeriod]:
    """The periods from `BEGINNING` to `END`, in order. ``parts``: oldest first; the last is the newest part."""
    periods: list[RecoveryPeriod] = []
    reason = "it is before the oldest snapshot; earlier ones were pruned, or never taken"
    for points in parts:
        ended, cause = _end_of(points, parts[-1])
        for period in _periods_of_part(points, ended):
            reached = periods[-1].until if periods else BEGINNING
            if period.until >= (since := max(period.since, reached)):
                periods += [RecoveryPeriod(reached, since, "gap", reason)] if since > reached else []
                periods.append(replace(period, since=since))
                reason = _reason_after(period, cause)
    if not periods:
        reason = "the stores have no snapshot yet" if parts[-1].extent else "the stores have no log yet"
    return [*periods, RecoveryPeriod(periods[-1].until if periods else BEGINNING, END, "gap", reason)]


def period_at(periods: Sequence[RecoveryPeriod], at: datetime) -> RecoveryPeriod:
    """The period of a moment. Both ends of a recoverable period belong to it."""
    found = [each for each in periods if each.since <= at <= each.until]
    return next((each for each in reversed(found) if each.state == "recoverable"), found[-1])


def nearest_recoverable(periods: Sequence[RecoveryPeriod], at: datetime) -> datetime | None:
    nearest = (min(max(at, each.since), each.until) for each in periods if each.state == "recoverable")
    return min(nearest, key=lambda each: abs(each - at), default=None)


def neighbours(periods: Sequence[RecoveryPeriod], at: datetime) -> list[datetime]:
    """Return the last recoverable moment before ``at`` and the first after it, as far as they exist."""
    recoverable = [each for each in periods if each.state == "recoverable"]
    before = [each.until for each in recoverable if each.until < at]
    after = [each.since for each in recoverable if each.since > at]
    return [*before[-1:], *after[:1]]


def _reason_after(period: RecoveryPeriod, end_of_part: str) -> str:
    """Return the cause of a gap that follows this period."""
    if period.is_single:
        return NOT_KEPT
    return period.reason if period.state == "gap" else end_of_part


def _periods_of_part(points: RecoveryPoints, ended: datetime) -> Iterator[RecoveryPeriod]:
    usable, part = points.usable, points.extent.part if points.extent else None
    for single in points.singles:
        yield RecoveryPeriod(single.stopped, single.stopped, "recoverable", points=points, is_single=True)
    own = [each for each in points.catalogue.summaries if each.part == part and not each.is_single]
    first = min(own, key=lambda each: each.stopped, default=None)
    if first and (why := points.unusable(first)):
        until = min(usable[0].stopped, ended) if usable else first.stopped
        yield RecoveryPeriod(first.stopped, until, "gap", f"the snapshot before it is not usable: {why}")
    if usable and points.until:
        yield RecoveryPeriod(usable[0].stopped, min(points.until, ended), "recoverable", points=points)
    elif usable:
        yield RecoveryPeriod(usable[0].stopped, ended, "unknown", "the end of the log cannot be read", points)


def _end_of(points: RecoveryPoints, newest: RecoveryPoints) -> tuple[datetime, str]:
    """The latest time that a part of the log can serve, and the cause of the gap after it."""
    earlier = newest.extent.earlier if newest.extent else ()
    part = next((each for each in earlier if points.extent and each.number == points.extent.part), None)
    if part is None:
        return END, "the log in the stores ends before it"
    later = (each.stopped for each in points.catalogue.summaries if each.part > part.number)
    cause = f"a part of the log ended ({part.reason}), and the next one had no snapshot yet"
    return min(datetime.fromisoformat(part.ended), *later, END), cause
