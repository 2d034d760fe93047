"""Carries out a catch-up: compares the replica with the log, writes the missing WAL, waits for the replay, fences.

The replica first gets the log as it is. If the old primary is gone, one fence then suffices, and a large lag does not
stop a primary that still runs. Success depends only on the position and history that the replica has replayed when it
asks for the fence, never on what was written.

Requests whose answer is unknown are repeated, and their time is limited (`RetryingSource`).
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Final, Literal, TypeVar

from threefold.features.patroni.local_replica import LocalReplica
from threefold.features.patroni.log_source import (
    MAX_READ_BYTES,
    OTHER_NODE_HINT,
    FenceRequest,
    LogSource,
    LogView,
    ReplicaState,
    check_system,
    first_missing,
    shared_until,
)
from threefold.kernel.clock import Clock
from threefold.kernel.errors import Refused, ThreefoldError, Unavailable
from threefold.kernel.lsn import Lsn
from threefold.postgres.wal.layout import PAGE_BYTES
from threefold.postgres.wal.timeline import chosen_ends, timeline_at

T = TypeVar("T")
_RETRY_PAUSE_S: Final = 0.3

STALL_S: Final = 40.0  # by default, a query may delay the replay for 30 s
_REWRITE_S: Final = 2.0
_POLL_S: Final = 0.03
_MAX_FENCES: Final = 10
_PROMOTED: Final = "postgresql.auto.conf.promoted"  # as in recover/conf_overrides.py, which is slow to import


class RetryingSource:
    """A `LogSource` that repeats each request to another source while that raises Unavailable.

    After ``timeout_s``, a call raises Unavailable with the last reason.
    """

    def __init__(self, source: LogSource, clock: Clock, timeout_s: float) -> None:
        """Wrap ``source``, so that each request is retried for up to ``timeout_s`` seconds."""
        self._source = source
        self._clock = clock
        self._timeout_s = timeout_s

    async def view(self) -> LogView | None:
        """Return the extent of the log, or None if there is no log, retrying until the timeout."""
        return await self._retry(self._source.view)

    async def fence(self, request: FenceRequest) -> LogView:
        """Fence the log for a replica and return the log after the fence, retrying until the timeout."""
        return await self._retry(lambda: self._source.fence(request))

    async def read(self, line: int, start: Lsn, end: Lsn) -> bytes:
        """Return the WAL [start, end) of the log, retrying until the timeout."""
        return await self._retry(lambda: self._source.read(line, start, end))

    async def _retry(self, ask: Callable[[], Awaitable[T]]) -> T:
        """Call ``ask`` until it does not raise Unavailable, and raise its last error after the timeout."""
        last = Unavailable(f"no answer within {self._timeout_s:g} s")
        try:
            async with asyncio.timeout(self._timeout_s):
                while True:
                    try:
                        return await ask()
                    except Unavailable as error:
                        last = error
                    await self._clock.sleep(_RETRY_PAUSE_S * (0.5 + self._clock.random()))
        except TimeoutError:
            raise last from None


@dataclass(frozen=True, slots=True)
class CatchUpResult:
    """The outcome of a catch-up. ``end`` is the end of the log's last complete record."""

    outcome: Literal["caught_up", "no_log", "unavailable"]
    end: Lsn | None = None
    replayed: Lsn | None = None
    written_bytes: int = 0
    warnings: tuple[str, ...] = ()


async def catch_up(
    replica: LocalReplica, source: LogSource, clock: Clock, *, name: str, timeout_s: float
) -> CatchUpResult:
    """Give the replica all WAL of the log, and fence the log for it, so that its promotion loses no confirmed commit.

    ``name`` is the replica's, for messages. ``timeout_s`` applies to each answer of ``source``. If the log does not
    protect this cluster, the outcome is "no_log", with a warning.

    Raises Unavailable only for the log, and Refused for a replica that the log cannot complete.
    """
    source = RetryingSource(source, clock, timeout_s)
    await replica.state()
    log = await source.view()
    state = await replica.state()
    if log is None:
        warning = "the stores have no log of this system: this promotion is not protected"
        return CatchUpResult("no_log", replayed=state.replayed, warnings=(warning,))
    check_system(state, log)
    if _is_unprotected_recovery(replica, state, log):
        warning = "this cluster was recovered, and the log has none of its commits: this promotion is not protected"
        return CatchUpResult("no_log", replayed=state.replayed, warnings=(warning,))
    await _check(replica, state, source, log)
    written = 0
    if state.history.timeline == log.timeline:  # a newer timeline may be another site's, which the fence finds out
        state, written = await _replay(replica, source, log, clock)
    for _ in range(_MAX_FENCES):
        log = await source.fence(FenceRequest(replica.described(state, name), log.line))
        if log.ready:
            return CatchUpResult("caught_up", log.records_end, state.replayed, written, log.warnings)
        state, more = await _replay(replica, source, log, clock)
        written += more
    raise ThreefoldError("the log grows faster than the replica replays it", hint="stop the old primary")


