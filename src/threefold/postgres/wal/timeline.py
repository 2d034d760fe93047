"""Timeline histories: which timeline wrote which part of the WAL (PostgreSQL documentation, "Timelines"). Pure.

A promotion begins a new timeline and writes a ``.history`` file with its ancestors, oldest first. Each line has a
timeline, the LSN where the next one forked off, and the reason. A timeline number does not identify a history: two
nodes may both create timeline 2. The epochs of the log decide which of them counts.

A timeline can be left on purpose, before the end of the log. `threefold recover` appends `CHOSEN_END` to the new
timeline's history file when the user names a target. PostgreSQL copies that file into those of later timelines, so the
line refers only to the entry above it.
"""

from __future__ import annotations

from dataclasses import dataclass
from itertools import pairwise
from typing import Final

from threefold.kernel.errors import BadInput, Damaged
from threefold.kernel.lsn import Lsn

CHOSEN_END: Final = "# threefold recover: chosen end"


@dataclass(frozen=True, slots=True)
class TimelineSwitch:
    """The next timeline forked off ``timeline`` at LSN ``at``: its WAL is valid up to there."""

    timeline: int
    at: Lsn
    reason: str = ""


@dataclass(frozen=True, slots=True)
class History:
    """A timeline and its ancestors, oldest first."""

    timeline: int
    switches: tuple[TimelineSwitch, ...] = ()


def parse_history(timeline: int, content: bytes | None) -> History:
    """Parse the content of a timeline's ``.history`` file. Raises Damaged if it is invalid.

    ``content`` is None for timeline 1, which has no such file.
    """
    switches: list[TimelineSwitch] = []
    for line in (content or b"").decode(errors="replace").splitlines():
        words = line.split(maxsplit=2)
        if not words or words[0].startswith("#"):
            continue
        try:
            switch = TimelineSwitch(int(words[0]), Lsn.parse(words[1]), words[2].strip() if len(words) > 2 else "")
        except (ValueError, IndexError, BadInput) as error:
            raise Damaged(f"the history of timeline {timeline} has an invalid line: {line!r}") from error
        if switches and (switch.timeline <= switches[-1].timeline or switch.at < switches[-1].at):
            raise Damaged(f"the history of timeline {timeline} is not in ascending order at {line!r}")
        switches.append(switch)
    if switches and switches[-1].timeline >= timeline:
        raise Damaged(
            f"the history of timeline {timeline} has the later timeline {switches[-1].timeline} as an ancestor"
        )
    return History(timeline, tuple(switches))


def lines_before(content: bytes, timeline: int) -> bytes:
    """Derive the history file of the ancestor ``timeline`` from ``content``, that of one of its descendants.

    It consists of the lines before the ancestor's own line.
    """
    lines = []
    for line in content.splitlines(keepends=True):
        if line.split(maxsplit=1)[:1] == [b"%d" % timeline]:
            break
        lines.append(line)
    return b"".join(lines)


def history_name(timeline: int) -> str:
    """Return the name of a timeline's history file, such as ``00000002.history``."""
    return f"{timeline:08X}.history"


def timeline_at(history: History, lsn: int) -> int:
    """Return the timeline of this history that wrote the byte at ``lsn``."""
    for switch in history.switches:
        if lsn < switch.at:
            return switch.timeline
    return history.timeline


def begins_at(history: History) -> Lsn:
    """Return the LSN where the history's own timeline forked off its parent, or 0 for timeline 1."""
    return history.switches[-1].at if history.switches else Lsn(0)


def fork_point(history: History, timeline: int) -> Lsn | None:
    """Return the LSN where this history forked off the ancestor ``timeline``, or None if that is no ancestor."""
    for switch in history.switches:
        if switch.timeline == timeline:
            return switch.at
    return None


def contains(history: History, timeline: int, lsn: int) -> bool:
    """Return whether ``history`` has every byte of WAL that ``timeline`` has below ``lsn``.

    For example, if timeline 2 forked off timeline 1 at 0/5000, it contains timeline 1 up to 0/5000, but not up to
    0/6000. The bytes between such a fork and ``lsn`` may still contain no complete record. The caller checks that with
    `first_whole_record_after` (layout.py). For the history's own timeline, ``lsn`` must not be before its beginning.
    """
    if timeline == history.timeline:
        return lsn >= begins_at(history)
    fork = fork_point(history, timeline)
    return fork is not None and lsn <= fork


def chosen_ends(history_file: bytes) -> set[int]:
    """Return the timelines in a history file that a recovery has left at a target that the user chose."""
    lines = history_file.decode(errors="replace").splitlines()
    above = (before.partition("\t")[0] for before, line in pairwise(lines) if line == CHOSEN_END)
    return {int(each) for each in above if each.isdecimal()}
