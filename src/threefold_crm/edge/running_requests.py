"""Ends running read requests when their session is no longer valid.

A session is checked when a request arrives, but an event stream is one request that lasts for hours. Without a further
check it would send new data to a user whose session was revoked. So one query every half second checks the sessions of
all running read requests, and whether the user's role or contact has changed. After a revocation in this process the
check runs immediately. While the database does not answer, no request is ended: no new data comes from it either.

Requests that change something are not ended: they are short, and their response must report the result.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections import Counter
from typing import Any, Final

import psycopg

from threefold.kernel.clock import Clock
from threefold.kernel.errors import ThreefoldError
from threefold_crm.edge.authentication import STILL_VALID, UserSession
from threefold_crm.edge.edge_errors import TooMany
from threefold_crm.sql.crm_database import Database

_CHECK_INTERVAL_SECONDS: Final = 0.5
MAX_PER_USER: Final = 100  # per user; an open page has one event stream


class RunningRequest:
    """One running read request and its task. ``cut``: it was ended. ``out``: because its session is no longer valid."""

    def __init__(self, session: UserSession, task: asyncio.Task[Any]) -> None:
        self.session = session
        self.cut = False
        self.out = False
        self._task = task

    def end(self, *, out: bool) -> None:
        self.cut, self.out = True, out
        self._task.cancel()


class RunningRequests:
    def __init__(self, database: Database, clock: Clock) -> None:
        self._database = database
        self._clock = clock
        self._running: set[RunningRequest] = set()
        self._per_user: Counter[object] = Counter()  # by user
        self._not_empty = asyncio.Event()

    def __len__(self) -> int:
        return len(self._running)

    def add(self, session: UserSession, task: asyncio.Task[Any]) -> RunningRequest:
        """Register a running request. Raises TooMany: each one uses a connection and memory."""
        if self._per_user[session.actor.user] >= MAX_PER_USER:
            raise TooMany("too many concurrent requests", 1, hint="wait for the responses to earlier ones")
        stream = RunningRequest(session, task)
        self._running.add(stream)
        self._per_user[session.actor.user] += 1
        self._not_empty.set()
        return stream

    def remove(self, stream: RunningRequest) -> None:
        self._running.remove(stream)
        self._per_user[stream.session.actor.user] -= 1
        if not self._per_user[stream.session.actor.user]:
            del self._per_user[stream.session.actor.user]
        if not self._running:
            self._not_empty.clear()

    async def run(self) -> None:
        while True:
            await self._not_empty.wait()
            await self._clock.sleep(_CHECK_INTERVAL_SECONDS)
            await self.check()

    async def check(self) -> None:
        """End the requests with an invalid session. If the database does not answer, the next round does it."""
        with contextlib.suppress(psycopg.Error, ThreefoldError, OSError):
            await self._check()

    async def _check(self) -> None:
        sessions = {stream.session.id for stream in self._running}
        if not sessions:
            return
        async with self._database.read() as connection:
            cursor = await connection.execute(STILL_VALID, (list(sessions),))
            valid = {row["id"]: (row["role"], row["contact_id"]) for row in await cursor.fetchall()}
        for stream in [stream for stream in self._running if stream.session.id in sessions and not stream.cut]:
            actor = stream.session.actor
            found = valid.get(stream.session.id)
            if found != (actor.role, actor.contact):
                stream.end(out=found is None)
