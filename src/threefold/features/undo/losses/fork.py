"""Finds where the next part of the log leaves a part, and whether a person chose that position. Pure.

The timelines give the latest possible position. A server that was restored from an older copy can leave earlier, on the
same timeline, which only a comparison of the WAL shows.
"""

from __future__ import annotations

import re
from dataclasses import dataclass
from typing import Final

from threefold.kernel.lsn import Lsn
from threefold.postgres.wal.chosen_end import chosen_ends
from threefold.postgres.wal.common_records import end_of_common_records
from threefold.postgres.wal.timeline import History, TimelineSwitch, parse_history

# The reasons that PostgreSQL writes into a history file when a recovery has reached its recovery_target. A server that
# is promoted before its target writes them too, with an empty name or a value of zero (a time around 2000-01-01).
_TARGET_REACHED: Final = re.compile(
    r"(?:before|after) (?!transaction 0\b|LSN 0/0+\b|2000-01-01 |1999-12-31 )"
    r'|at restore point "[^"]|reached consistency'
)


@dataclass(frozen=True, slots=True)
class Fork:
    """The position ``at`` from which on the next primary lacks the records of a part of the log.

    Unless ``exact``, it may lack earlier ones too. ``deliberate`` says that a person chose the position, as the target
    of a recovery.
    """

    at: Lsn
    exact: bool = True
    deliberate: bool = False


def fork_of_timelines(old: History, end: Lsn, timeline: int, history_file: bytes | None) -> Fork:
    """Find from the timeline histories where a new primary on ``timeline`` leaves a part of the log.

    The part has the history ``old`` and ends at ``end``. ``history_file`` is that of the new primary. If the histories
    do not part before ``end``, the fork is at ``end`` and is not exact.
    """
    new = parse_history(timeline, history_file)
    shared = 0
    while shared < min(len(old.switches), len(new.switches)) and _step(old, shared) == _step(new, shared):
        shared += 1
    at = min([end, *(each.at for each in (*old.switches[shared:], *new.switches[shared:]))])
    chosen = chosen_ends(history_file or b"")
    return Fork(at, at < end, any(_is_chosen(each, chosen) for each in new.switches[shared:]))


def fork_of_wal(old: bytes, new: bytes, start: Lsn, segment_size: int) -> Fork:
    """Find where two different copies of the WAL part: at the end of the last record that they have in common.

    Both begin at ``start``, which is the start of a page. Without a common record, the fork is there and is not exact.
    """
    end = end_of_common_records(old, new, start, segment_size)
    return Fork(start, exact=False) if end is None else Fork(end)


def _step(history: History, index: int) -> tuple[int, Lsn, int]:
    """Return one timeline switch of a history for comparison: the old timeline, the position, the new timeline."""
    timelines = [*(each.timeline for each in history.switches), history.timeline]
    return timelines[index], history.switches[index].at, timelines[index + 1]


def _is_chosen(switch: TimelineSwitch, chosen: set[int]) -> bool:
    """Tell whether a timeline ended at a position that a person chose, as the target of a recovery.

    ``chosen`` has the timelines that the history file marks so. PostgreSQL's own reason for the switch counts too.
    """
    return switch.timeline in chosen or _TARGET_REACHED.match(switch.reason) is not None
