"""Spreads a burst of reads from one store, so that their answers do not start hundreds of threads.

obstore hands each answer to Python in a thread, and starts another one whenever all of them wait for the interpreter's
lock. A walk of the log asks for hundreds of objects at once. The threads then stay for as long as requests keep coming.

A turn ends after a short time even without an answer, so a slow or lost request holds up no other one for long.
Still, turns limit a distant store to 320 reads a second. So they apply only within `taking_turns`, and never to a
recovery, a restore or a take-over.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterator
from contextlib import ExitStack, asynccontextmanager, contextmanager
from contextvars import ContextVar
from typing import Final

READS_AT_ONCE: Final = 16
TURN_S: Final = 0.05

_TAKES_TURNS: Final = ContextVar("takes turns", default=False)


@contextmanager
def taking_turns() -> Iterator[None]:
    """Let the reads of this context and of its tasks wait for turns."""
    token = _TAKES_TURNS.set(True)
    try:
        yield
    finally:
        _TAKES_TURNS.reset(token)


class ReadTurns:
    """Lets a read begin when fewer than `READS_AT_ONCE` reads of the last `TURN_S` are unanswered."""

    def __init__(self) -> None:
        self._free = asyncio.Semaphore(READS_AT_ONCE)

    @asynccontextmanager
    async def turn(self) -> AsyncIterator[None]:
        """Within `taking_turns`, wait for a turn, and keep it until the context ends or its time is over."""
        if not _TAKES_TURNS.get():
            yield
            return
        await self._free.acquire()
        with ExitStack() as held:
            held.callback(self._free.release)
            timer = asyncio.get_running_loop().call_later(TURN_S, held.close)
            held.callback(timer.cancel)
            yield
