"""Cancels a read on the source when a migration waits for its locks: the application's queries would queue behind."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Final

from threefold.features.managed_database.session import Session

_POLL_S: Final = 0.3  # less than deadlock_timeout, after which PostgreSQL could abort the migration


@asynccontextmanager
async def yielding(source: Session, reader: str) -> AsyncIterator[None]:
    """While the block runs, cancel a reader's query on the source as soon as another session waits for its locks.

    ``reader`` is a condition on pg_stat_activity that selects the reader. ``source`` is another session, which is idle
    during the block.
    """
    cancel = (
        f"SELECT pg_cancel_backend(pid) FROM pg_stat_activity WHERE {reader} AND usename = current_user "
        "AND pid IN (SELECT unnest(pg_blocking_pids(pid)) FROM pg_locks WHERE NOT granted)"
    )
    done = asyncio.Event()

    async def watch() -> None:
        """Every `_POLL_S` until the block ends, cancel the reader's query if it blocks another session."""
        while not done.is_set():
            try:
                await asyncio.wait_for(done.wait(), _POLL_S)
            except TimeoutError:
                await source.rows(cancel)

    task = asyncio.create_task(watch())
    try:
        yield
    finally:
        done.set()
        await task
