"""Asks the primary whether it has written WAL. Unlike a request to a store, that costs no money."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Final

from threefold.features.undo.session import LiveDatabase
from threefold.kernel.errors import ThreefoldError
from threefold.kernel.lsn import Lsn
from threefold.postgres.sql import read_only_session

_TIMEOUT_S: Final = 2.0
_QUERY: Final = "SELECT (pg_current_wal_flush_lsn() - '0/0')::int8 AS flushed"


class PrimaryEnd:
    """Compares the end of the primary's WAL with the end of the log. ``live`` finds the primary."""

    def __init__(self, live: Callable[[], Awaitable[LiveDatabase]]) -> None:
        self._live = live
        self._epoch = 0
        self._dsn = ""  # the primary of that epoch. Finding it takes requests to the stores.
        self._not_at: tuple[int, Lsn] | None = None

    async def is_at(self, epoch: int, end: Lsn) -> bool:
        """Ask the primary whether its WAL ends at ``end``, where the log does, so that there is nothing new to read.

        The answer is also False if that is unknown. After a False, the primary is asked again only for another
        position.
        """
        if (epoch, end) == self._not_at:
            return False
        if await self._flushed(epoch) == end:
            return True
        self._not_at = epoch, end
        return False

    async def _flushed(self, epoch: int) -> int | None:
        """Return the position up to which the primary has flushed its WAL, or None if it does not answer.

        After an error or in a new epoch, the primary is looked up again.
        """
        dsn, self._dsn = self._dsn if epoch == self._epoch else "", ""
        with suppress(ThreefoldError, TimeoutError):
            if not dsn:
                async with asyncio.timeout(_TIMEOUT_S):
                    dsn = (await self._live()).conninfo
            async with read_only_session(dsn, application_name="threefold records", timeout_s=_TIMEOUT_S) as link:
                (row,) = await link.rows(_QUERY)
            self._epoch, self._dsn = epoch, dsn
            return int(row["flushed"])
        return None
