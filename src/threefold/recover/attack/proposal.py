"""Proposes the moment to which the database goes back after damage, with the moments that a person may prefer. Pure.

The proposal is the moment before the first damage, in files or rows. Rows whose text has become ciphertext are
damage. A migration can drop a table too, so that counts only with another sign. Otherwise a person decides.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta
from itertools import pairwise
from statistics import median
from typing import Final, NamedTuple

from threefold.recover.attack.log_evidence import Harm, LogEvidence, RowDamage
from threefold.recover.damage.file_damage import ChangedFile, FileDamage
from threefold.storage.files.content import Outcome
from threefold.storage.files.file_version import microseconds, time_of

LOOK_BACK: Final = timedelta(days=1)  # the log is read from this long before the first sign of an attack
# How long before another sign a change of rows counts as the attacker's. An ordinary mass change never does.
_SAME_ATTACK: Final = {Harm.RANDOM: LOOK_BACK, Harm.DESTROYED: timedelta(hours=1)}
_MAX_OTHER_CHANGES: Final = 2
_MAX_OWN_FILES: Final = 2
_TIMES_USUAL_PAUSE: Final = 50
_MINUTE: Final = timedelta(minutes=1)
_MINUTES_AROUND: Final = 2
SHOWN_BEFORE: Final = (_MINUTES_AROUND + 1) * _MINUTE  # the table begins less than this before an event
_MICROSECOND: Final = timedelta(microseconds=1)


@dataclass(frozen=True, slots=True)
class AttackDamage:
    """What the stores show about an attack. ``log`` is None if it could not be read.

    ``stores_until`` is the time until which the stores are trusted, if they are read as of an earlier time.
    ``removals`` has the times at which an attacker removed objects.
    """

    sets: Sequence[FileDamage]
    log: LogEvidence | None
    stores_until: datetime | None = None
    removals: Sequence[datetime] = ()

    def files(self, outcome: Outcome) -> list[ChangedFile]:
        """Return the damaged or the unclear files of all sets, the oldest first."""
        found = [file for each in self.sets for file in each.with_outcome(outcome)]
        return sorted(found, key=lambda each: each.at_us)


class DatabaseState(NamedTuple):
    """A moment that can be recovered: the one ``before`` a change, or the log's end if that is None.

    ``rows`` is that change if it concerns rows. ``left_out`` counts the later saves, and ``harmed`` has the first
    change to rows that the moment includes and that may be damage.
    """

    before: datetime | None
    rows: RowDamage | None
    left_out: int
    harmed: RowDamage | None


@dataclass(frozen=True, slots=True)
class Proposal:
    """The moments to choose from, the oldest first, and the ``proposed`` one among them."""

    candidates: Sequence[DatabaseState]
    proposed: DatabaseState
    first_damage: datetime | None
    is_attack: bool


class MinuteCounts(NamedTuple):
    """What happened in the minutes from ``first`` to ``last``."""

    first: datetime
    last: datetime
    saves: int
    mass_changes: int
    files: int
    removals: int


def propose(damage: AttackDamage, *, trusts_unclear: bool = False) -> Proposal:
    """Propose a moment. ``trusts_unclear``: a person has said that the unclear changes of files were ordinary work."""
    unclear = [] if trusts_unclear else [each for each in damage.files(Outcome.UNCLEAR) if each.later]
    damaged = damage.files(Outcome.DAMAGED)
    first_file = _start_of_run(damaged or unclear)
    changes = damage.log.changes if damage.log else ()
    harmful = [each for each in changes if each.harm in _SAME_ATTACK]
    first_rows = next((each.at for each in changes if each.harm is Harm.RANDOM), None)
    signs = [each for each in (first_file, first_rows, damage.stores_until) if each]

    # Only what the content or the stores prove moves the proposal. One or two files can be a person's own.
    proven = []
    if damaged or first_rows or damage.stores_until:
        harmful = [each for each in harmful if each.at >= min(signs) - _SAME_ATTACK[each.harm]]
        proven = [each.at for each in harmful[:1]]
        if first_file and len(damaged) + len(unclear) > _MAX_OWN_FILES:
            proven.append(first_file)
    first_damage = min(proven, default=None)

    # Offer the moments before the other changes near it too.
    later = [each for each in harmful if first_file and each.at > first_file]
    earlier = [each for each in changes if signs and each.at < min(signs)]
    offered = {*harmful[:1], *later[:1], *earlier[-_MAX_OTHER_CHANGES:]}
    moments: dict[datetime, RowDamage | None] = {each.at: each for each in offered}
    if first_file:
        moments.setdefault(first_file, None)
    candidates = [_candidate(at, moments[at], damage.log, harmful) for at in sorted(moments)]
    candidates = [each for each in candidates if _is_distinct(each, damage.log)]
    candidates.append(DatabaseState(None, None, 0, next(iter(harmful), None)))
    before_damage = (each for each in candidates if first_damage and each.before and each.before >= first_damage)
    return Proposal(candidates, next(before_damage, candidates[-1]), first_damage, is_attack=bool(signs))


def _start_of_run(files: Sequence[ChangedFile]) -> datetime | None:
    """Return the time of the first file. One or two that precede the others by far are a person's own work."""
    times = [each.at_us for each in files]
    pauses = [later - earlier for earlier, later in pairwise(times)]
    if len(pauses) > 2 * _MAX_OWN_FILES:
        max_pause_us = max(_TIMES_USUAL_PAUSE * median(pauses), _MINUTE / _MICROSECOND)
        own = [at for at, pause in enumerate(pauses[:_MAX_OWN_FILES], 1) if pause > max_pause_us]
        times = times[max(own, default=0) :]
    return time_of(times[0]) if times else None


