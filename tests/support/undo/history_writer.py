"""An application that writes on its own connection while the undo runs.

Each of its transactions is REPEATABLE READ and reads all rows before and after its statement. So the difference between
the end of one and the start of the next is exactly what the undo has committed, and the tables need no audit trigger.
"""

from __future__ import annotations

import asyncio
from random import Random

import psycopg
from psycopg import errors

from tests.support.invariant import check_invariant
from tests.support.undo.history_schemas import Schema, State
from tests.support.undo.history_statements import Statements
from tests.support.waiting import delay, next_poll

_CONFLICTS = (errors.LockNotAvailable, errors.SerializationFailure, errors.DeadlockDetected, errors.QueryCanceled)
_MAX_TRANSACTIONS = 10


class ConcurrentWriter:
    """``states``: the rows at the start, and after each own transaction that began before the undo's commit.

    ``result``: the rows just after that commit. ``conflicts``: the number of times that one side met the other's lock.
    """

    def __init__(self, client: psycopg.Connection, schema: Schema, statements: Statements, random: Random) -> None:
        self.states = [schema.read(client)]
        self.result: State | None = None
        self.log: list[str] = []
        self.conflicts = 0
        self._client = client
        self._schema = schema
        self._statements = statements
        self._random = random
        self._open = False
        self._remaining = _MAX_TRANSACTIONS
        self._rate = random.choice([0.01, 0.04, 0.1])

    async def interleave(self, backend: int, statement: str, run):
        """Runs a statement of the undo. By seed, a transaction comes first, and may stay open until the undo waits."""
        writes = "RETURNING" in statement or " FOR " in statement
        if self._random.random() < self._rate * (8 if writes else 1):
            self._commit()
            self.log.append(f"-- before the undo's {' '.join(statement.split()):.70}")
            self._begin(lock_timeout_ms=1)
            if self._random.random() < 0.5:
                self._commit()
        if not self._open:
            return await run()
        task = asyncio.ensure_future(run())
        while self._open and not (await asyncio.wait([task], timeout=0.002))[0]:
            if self._client.execute(f"SELECT pg_backend_pid() = ANY (pg_blocking_pids({backend}))").fetchone()[0]:
                self.conflicts += 1
                self._commit()
        return await task

    async def race(self, undo: asyncio.Future) -> None:
        """Writes from the moment when the undo of another process has begun its transaction."""
        writing = "SELECT FROM pg_stat_activity WHERE application_name = 'threefold records' AND backend_xid <> 0"
        self._begin(lock_timeout_ms=20)
        while not (undo.done() or self._client.execute(f"{writing}; SELECT pg_stat_clear_snapshot()").rowcount):
            await next_poll(0.01)
        while not undo.done():
            await delay(self._random.random() / 100)
            self._commit()
            self._begin(lock_timeout_ms=20)

    def finish(self) -> None:
        self._commit()
        final = self._schema.read(self._client)
        check_invariant(self.result in (None, final), "the undo wrote in more than one transaction")
        self.result = final

    def _begin(self, lock_timeout_ms: int) -> None:
        if self.result or not self._remaining:
            return
        self._remaining -= 1
        self._client.execute("BEGIN ISOLATION LEVEL REPEATABLE READ")
        self._open = True
        state = self._schema.read(self._client)
        if state != self.states[-1]:
            self.result = state
            return
        statement = self._statements.change(state, max_rows=1)
        try:
            self._client.execute(f"SET LOCAL lock_timeout = {lock_timeout_ms}; {statement}")
            self.states.append(self._schema.read(self._client))
            self.log.append(statement)
        except (psycopg.IntegrityError, *_CONFLICTS) as error:
            self.conflicts += isinstance(error, _CONFLICTS)
            self._client.rollback()
            self._open = False

    def _commit(self) -> None:
        self._client.commit()
        self._open = False
