"""Ends a stream that keeps the primary from shutting down.

At a shutdown, a walsender exits only when its standby has confirmed all WAL (WalSndDone in PostgreSQL's walsender.c).
A standby that cannot confirm would keep the server in a state in which it admits no client. Closing the stream is safe:
nothing is confirmed by that, and the slot keeps the WAL for the next start.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any, Final, TypeVar

from psycopg import pq
from psycopg.conninfo import make_conninfo

from threefold.kernel.clock import Clock
from threefold.kernel.errors import Unavailable
from threefold.kernel.process.tasks import cancel_and_wait

_POLL_S: Final = 5.0
_POLLS: Final = 2  # in a row, so that a short fault of the stores does not disturb a planned shutdown

T = TypeVar("T")


async def unless_blocking_shutdown(
    stream: Coroutine[Any, Any, T], dsn: str, clock: Clock, cannot_confirm: Callable[[], bool]
) -> T:
    """Run ``stream``. Cancel it and raise Unavailable if the server shuts down while ``cannot_confirm`` is true."""
    streaming, watching = asyncio.create_task(stream), asyncio.create_task(_until_blocked(dsn, clock, cannot_confirm))
    try:
        await asyncio.wait({streaming, watching}, return_when=asyncio.FIRST_COMPLETED)
        if streaming.done():
            return streaming.result()
        watching.result()
        raise Unavailable(
            "the primary is shutting down, and the stores accept no writes",
            hint="its last changes reach the stores after its next start",
        )
    finally:
        await cancel_and_wait(streaming, watching)


async def _until_blocked(dsn: str, clock: Clock, cannot_confirm: Callable[[], bool]) -> None:
    """Wait until the server is shutting down while ``cannot_confirm`` is true, in `_POLLS` checks in a row.

    A server that still streams, but rejects connections because of its state, is shutting down.
    """
    conninfo, count = make_conninfo(dsn, connect_timeout=3).encode(), 0
    while count < _POLLS:
        await clock.sleep(_POLL_S)
        rejects = cannot_confirm() and await asyncio.to_thread(pq.PGconn.ping, conninfo) == pq.Ping.REJECT
        count = count + 1 if rejects else 0
