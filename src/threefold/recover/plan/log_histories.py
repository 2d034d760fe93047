"""Chooses the part of the log that a recovery reads, and finds the histories between which a person must choose. Pure.

A new part begins where the primary could not continue the log (storage/quorum/log_parts.py). A recovery uses one part
only, for the snapshot and for the WAL after it. The target's time or LSN, or a named snapshot, determines the part.
LSNs repeat between parts, so the newest part with the position is used unless a snapshot is named.

A clone, or a machine that was rolled back, has production's id and lacks some of its commits. Its DRaaS server begins a
new part of the log, and only a person knows which part has the real work. A *boundary* is the last part of such a
history. It ceases to be one when its loss is decided (protect/reports/lost_commits.py), or when a later succession
replaces a server.

A clone that lacks no commit continues the same part. If its original notes an open fork (production/open_fork.py), the
last boundary lies within that part: one history ends at the fork, and the newest has the whole log.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from datetime import datetime

from threefold.kernel.errors import BadInput, NotFound
from threefold.kernel.lsn import Lsn
from threefold.kernel.parsing.time_text import iso
from threefold.protect.production.open_fork import OpenFork
from threefold.protect.production.succession import Chain, replacements
from threefold.protect.reports.lost_commits import marked
from threefold.recover.plan.recovery_log import LogExtent
from threefold.recover.plan.targets import Latest, Position, Target, Time
from threefold.storage.quorum.history import EarlierPart
from threefold.storage.quorum.log_parts import PART_MAX, timeline_of
from threefold.storage.vault.manifest import Summary
from threefold.storage.vault.revisions import original


def part_for(snapshots: Sequence[Summary], newest: LogExtent, target: Target, *, snapshot: str | None = None) -> int:
    """Return the number of the part of the log from which ``target`` is recovered.

    ``newest`` is the extent of the newest part, and ``snapshot`` the id of a snapshot that the user has named. Raises
    NotFound if the newest state is requested and only earlier parts have a snapshot. Raises BadInput for a time at
    which a later part had begun, but had no snapshot yet.
    """
    if snapshot is not None:
        named = (each.part for each in snapshots if original(each.id) == original(snapshot))
        return next(named, newest.part)
    if not newest.earlier:
        return newest.part
    parts = {newest.part: (newest.start, newest.end)} | {
        part.number: (part.start, part.end) for part in reversed(newest.earlier)
    }
    for number, (start, end) in parts.items():
        if any(_serves(each, target, start, end) for each in snapshots if each.part == number):
            if number != newest.part and not isinstance(target, Time | Position):
                raise _without_snapshot(snapshots, newest)
            # After single moments, the plan refuses a later time too, and names the nearest ones.
            if not all(each.is_single for each in snapshots if each.part == number):
                _refuse_later_time(target, newest, number)
            return number
    return newest.part


def _refuse_later_time(target: Target, newest: LogExtent, number: int) -> None:
    """Raise BadInput if the target is a time after the end of the part ``number``.

    The last state of an earlier part is not the state at a time when a later part had begun.
    """
    ended = next((part.ended for part in newest.earlier if part.number == number), None)
    if ended and isinstance(target, Time) and target.at > datetime.fromisoformat(ended):
        raise BadInput(
            f"the log does not reach {iso(target.at)} from any snapshot: a new part of it began at {ended}, and had "
            "no snapshot yet at that time",
            hint="`threefold list` shows the moments of each part; the earlier part may be an abandoned history",
        )


def _serves(snapshot: Summary, target: Target, start: Lsn, end: Lsn) -> bool:
    """Decide whether the target can be reached from this snapshot, in a part of the log from ``start`` to ``end``."""
    match target:
        case Time(at):
            return snapshot.stopped <= at
        case Position(lsn):
            return start <= snapshot.stop <= lsn <= end
        case _:
            return True


def _without_snapshot(snapshots: Sequence[Summary], newest: LogExtent) -> NotFound:
    """Build the error for a newest part that has no snapshot yet; its hint names the last recoverable state."""
    last = newest.earlier[-1]
    older = [each for each in snapshots if each.part == last.number and not each.is_single]
    hint = "threefold list shows the recovery points"
    if older:
        chosen = max(older, key=lambda each: each.stop)
        hint = f"threefold recover --to {last.end} --snapshot {original(chosen.id)} gives the last state before that"
    return NotFound(f"changes since {last.ended} cannot be recovered yet: no snapshot was taken since then", hint=hint)


@dataclass(frozen=True, slots=True)
class HistoryChoice:
    """One of the histories into which the parts with the numbers ``boundaries`` divide the log. The oldest is 1.

    ``fork`` is the LSN of an open fork in the last of these parts, and 0 without one.
    """

    number: int
    boundaries: tuple[int, ...]
    fork: int = 0

    @property
    def is_newest(self) -> bool:
        """Return whether this history has the newest part of the log."""
        return self.number > len(self.boundaries)

    @property
    def ends_at_fork(self) -> bool:
        """Return whether the stores have this history only up to the open fork."""
        return bool(self.fork) and self.number == len(self.boundaries)

    @property
    def parts(self) -> range:
        """Return the numbers that the parts of this history can have."""
        ends = (-1, *self.boundaries, PART_MAX)
        shares_beginning = self.is_newest and bool(self.fork)
        before = ends[self.number - 2] if shares_beginning else ends[self.number - 1]
        return range(before + 1, ends[self.number] + 1)

    def last_part(self, newest: LogExtent) -> int:
        """Return the number of the part that has this history's latest state."""
        return min(self.parts[-1], newest.part)

    def snapshots(self, snapshots: Sequence[Summary]) -> list[Summary]:
        """Return those of the snapshots that were taken in this history."""
        own = [each for each in snapshots if each.part in self.parts]
        if self.ends_at_fork:
            return [each for each in own if (each.part, each.stop) <= (self.boundaries[-1], self.fork)]
        return own


