"""Decides whether a primary continues the log. Pure.

The decision is made twice: before an epoch is claimed, so that no healthy leader is fenced for nothing, and after the
take-over, where safety depends on it. A primary continues the log if it is the same database system and has every
complete record that the log has. There are two cases:

- It is on the log's timeline, has flushed everything that the log holds (a server sends only flushed WAL), and has the
  same bytes there. Without the last condition, a copy of the system that ran on its own would reach the same LSNs.
- It is on a descendant of that timeline. The fork is at the end of the log, or after it, or before it with no complete
  record in between: a recovery forks after the last complete record, and the log may end within the next one.

The primary also needs to have the WAL that follows. Otherwise a new part of the log begins
(storage/quorum/log_parts.py), which needs a new snapshot; everything in the log stays recoverable. Another database
system is refused, unless an operator has accepted it (log_comparison.py).

Timeline numbers do not fence: two servers may both create timeline 2. So a timeline is compared together with the
history file that the stores keep.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from threefold.kernel.errors import Refused
from threefold.kernel.lsn import Lsn
from threefold.postgres.wal.timeline import History, fork_point

WholeRecordFrom = Callable[[Lsn], Lsn | None]


@dataclass(frozen=True, slots=True)
class LogContinuation:
    """The decision that the primary continues the log, so that ``timeline`` is streamed from ``at`` on."""

    timeline: int
    at: Lsn


@dataclass(frozen=True, slots=True)
class NewPart:
    """The decision that the primary cannot continue the log, so that a new part of the log has to begin.

    ``reason`` completes a sentence that ends with "because". ``lacks`` means that the primary lacks WAL that the log
    holds. ``successor`` is the primary's system identifier if that differs from the log's, as after pg_upgrade, and
    otherwise 0.
    """

    reason: str
    lacks: bool
    successor: int = 0


def require_same_system(log: int, primary: int) -> None:
    """Raise Refused unless the log and the primary have the same system identifier."""
    if log != primary:
        raise other_system(log, primary)


def other_system(log: int, primary: int) -> Refused:
    """Build the error for a primary whose system identifier differs from that of the protected database."""
    return Refused(
        f"the primary is another database than the protected one: its system identifier is {primary}, the log is "
        f"that of {log}",
        hint="correct [system] dsn; or, to protect this database as well, give it another [system] name; "
        "after pg_upgrade: threefold upgrade accept",
    )


def history_mismatch(timeline: int, log: History, primary: History) -> NewPart | None:
    """Return why a new part must begin if the primary reached ``timeline`` by another history than the log did.

    For example, two servers may both create timeline 2, at different LSNs. Returns None if the histories are equal, or
    if the primary never was on that timeline, which `continuation` detects.
    """
    passed = [switch.timeline for switch in primary.switches]
    if timeline != primary.timeline and timeline not in passed:
        return None
    ancestors = primary.switches[: passed.index(timeline)] if timeline in passed else primary.switches
    if [(each.timeline, each.at) for each in ancestors] == [(each.timeline, each.at) for each in log.switches]:
        return None
    return NewPart(f"the primary's timeline {timeline} is not the log's: two servers were promoted", lacks=True)


def wal_diverged(at: Lsn) -> NewPart:
    """Return the decision for a primary whose WAL before ``at`` differs from the log's: a new part begins."""
    return NewPart(f"the primary has other changes than the log before {at}", lacks=True)


def wal_removed(at: Lsn) -> NewPart:
    """Return the decision for a primary that has removed the WAL that follows the log: a new part begins."""
    return NewPart(f"the primary has removed its WAL from {at} on, which the log needs next", lacks=False)


def continuation(
    timeline: int,
    end: Lsn,
    *,
    flushed: Lsn,
    history: History,
    whole_record_from: WholeRecordFrom,
) -> LogContinuation | NewPart:
    """Decide from timelines and LSNs where the primary continues a log that ends at ``end`` on ``timeline``.

    Returns a `NewPart` if the primary cannot continue the log. ``history`` and ``flushed`` are the primary's.
    ``whole_record_from`` reads the log: it returns the first complete record at or after an LSN, if any. The caller
    compares the bytes.

    For example, the log ends at 0/5000 on timeline 1, and the primary began timeline 2 at 0/4F00. If the log has only
    an incomplete record after 0/4F00, the primary continues there with timeline 2. If it has a whole one, a new part
    begins.
    """
    if timeline == history.timeline:
        if flushed < end:
            return NewPart(f"the log reaches {end}, and the primary only {flushed}", lacks=True)
        return LogContinuation(timeline, end)
    fork = fork_point(history, timeline)
    if fork is None:
        return NewPart(
            f"the primary is on timeline {history.timeline}, which does not descend from the log's timeline {timeline}",
            lacks=True,
        )
    if fork > end:
        return LogContinuation(timeline, end)
    if fork < end:
        record = whole_record_from(fork)
        if record is not None:
            return NewPart(f"the primary left timeline {timeline} at {fork}, and the log goes on to {end}", lacks=True)
    return LogContinuation(_next_after(history, timeline), fork)


def still_sends(timeline: int, received: Lsn, *, flushed: Lsn, history: History) -> bool:
    """Decide whether the primary can send more of ``timeline`` after ``received``, so that the epoch can go on.

    A primary that was promoted may have more of the old timeline than the log has, and sends it up to its fork.
    """
    if timeline == history.timeline:
        return flushed >= received
    fork = fork_point(history, timeline)
    return fork is not None and fork > received


def _next_after(history: History, timeline: int) -> int:
    """Return the timeline that directly follows its ancestor ``timeline`` in a server's history."""
    ancestors = [switch.timeline for switch in history.switches]
    following = [*ancestors[1:], history.timeline]
    return following[ancestors.index(timeline)]
