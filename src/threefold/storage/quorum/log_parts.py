"""Parts of a log, and how their timelines are numbered. Pure.

A log consists of *parts*. Within a part the WAL is contiguous. A new part begins where the primary cannot continue the
log: WAL is missing in between, the primary has a different history, or it was upgraded with pg_upgrade.

PostgreSQL's timeline numbers repeat between parts: a server that is restored from an older copy writes other bytes at
the same LSNs of the same timeline. So every ``timeline`` in `quorum/` (in headers, spans and object keys) is a *line*:
the part's number in the upper 12 bits, PostgreSQL's timeline in the lower 20. In part 0 both numbers are equal.

A part's first slot 0 begins in the primary's current WAL segment. Trimming stays within its own part.
"""

from __future__ import annotations

from typing import Final

from threefold.kernel.errors import Refused

_TIMELINE_BITS: Final = 20
PART_MAX: Final = 2**12 - 1
TIMELINE_MAX: Final = 2**_TIMELINE_BITS - 1


def line_of(part: int, timeline: int) -> int:
    """Combine a part's number and PostgreSQL's ``timeline`` into the *line* that headers and object keys use.

    For example, timeline 3 in part 1 is the line 0x00100003. Raises Refused for numbers out of range.
    """
    if not 0 <= part <= PART_MAX:
        raise Refused(
            f"the log has {PART_MAX + 1} parts, which is the maximum",
            hint="protect the database under a new [system] name",
        )
    if not 0 <= timeline <= TIMELINE_MAX:
        raise Refused(
            f"the primary is on timeline {timeline}, the log supports timelines up to {TIMELINE_MAX}",
            hint="dump the database and restore it into a new server",
        )
    return part << _TIMELINE_BITS | timeline


def timeline_of(line: int) -> int:
    """Return PostgreSQL's timeline from a line, the number that combines a part of the log and a timeline."""
    return line & TIMELINE_MAX


def part_of(line: int) -> int:
    """Return the number of the log's part from a line, the number that combines a part and a timeline."""
    return line >> _TIMELINE_BITS
