"""Finds out within seconds whether a commit succeeds, by committing a transaction that leaves no row.

A sign-in has to be saved. In an outage its commit would wait for 30 s, and take effect later: a correct password would
count as a wrong one, and an invitation would be spent on a device that has given up. So the probe commits first.

The monitors only name the cause. They cannot decide: they notice an outage late, and its end too.

A process runs one probe at a time, on a connection outside the pools. The probe lasts as long as the outage, so only
the first caller waits for it, and it ends as soon as the database confirms commits again.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from math import inf
from typing import Final

import psycopg

from threefold.kernel.clock import Clock
from threefold.kernel.network.deadline import shut_down
from threefold.kernel.process.tasks import cancel_and_wait
from threefold_crm.model.serving_site import Outage
from threefold_crm.sql.crm_database import Database

# PostgreSQL waits for the synchronous standby only if the transaction has written WAL.
_PROBE: Final = b"""
    BEGIN;
    INSERT INTO edge.proofs (id, forget_at) VALUES (gen_random_uuid(), '-infinity');
    DELETE FROM edge.proofs WHERE forget_at = '-infinity';
    COMMIT"""
_POLL_INTERVAL_S: Final = 0.1
_UNKNOWN_AFTER_S: Final = 6.0  # the server monitor needs up to 5 s to notice a frozen server


class CommitProbe:
    """Tests whether the database accepts a commit, with one probe at a time.

    ``cause`` returns the outage that the monitors see.
    """

    def __init__(self, database: Database, clock: Clock, cause: Callable[[], Outage | None]) -> None:
        self._database = database
        self._clock = clock
        self._cause = cause
        self._task: asyncio.Task[None] | None = None
        self._connection: psycopg.AsyncConnection | None = None
        self._began = -inf
        self._server_changed = False
        database.watch.turned.append(lambda _: self._abort())

    async def outage(self, *, patience_s: float, reuse_s: float = 0.0) -> Outage | None:
        """Return the outage if the probe has waited for ``patience_s``, or None as soon as it has ended.

        ``reuse_s``: no new probe begins within this time after the beginning of the last one.
        """
        if self._task is None or (self._task.done() and self._clock.monotonic() - self._began >= reuse_s):
            self._began, self._task = self._clock.monotonic(), asyncio.create_task(self._probe())
        task, began = self._task, self._began
        while True:
            await asyncio.wait({task}, timeout=_POLL_INTERVAL_S)
            if task.done():
                return None
            waited = self._clock.monotonic() - began
            if waited >= patience_s and (cause := self._cause()):
                return cause
            if waited >= _UNKNOWN_AFTER_S:
                return Outage.UNKNOWN

    async def close(self) -> None:
        if self._task is not None:
            self._abort()
            await cancel_and_wait(self._task)

    async def _probe(self) -> None:
        """Commit once. An error of a working primary, such as too many connections, is no outage and also ends it."""
        watch = self._database.watch
        while True:
            if watch.writable:
                self._server_changed = False
                try:
                    return await self._commit()
                except psycopg.errors.ConnectionTimeout:
                    continue
                except (psycopg.Error, OSError):
                    found = await watch.check()
                if found.writer is not None and not self._server_changed:
                    return None
            await self._clock.sleep(_POLL_INTERVAL_S)

    async def _commit(self) -> None:
        self._connection = await psycopg.AsyncConnection.connect(self._database.conninfo, autocommit=True)
        try:
            await self._connection.execute(_PROBE)
        finally:
            await self._connection.close()

    def _abort(self) -> None:
        """End the probe's statement, which a former or frozen primary would never answer."""
        self._server_changed = True
        if self._connection is not None and not self._connection.closed:
            shut_down(self._connection.pgconn.socket)
