"""Plans a recovery: which snapshot to restore, and how far to replay the log. Pure.

A snapshot is usable if the log has all WAL from its start to its stop LSN, and its timeline is the log's newest one or
an ancestor that was left no earlier than the snapshot's stop. Of the usable snapshots, the newest one at or before the
target is chosen. A snapshot with damaged pages is chosen only if there is no other, because an earlier one and the log
give intact pages. The target ``immediate`` always gets the newest snapshot. A restore point has no position yet, and
gets the oldest one; `recover` therefore finds its position first. A single moment serves only as itself, with the
target ``immediate``.

The WAL begins at the start of the segment that contains the snapshot's start, because PostgreSQL first reads that
segment's first page. Positions are compared as LSNs of one history; times are compared only for a target time.

All compared times come from the primary's clock. It stamps the commits, and the snapshot's stop time was read from it
after the stop. So a snapshot that stopped at or before the target has no later commit, whatever the local clock says.
Later commits could not be undone, and PostgreSQL would not notice them. This requires that the primary's clock is never
set back, neither manually nor by a new primary whose clock is behind. After that, use an LSN as the target.

A single moment is a snapshot after which prune has left a gap in the log (vault/copy_records.py). A target can mean
such a moment or a pinned snapshot. `gap_error` explains a target in a gap.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from datetime import datetime, timedelta

from threefold.kernel.errors import BadInput, NotFound, ThreefoldError
from threefold.kernel.lsn import Lsn
from threefold.kernel.output.words import moment
from threefold.kernel.parsing.time_text import iso
from threefold.postgres.wal.timeline import contains, parse_history, timeline_at
from threefold.recover.plan.log_histories import HistoryChoice
from threefold.recover.plan.recovery_log import LogExtent
from threefold.recover.plan.targets import Immediate, Latest, Pinned, Position, RestorePoint, Target, Time
from threefold.storage.vault.copy_records import CopyRecords
from threefold.storage.vault.manifest import Summary
from threefold.storage.vault.revisions import original


def pinned_snapshot(snapshots: Sequence[Summary], records: CopyRecords, target: Pinned) -> Summary:
    """Return the snapshot of a pin. Raises BadInput, NotFound or Unavailable."""
    name, *others = sorted({each.snapshot for each in records.named(target.name)})
    if others:  # a command was killed before it could withdraw its pin
        commands = "".join(f"\n{moment_command(each)}" for each in (name, *others))
        raise BadInput(f"several snapshots are pinned as {target.name}", hint=f"choose one:{commands}")
    for each in snapshots:
        if original(each.id) == name:
            return each
    raise NotFound(
        f"snapshot {name} is pinned as {target.name}, but no answering store has its manifest intact",
        hint="see `threefold verify`; after an attack, try `threefold store unhide`",
    )


def single_at(snapshots: Sequence[Summary], target: Target) -> Summary | None:
    """Return the single moment that a time or a position names, if any.

    Commands round a snapshot's time up to the second. A time that was rounded down counts too.
    """
    if isinstance(target, Position):
        return next((each for each in reversed(snapshots) if each.is_single and each.stop == target.lsn), None)
    if not isinstance(target, Time):
        return None
    near = [each for each in snapshots if abs(each.stopped - target.at) < timedelta(seconds=1)]
    best = min(near, key=lambda each: (each.stopped > target.at, abs(each.stopped - target.at)), default=None)
    return best if best and best.is_single else None


def time_target(at: datetime) -> str:
    """Return the value of ``--to`` for the time of a snapshot, rounded up to the second."""
    return iso((at + timedelta(microseconds=999_999)).replace(microsecond=0))


def with_exact_time(snapshots: Sequence[Summary], target: Target) -> Target:
    """Give a time that names a single moment its fraction of a second, by which its part of the log is found."""
    single = single_at(snapshots, target)
    return Time(single.stopped) if single and isinstance(target, Time) else target


def moment_command(snapshot: str) -> str:
    """Return the command that recovers the moment of a snapshot. An old copy must not run its jobs again."""
    return f"threefold recover --to immediate --snapshot {original(snapshot)} --into DIR --isolated"


def gap_error(target: Target, before: Summary, snapshots: Sequence[Summary]) -> BadInput:
    """Build the error for a target after the single moment ``before``. It offers that and the next of ``snapshots``."""
    later = (each for each in snapshots if (each.part, each.stop) > (before.part, before.stop))
    after = min(later, key=lambda each: (each.part, each.stop), default=None)
    if after is None:
        return BadInput(
            f"snapshot {original(before.id)} is a single moment: the log after it is not kept",
            hint=f"recover that moment:{_offer('taken', before)}",
        )
    return BadInput(
        f"{target} is between two old copies, where no log is kept",
        hint=f"recover one of the nearest moments:{_offer('before', before)}{_offer('after', after)}",
    )


def _offer(label: str, snapshot: Summary) -> str:
    """Return the lines of a hint with the time of a snapshot and its command."""
    return f"\n{label}, {moment(snapshot.stopped)}:\n  {moment_command(snapshot.id)}"


@dataclass(frozen=True, slots=True)
class ReplayPlan:
    """What a recovery does: it restores ``snapshot``, and then replays the WAL [start, end) along ``timeline``.

    For a target time, ``end`` is only an upper bound. ``idle`` says that the log is known to be complete up to that
    time, even if it has no later commit.
    """

    snapshot: Summary
    target: Target
    timeline: int
    start: Lsn
    end: Lsn
    idle: bool = False
    history: HistoryChoice | None = None  # None: no person had to choose

    @property
    def is_earlier_history(self) -> bool:
        """Return whether a person has preferred a history that the log has left."""
        return self.history is not None and not self.history.is_newest

    @property
    def wal_bytes(self) -> int:
        """Return the length of the WAL that the plan covers."""
        return self.end - self.start

    @property
    def min_wal_room(self) -> int:
        """Return the disk space, in bytes, that the plan's WAL is certain to need.

        A target time has no position until its log is fetched, so only the WAL up to the snapshot's end counts for it.
        """
        end = self.snapshot.stop if isinstance(self.target, Time) else self.end
        return end - self.start + self.snapshot.segment_size


def choose(
    snapshots: Sequence[Summary], extent: LogExtent, target: Target, *, snapshot: str | None = None
) -> ReplayPlan:
    """Choose the snapshot to restore and the range of WAL to replay for a target.

    ``snapshot`` is the id of a snapshot that the user has named. Raises BadInput for a target that the stores do not
    reach, and NotFound if nothing can be restored.
    """
    history = parse_history(extent.timeline, extent.history_files.get(extent.timeline))
    if snapshot is not None:
        # The name may have another revision, or none: use the revision that exists.
        snapshots = [each for each in snapshots if original(each.id) == original(snapshot)]
        if not snapshots:
            raise BadInput(f"snapshot {snapshot} not found", hint="`threefold list` shows the snapshots")
    if not snapshots:
        raise NotFound("the stores have no snapshot", hint="take one with `threefold snapshot`")
    usable = consistent_snapshots(snapshots, extent)
    if not usable:
        newest = max(snapshots, key=lambda each: each.id)
        raise NotFound(
            f"snapshot {newest.id} is not usable: {why_unusable(newest, extent)}",
            hint="`threefold verify` shows what is missing; another store may have it",
        )
    if chosen := single_at(usable, target):
        target = Immediate()
    else:
        chosen = _newest_before(usable, extent, target)
    if chosen.is_single and not isinstance(target, Immediate):
        raise gap_error(target, chosen, [*usable, *(each for each in snapshots if each.part > extent.part)])
    match target:
        case Position(lsn):
            end = lsn
        case Immediate() | Pinned():
            end = chosen.stop
        case Latest() | Time() | RestorePoint():
            end = extent.end
    return ReplayPlan(
        snapshot=chosen,
        target=target,
        timeline=timeline_at(history, end - 1) if isinstance(target, Position | Immediate) else extent.timeline,
        start=segment_begin(chosen),
        end=end,
    )


def checked_end(plan: ReplayPlan, newest: datetime | None, complete_until: datetime) -> ReplayPlan:
    """Decide whether the log reaches the plan's target time, and return the plan to use.

    ``newest`` is the time of the latest commit in the log, and the log has all commits up to ``complete_until``.
    Between the two, the database was idle, and a plan for such a time is marked as ``idle``. Raises BadInput for a
    later time.

    With the last commit at 12:00 and a log that is complete until 12:30, the target 11:00 leaves the plan as it is,
    12:15 marks it as idle, and 13:00 is refused.
    """
    if not isinstance(plan.target, Time) or (newest is not None and newest > plan.target.at):
        return plan
    if plan.target.at <= complete_until:
        return replace(plan, idle=True)
    last = f"its last save was at {iso(newest)}" if newest else f"it has no save after {iso(plan.snapshot.stopped)}"
    raise BadInput(
        f"the log does not reach {iso(plan.target.at)}: {last}", hint="`--to latest` recovers everything in the log"
    )


def segment_begin(snapshot: Summary) -> Lsn:
    """Return the LSN from which a snapshot needs WAL: the start of the segment in which the snapshot began."""
    return snapshot.wal_begin


def usable_snapshots(snapshots: Sequence[Summary], extent: LogExtent) -> list[Summary]:
    """Return the snapshots from which this log can be replayed to its end, oldest first."""
    return [each for each in consistent_snapshots(snapshots, extent) if not each.is_single]


def consistent_snapshots(snapshots: Sequence[Summary], extent: LogExtent) -> list[Summary]:
    """Return the snapshots that this log makes consistent, including single moments, oldest first."""
    return sorted((each for each in snapshots if not why_unusable(each, extent)), key=lambda each: (each.stop, each.id))


def why_unusable(snapshot: Summary, extent: LogExtent) -> str:
    """Return the reason why this log cannot be replayed from the snapshot, or "" if it can."""
    history = parse_history(extent.timeline, extent.history_files.get(extent.timeline))
    if snapshot.system_identifier != extent.system_identifier:
        return "it belongs to another database cluster than the log"
    if snapshot.part != extent.part:
        return f"it belongs to part {snapshot.part} of the log, not to part {extent.part}"
    if segment_begin(snapshot) < extent.start:
        return f"it needs WAL from {segment_begin(snapshot)} on, but the log begins at {extent.start}"
    if snapshot.stop > extent.end:
        return f"it needs WAL up to {snapshot.stop}, but the log ends at {extent.end}"
    if not contains(history, snapshot.timeline, snapshot.stop):
        return f"its timeline {snapshot.timeline} was left before its stop, {snapshot.stop}"
    return ""


def _newest_before(usable: Sequence[Summary], extent: LogExtent, target: Target) -> Summary:
    """Choose the snapshot to start from: the newest one at or before the target, if possible without damaged pages.

    ``usable`` is sorted, oldest first. ``immediate`` always gets the newest snapshot, and a restore point the oldest.
    Raises BadInput for a target before the first snapshot, and for a position after the log's end.
    """
    oldest = usable[0]
    newest = usable[-1]
    match target:
        case Immediate():
            return newest
        case Latest():
            before = list(usable)
        case RestorePoint():
            return next((each for each in usable if not each.is_single), newest)
        case Pinned():
            raise ValueError("a pin has to be replaced by its snapshot before the plan is made")
        case Position(lsn):
            if lsn > extent.end:
                raise _out_of_range_error(f"{lsn} is after the last recovery point, {extent.end}")
            before = [each for each in usable if each.stop <= lsn]
        case Time(at):
            before = [each for each in usable if each.stopped <= at]
    if not before:
        first = oldest.stop if isinstance(target, Position) else iso(oldest.stopped)
        raise _out_of_range_error(f"{target} is before the first recovery point, {first}")
    intact = (each for each in reversed(before) if not (each.damaged_pages or each.is_single))
    return next(intact, before[-1])


def _out_of_range_error(message: str) -> ThreefoldError:
    """Build the error for a target outside the range that can be recovered."""
    return BadInput(message, hint="`threefold list` shows the recovery points")