def _is_unprotected_recovery(replica: LocalReplica, state: ReplicaState, log: LogView) -> bool:
    """Decide whether the replica descends from a recovery that has left the log's history on purpose.

    The log's primary is then not this replica's. Raises Refused if the folder is itself such a recovery, before its own
    promotion.
    """
    marker, timeline = replica.recovery_marker(), state.history.timeline
    if (replica.data_dir / _PROMOTED).exists() and timeline <= marker.timeline:
        raise Refused(
            f"{replica.data_dir} is a recovery that was never started, not a replica of the protected primary",
            hint="recover with --start, or with Patroni's bootstrap method",
        )
    shared = shared_until(state.history, log.history)
    left = next((each.timeline for each in state.history.switches if each.at == shared), None)
    chosen = chosen_ends(replica.segments.history_file(timeline) or b"")
    return left is not None and (left in chosen or (marker.isolated and left == marker.timeline))


async def _check(replica: LocalReplica, state: ReplicaState, source: LogSource, log: LogView) -> None:
    """Raise Refused unless the log can complete the replica.

    The histories are compared, and also the last bytes of WAL that both have.
    """
    lacks = first_missing(state, log) is not None
    if lacks:
        replica.check_resumable()
        replica.segments.check_histories(_ancestry(log))
    end = Lsn(min(state.replayed, log.end, shared_until(state.history, log.history)))
    start = Lsn(max(log.start, (end - 1) // log.segment_size * log.segment_size, end - 2 * PAGE_BYTES))
    if start >= end:
        return
    # A replica that is far ahead has removed the file. One that has replayed a switch may lack the zeros after it.
    own = replica.segments.read(state.history, start, end)
    if own and not own.startswith((await source.read(log.line, start, end)).rstrip(b"\0")):
        raise Refused(
            f"the replica's WAL before {end} differs from the log: it has another history", hint=OTHER_NODE_HINT
        )


def _ancestry(log: LogView) -> dict[int, bytes]:
    """Return the history files of the log's timeline and its ancestors, without those of abandoned timelines."""
    timelines = {log.timeline, *(each.timeline for each in log.history.switches)}
    return {timeline: content for timeline, content in log.history_files.items() if timeline in timelines}


async def _replay(replica: LocalReplica, source: LogSource, log: LogView, clock: Clock) -> tuple[ReplicaState, int]:
    """Write the WAL that the replica lacks, and wait until it has replayed the log's last complete record.

    Returns the replica's state then, and the number of bytes that were written. Raises ThreefoldError if the replay
    makes no progress for `STALL_S`.
    """
    state = await replica.state()
    written, writes, moved_at = 0, 0, clock.monotonic()
    while (start := first_missing(state, log)) is not None:
        idle_s = clock.monotonic() - moved_at
        # The second write repairs a segment that PostgreSQL created at the same moment as the first.
        if writes == 0 or (writes == 1 and idle_s > _REWRITE_S and replica.waits_for_wal):
            count = await _write(replica, source, log, max(state.replayed, log.start) if writes else start)
            written, writes, moved_at = max(written, count), writes + 1, clock.monotonic()
        elif idle_s > STALL_S:
            doing = f"waits for {replica.wait_event}" if replica.wait_event else "is busy with one record"
            raise ThreefoldError(
                f"the replay stays at {state.replayed}, before {log.records_end}: the startup process {doing}",
                hint="see the replica's log, or promote another node",
            )
        await replica.wake()
        await clock.sleep(_POLL_S)
        before, state = state.replayed, await replica.state()
        if state.replayed != before:
            moved_at = clock.monotonic()
    return state, written


async def _write(replica: LocalReplica, source: LogSource, log: LogView, start: Lsn) -> int:
    """Copy the log from ``start`` on, and then its history files, into the replica's pg_wal.

    The replay runs at the same time. Returns the number of bytes of WAL that were written.
    """
    history, written = log.history, 0
    while start < log.end:
        end = Lsn(min(log.end, start - start % MAX_READ_BYTES + MAX_READ_BYTES))
        data = await source.read(log.line, start, end)
        await asyncio.to_thread(replica.segments.write, history, start, data)
        written += len(data)
        state = await replica.state()
        if end < log.end and state.history.timeline == timeline_at(history, end):
            await replica.wake()
        start = max(end, state.replayed)
    await asyncio.to_thread(replica.segments.write_histories, _ancestry(log))
    return written