@dataclass(frozen=True, slots=True)
class WantedHistory:
    """What a person has said about the history to recover.

    ``number`` is that of ``--history``. ``answer`` is an earlier choice, which counts while the boundaries are the
    same.
    """

    number: int | None = None
    answer: HistoryChoice | None = None

    def among(self, boundaries: tuple[int, ...], fork: int = 0) -> HistoryChoice | None:
        """Return the wanted history, or None if the person has chosen none of these.

        Raises BadInput for a number without a boundary: the history that it meant may have been given up since.
        """
        answer = self.answer
        if answer and (answer.boundaries, answer.fork) == (boundaries, fork) and self.number in {None, answer.number}:
            return answer
        if self.number is None:
            return None
        if not boundaries:
            hint = "omit --history; `threefold list` has the commands for earlier parts of the log"
            raise BadInput(f"cannot choose history {self.number}: the stores show no undecided histories", hint=hint)
        if not 1 <= self.number <= len(boundaries) + 1:
            raise BadInput(f"history {self.number} not found", hint=f"the histories are 1 to {len(boundaries) + 1}")
        return HistoryChoice(self.number, boundaries, fork)


def diverged_parts(earlier: Sequence[EarlierPart], newest_began_on: int) -> list[EarlierPart]:
    """Return the parts whose WAL the next primary lacked, although it was not promoted to a higher timeline.

    ``newest_began_on`` is the first timeline of the part after ``earlier``. A person who accepts another database
    system, as after pg_upgrade, has decided about all parts before it.
    """
    began_on = [*(timeline_of(part.spans[0].timeline) for part in earlier), newest_began_on]
    found: list[EarlierPart] = []
    for part, next_timeline in zip(earlier, began_on[1:], strict=True):
        if part.successor:
            found.clear()
        elif next_timeline <= part.timeline:
            found.append(part)
    return marked(found)


def is_settled(part: EarlierPart, chain: Chain, system: int) -> bool:
    """Decide whether a server has replaced another at the end of this part, or later."""
    own = replacements(chain, system)
    return bool(own) and (part.number, part.end) <= own[-1].log_end


def is_after(boundary: int, target: Target, snapshots: Sequence[Summary], newest: LogExtent) -> bool:
    """Decide whether a target would come from a later part than ``boundary``, even one without a snapshot yet."""
    if isinstance(target, Time) and all(target.at < each.stopped for each in snapshots):
        return False  # no history has it
    try:
        return part_for(snapshots, newest, target) > boundary
    except NotFound:
        return True
    except BadInput:  # a time at which its part had no snapshot
        ended = next(part.ended for part in newest.earlier if part.number == boundary)
        return isinstance(target, Time) and target.at > datetime.fromisoformat(ended)


def is_beyond_fork(fork: OpenFork, target: Target, snapshots: Sequence[Summary], newest: LogExtent) -> bool:
    """Decide whether a target can have commits from after an open fork."""
    if isinstance(target, Time):
        return target.at > fork.parted_at
    if isinstance(target, Position):
        return (part_for(snapshots, newest, target), target.lsn) > fork.position
    return True


def within_fork(fork: OpenFork, target: Target) -> Target:
    """Return the target in the history that ends at an open fork. Raises BadInput for a position after the fork."""
    end = Position(Lsn(fork.lsn))
    if isinstance(target, Position) and target.lsn > end.lsn:
        raise BadInput(f"this history ends at {end}, before {target}", hint="choose an earlier target, or omit --to")
    is_later = isinstance(target, Latest) or (isinstance(target, Time) and target.at > fork.parted_at)
    return end if is_later else target
