"""The heirs in slot 0: the replicas that a catch-up has fenced the log for, and which primaries they bar. Pure.

A catch-up takes over like a leader, and adds its replica to the heirs. Every later slot 0 repeats them, so each
take-over finds them, also after the slot 0 of the catch-up was trimmed. A DRaaS server asks `barring_heir` between its
take-over and its slot 0.

- A *ready* heir has every whole record of the log, and may be promoted at any later moment. No other server may confirm
  anything from then on. Time does not end this; only a newer ready heir does, or an operator.
- An heir that is not ready only stops the old primary, so that the replica can reach the end of the log. It is not
  promoted without another fence. A DRaaS server may therefore drop it at any time.

Two heirs can begin the same timeline at the same LSN. So that timeline's slot 0 holds its first WAL, which only one of
them has.

The newest heir decides for whom a DRaaS server may lead. Not ready: for a server on a later timeline; after 20 s also
for the old primary, unless an earlier heir bars it. Ready: for the promoted heir; if no other heir is awaited, also for
a server on a later timeline that has the whole log. Leading on its new timeline: for a server that continues the log,
or is on a still later timeline.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

_MAX_READY: Final = 8


@dataclass(frozen=True, slots=True)
class Heir:
    """A replica for which a catch-up has fenced the log, so that the replica can be promoted.

    - ``name`` is used in messages.
    - ``started`` identifies the server. It is the start time of its postmaster, which a promotion does not change.
    - ``timeline`` is the later one of the replica's and the log's. The promotion begins a still later one.
    - ``ready`` says whether the replica had replayed every whole record of the log.
    - ``epoch`` is the epoch that fenced the log for the replica.
    - ``switch`` is the number of the switch that made the replica's site active.
    """

    name: str
    started: str
    timeline: int
    ready: bool
    epoch: int
    switch: int = 0


Heirs = tuple[Heir, ...]  # oldest first; only the last one can be not ready


def ready_heirs(heirs: Heirs) -> Heirs:
    """Return the heirs that had every whole record of the log when it was fenced for them, and so may be promoted."""
    return tuple(each for each in heirs if each.ready)


def with_heir(heirs: Heirs, new: Heir) -> Heirs:
    """Return the heirs for the slot 0 that fences the log for the replica ``new``.

    The newest `_MAX_READY` ready heirs stay, and an heir that was not ready is dropped. If ``new`` is ready, it
    replaces an earlier heir that is the same server.
    """
    kept = [each for each in ready_heirs(heirs) if not (new.ready and each.started == new.started)]
    return (*kept[-_MAX_READY:], new)


def awaited(heirs: Heirs, log_timeline: int) -> Heirs:
    """Return the ready heirs whose promotion the log still waits for.

    Such an heir may be promoted at any moment, or was promoted already, but the log is not on its new timeline yet. For
    example, an heir on timeline 3 is awaited until ``log_timeline`` is 4 or more.
    """
    ready = ready_heirs(heirs)
    if not ready or ready[-1].timeline < log_timeline:
        return ()
    return tuple(each for each in ready if each.timeline >= log_timeline)


def barring_heir(heirs: Heirs, log_timeline: int, *, started: str, timeline: int, lacks: bool) -> Heir | None:
    """Return the heir that forbids a new epoch for this primary, or None if an epoch may begin.

    The primary is on ``timeline``. ``started`` is the start time of its postmaster, as in `Heir`, and is empty for a
    server in recovery. ``lacks`` says whether the primary lacks whole records of the log.

    For example, a ready heir on timeline 3 bars the old primary, which is still on timeline 3. It does not bar itself
    after its promotion to timeline 4.
    """
    return _ready_bar(heirs, log_timeline, started, timeline, lacks=lacks) or next(
        (each for each in heirs if not each.ready and each.started != started and timeline <= each.timeline), None
    )


def _ready_bar(heirs: Heirs, log_timeline: int, started: str, timeline: int, *, lacks: bool) -> Heir | None:
    """Return the newest ready heir if the ready heirs bar this primary, else None. `barring_heir` has the arguments."""
    ready, waiting = ready_heirs(heirs), awaited(heirs, log_timeline)
    if not ready:
        return None
    newest = ready[-1]
    if not waiting:  # the log is on the new timeline: the old primary and earlier heirs must not begin a new part
        return newest if lacks and timeline <= log_timeline else None
    if started == newest.started:
        return None
    if timeline <= newest.timeline or lacks:
        return newest
    # A server on a later timeline is the heir after a restart, unless it is, or can be, an earlier heir.
    return newest if len(waiting) > 1 or any(each.started == started for each in ready) else None
