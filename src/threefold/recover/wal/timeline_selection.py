"""Builds a restore_command that selects the timeline to replay, instead of recovery_target_timeline. Pure.

recovery_target_timeline would stay in force until a restart. Without it, PostgreSQL follows the latest timeline: it
requests one history file after the other, until one is missing (timeline.c, findNewestTimeLine). It does so twice:
before it reads WAL, to choose the timeline to replay; and at the promotion, to choose an unused number. The
restore_command answers differently: in the first search it provides files up to the wanted timeline, in the second up
to the last known one.

PostgreSQL only checks whether these files exist, so empty ones suffice. At the first request for WAL, the command
writes a file with the process id of the requesting process. That file marks the beginning of the second phase. A
restarted server has another process id and begins with the first phase again.
"""

from __future__ import annotations

from collections.abc import Collection

from threefold.postgres.wal.timeline import history_name
from threefold.recover.conf_overrides import REPLAYING


def restore_command(*, snapshot: int, wanted: int, known: Collection[int], highest: int = 0) -> str:
    """Build the restore_command that makes PostgreSQL replay the timeline ``wanted``, and then choose an unused one.

    ``snapshot`` is the timeline of the snapshot. ``known`` has every timeline with a history file, also abandoned ones.
    The new timeline is also above ``highest``, which may be of another part of the log.

    For example, if 2 is wanted and 3 is known, the command hides the history of 3 before the replay, and provides it at
    the promotion. PostgreSQL then replays timeline 2, and continues on 4.
    """
    between = [number for number in range(snapshot + 1, wanted) if number not in known]
    later = range(wanted + 1, max([highest, *known]) + 1)
    if not between and not later:
        return "false"
    cases = []
    if between:
        cases.append(f"{_names(between)}) : > %p;;")
    if later:
        cases.append(f'{_names(later)}) test "$(cat {REPLAYING} 2>/dev/null)" = $PPID && : > %p;;')
    return f"case %f in {' '.join(cases)} *.history) false;; *) echo $PPID > {REPLAYING}; false;; esac"


def _names(numbers: Collection[int]) -> str:
    """Return a pattern for the shell's ``case`` that matches the history files of these timelines."""
    return "|".join(history_name(number) for number in numbers)
