"""Timeline histories: which timeline wrote which part of the WAL (PostgreSQL documentation, "Timelines"). Pure.

A promotion begins a new timeline and writes a ``.history`` file with its ancestors, oldest first. Each line has a
timeline, the LSN where the next one forked off, and the reason. A timeline number does not identify a history: two
nodes may both create timeline 2. The epochs of the log decide which of them counts.
"""

from __future__ import annotations

from dataclasses import dataclass

from threefold.kernel.errors import BadInput, Damaged
from threefold.kernel.lsn import Lsn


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
    """Parse the content of ``{timeline}.history``; None for timeline 1, which has no such file. Raises Damaged."""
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
    """The history file of an ancestor ``timeline``: the lines of ``content`` before its own."""
    lines = []
    for line in content.splitlines(keepends=True):
        if line.split(maxsplit=1)[:1] == [b"%d" % timeline]:
            break
        lines.append(line)
    return b"".join(lines)


def history_name(timeline: int) -> str:
    return f"{timeline:08X}.history"


def timeline_at(history: History, lsn: int) -> int:
    """The timeline that wrote the byte at ``lsn``."""
    for switch in history.switches:
        if lsn < switch.at:
            return switch.timeline
    return history.timeline


def begins_at(history: History) -> Lsn:
    """The LSN where the timeline forked off its parent; 0 for timeline 1."""
    return history.switches[-1].at if history.switches else Lsn(0)


def fork_point(history: History, timeline: int) -> Lsn | None:
    """The LSN where this history forked off the ancestor ``timeline``. None: it is no ancestor."""
    for switch in history.switches:
        if switch.timeline == timeline:
            return switch.at
    return None


def contains(history: History, timeline: int, lsn: int) -> bool:
    """Whether ``history`` has every byte that ``timeline`` has below ``lsn``.

    Where the fork is below ``lsn``, the bytes in between may still contain no complete record. The caller checks that
    with `wal.first_whole_record_after`.
    """
    if timeline == history.timeline:
        return lsn >= begins_at(history)
    fork = fork_point(history, timeline)
    return fork is not None and lsn <= fork