def target_of(candidate: DatabaseState) -> datetime | None:
    """Return the time for --to, or None for the end of the log."""
    return candidate.before - _MICROSECOND if candidate.before else None


def _candidate(
    at: datetime, rows: RowDamage | None, log: LogEvidence | None, harmful: Sequence[RowDamage]
) -> DatabaseState:
    saves = log.saves if log else ()
    left_out = len(saves) - bisect_left(saves, microseconds(at))
    return DatabaseState(at, rows, left_out, next((each for each in harmful if each.at < at), None))


def _is_distinct(candidate: DatabaseState, log: LogEvidence | None) -> bool:
    """Decide whether the log has a moment, and anything after it."""
    if log is None or candidate.before is None or candidate.before < log.since:
        return False
    return bool(candidate.left_out) or any(each.at >= candidate.before for each in log.changes)


def periods(damage: AttackDamage, proposal: Proposal) -> list[MinuteCounts]:
    """Count the events in each minute around the candidates and the first removal, and in the periods between them."""
    files = sorted(file.at_us for each in damage.sets for file in each.files)
    removals = sorted(map(microseconds, damage.removals))
    saves = damage.log.saves if damage.log else ()
    changes = [microseconds(each.at) for each in damage.log.changes] if damage.log else []
    anchors = [each.before for each in proposal.candidates if each.before]
    anchors += map(time_of, (*files[:1], *removals[:1]))
    if not anchors:
        return []
    last = _minute(max([*anchors, *(time_of(each[-1]) for each in (files, removals, saves) if each)]))
    offsets = range(-_MINUTES_AROUND, _MINUTES_AROUND + 2)
    borders = {_minute(at) + offset * _MINUTE for at in anchors for offset in offsets}
    first_read = _minute(min([*anchors, damage.log.since] if damage.log else anchors))
    borders = {each for each in borders if first_read <= each <= last} | {last + _MINUTE}

    def count(times: Sequence[int], first: datetime, end: datetime) -> int:
        return bisect_right(times, microseconds(end) - 1) - bisect_left(times, microseconds(first))

    return [
        MinuteCounts(first, end - _MINUTE, *(count(each, first, end) for each in (saves, changes, files, removals)))
        for first, end in pairwise(sorted(borders))
    ]


def _minute(at: datetime) -> datetime:
    return at.replace(second=0, microsecond=0)
