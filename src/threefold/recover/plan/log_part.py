"""Chooses the part of the log that a recovery reads. Pure.

A new part begins where the primary could not continue the log (quorum/parts.py). A recovery uses one part only, for the
snapshot and for the WAL after it. The target's time or LSN, or a named snapshot, determines the part. LSNs repeat
between parts, so the newest part with the position is used unless a snapshot is named.
"""

from __future__ import annotations

from collections.abc import Sequence
from datetime import datetime

from threefold.kernel.errors import BadInput, NotFound
from threefold.kernel.lsn import Lsn
from threefold.kernel.parsing.time_text import iso
from threefold.recover.plan.log import LogExtent
from threefold.recover.plan.targets import Position, Target, Time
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
