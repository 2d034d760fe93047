"""Limits how many database connections one customer uses at the same time.

A customer can send many slow queries, such as a text search over all products. More than a few at the same time have to
wait, so that connections remain for other users. Employees are not limited. Reads and writes have separate pools and
separate limits, so that a customer can read while commits wait.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Final
from uuid import UUID
from weakref import WeakValueDictionary

from threefold_crm.edge.errors import TooMany
from threefold_crm.model.actor import Actor

MAX_CONNECTIONS: Final = 3  # of ten connections
_TIMEOUT_SECONDS: Final = 5.0


class ConnectionLimit:
    def __init__(self) -> None:
        self._slots: WeakValueDictionary[tuple[UUID, bool], asyncio.Semaphore] = WeakValueDictionary()

    @asynccontextmanager
    async def slot(self, actor: Actor, *, writes: bool = False) -> AsyncIterator[None]:
        """Hold one of the customer's connection slots. Raises TooMany. Nested calls could deadlock."""
        if not actor.is_customer or actor.user is None:
            yield
            return
        slots = self._slots.setdefault((actor.user, writes), asyncio.Semaphore(MAX_CONNECTIONS))
        try:
            async with asyncio.timeout(_TIMEOUT_SECONDS):
                await slots.acquire()
        except TimeoutError:
            raise TooMany("too many concurrent requests", 1, hint="wait for the responses to earlier ones") from None
        try:
            yield
        finally:
            slots.release()
