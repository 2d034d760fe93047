"""Orders the start of many systems in one process: first the work that commits wait for, then the rest."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from contextvars import ContextVar
from dataclasses import dataclass, field
from typing import Final

from threefold.kernel.clock import Clock

_TIMER_S: Final = 0.02
_MAX_SPACING_S: Final = 0.2
TURNS: Final = 4
MAX_TURN_S: Final = 2.0


@dataclass(slots=True)
class _Order:
    """The state that the systems of one process share: whether they are being started, and the free turns."""

    starting: asyncio.Lock = field(default_factory=asyncio.Lock)
    turns: asyncio.Semaphore = field(default_factory=lambda: asyncio.Semaphore(TURNS))


_order: ContextVar[_Order | None] = ContextVar("start order", default=None)


@asynccontextmanager
async def starting_systems() -> AsyncIterator[None]:
    """Mark the block in which a process starts its systems, so that their tasks share one start order.

    The tasks that are created in the block take turns in `start_turn`, and wait in `after_starts`. In other tasks, this
    module makes nothing wait.
    """
    order = _Order()
    token = _order.set(order)
    try:
        async with order.starting:
            yield
    finally:
        _order.reset(token)


@asynccontextmanager
async def start_turn(clock: Clock) -> AsyncIterator[None]:
    """Let only a few systems read their logs at a time: each parallel read needs a connection, with a TLS handshake.

    A turn that lasts longer than `MAX_TURN_S` stops counting, so that a slow system does not hold up the others.
    """
    order = _order.get() or _Order()
    await order.turns.acquire()
    turn = asyncio.create_task(clock.sleep(MAX_TURN_S))
    turn.add_done_callback(lambda _: order.turns.release())
    try:
        yield
    finally:
        turn.cancel()


async def after_starts(clock: Clock) -> None:
    """Hold back work that is not urgent while other systems of this process start.

    The callers then continue one by one, so that they do not delay commits.
    """
    order = _order.get()
    if order is not None and (order.starting.locked() or order.turns.locked()):
        async with order.starting, order.turns:
            await until_loop_has_time(clock, _MAX_SPACING_S)


async def until_loop_has_time(clock: Clock, max_s: float) -> None:
    """Wait until the event loop is not overloaded, which a punctual timer shows, for ``max_s`` at most.

    A hundred starts at once would miss the time limits of their requests.
    """
    limit = clock.monotonic() + max_s
    while (began := clock.monotonic()) < limit:
        await clock.sleep(_TIMER_S)
        if clock.monotonic() - began < 1.25 * _TIMER_S:
            return
