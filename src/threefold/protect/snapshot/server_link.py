"""The server that a snapshot reads: the primary, or a standby."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from datetime import datetime
from typing import Final, Protocol

from threefold.kernel.errors import ThreefoldError, Unavailable
from threefold.postgres.replication.base_backup import BackupEvent
from threefold.postgres.replication.connection import Identity

_STANDBY_HINT: Final = "`threefold status` shows the standby; to do without it: `threefold snapshot --from primary`"


class ServerLink(Protocol):
    """What a snapshot needs from the connection to a server (replication/connection.py)."""

    async def identify(self) -> Identity:
        """Ask the server for its system identifier and its current timeline."""

    async def show(self, parameter: str) -> str:
        """Return the value of one of the server's settings."""

    async def now(self) -> datetime:
        """Return the current time by the clock that stamps commits: the primary's."""

    def base_backup(
        self, *, label: str, fast: bool = True, previous: bytes | None = None
    ) -> AsyncIterator[BackupEvent]:
        """Start a base backup, and yield its events. With the backup manifest ``previous``, it is incremental."""


class StandbyUnavailable(Unavailable, kind="Unavailable"):
    """The standby that a snapshot reads does not answer.

    This is an ordinary event: the agent restarts a standby for new settings and for tablespaces.
    """


@contextmanager
def standby_errors() -> Iterator[None]:
    """Reword the errors of requests to a standby within the context, so that they name the standby.

    The errors of a connection call every server the primary. Unavailable becomes StandbyUnavailable.
    """
    try:
        yield
    except Unavailable as error:
        hint = error.hint if "max_wal_senders" in error.hint else _STANDBY_HINT
        raise StandbyUnavailable(_of_standby(error.message), hint=_of_standby(hint)) from None
    except ThreefoldError as error:
        error.message = _of_standby(error.message)
        if "ROLE" not in error.hint:  # a standby gets its roles from the primary
            error.hint = _of_standby(error.hint)
        raise


def _of_standby(text: str) -> str:
    """Reword a message or a hint about "the primary" so that it speaks of the standby."""
    return text.replace("the primary", "the standby", 1)


@dataclass(frozen=True, slots=True)
class ViaStandby:
    """Reads the files from a standby to spare the primary. Only the time is the primary's: its clock stamps commits.

    The primary is asked for the time after the backup's end, so it had committed everything that the standby replayed.
    """

    standby: ServerLink
    primary: ServerLink

    async def identify(self) -> Identity:
        """Ask the standby for its system identifier and its current timeline."""
        with standby_errors():
            return await self.standby.identify()

    async def show(self, parameter: str) -> str:
        """Return the value of one of the standby's settings."""
        with standby_errors():
            return await self.standby.show(parameter)

    async def now(self) -> datetime:
        """Return the current time by the primary's clock, which stamps the commits."""
        return await self.primary.now()

    async def base_backup(
        self, *, label: str, fast: bool = True, previous: bytes | None = None
    ) -> AsyncIterator[BackupEvent]:
        """Take the base backup from the standby, and yield its events."""
        with standby_errors():
            async for event in self.standby.base_backup(label=label, fast=fast, previous=previous):
                yield event
