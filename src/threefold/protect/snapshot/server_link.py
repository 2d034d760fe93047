"""The server that a snapshot reads: the primary, or a standby.

A server whose backup would lack a tablespace is refused. An in-place tablespace is a folder in ``pg_tblspc``, not a
link. PostgreSQL 15 lists only the links (xlog.c), and with TABLESPACE_MAP it skips the rest of that folder
(basebackup.c). Its backup manifest lacks those files too.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from datetime import datetime
from typing import Final, Protocol

from threefold.kernel.errors import Refused, ThreefoldError, Unavailable
from threefold.kernel.output.progress import Progress
from threefold.postgres.login_refusal import refusal_of
from threefold.postgres.replication.base_backup import BackupEvent
from threefold.postgres.replication.connection import SystemIdentity
from threefold.postgres.server_errors import MissingRight
from threefold.postgres.sql import read_only_session

_STANDBY_HINT: Final = "`threefold status` shows the standby; to do without it: `threefold snapshot --from primary`"

_INCLUDED_SINCE: Final = 16
_IN_PLACE: Final = """\
SELECT convert_to(spcname, getdatabaseencoding()) AS name FROM pg_tablespace
 WHERE pg_tablespace_location(oid) = 'pg_tblspc/' || oid ORDER BY spcname"""


class ServerLink(Protocol):
    """What a snapshot needs from the connection to a server (replication/connection.py)."""

    async def identify(self) -> SystemIdentity:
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
        refusal = refusal_of(error)
        hint = error.hint if refusal and refusal.is_full else _STANDBY_HINT
        raise StandbyUnavailable(_of_standby(error.message), hint=_of_standby(hint)) from None
    except ThreefoldError as error:
        error.message = _of_standby(error.message)
        refusal = refusal_of(error)
        is_about_role = not refusal.is_by_access_rule if refusal else isinstance(error, MissingRight)
        if not is_about_role:  # a standby gets its roles from the primary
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

    async def identify(self) -> SystemIdentity:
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


async def refuse_omitted_tablespaces(dsn: str, major: int, progress: Progress) -> None:
    """Raise Refused if the server has an in-place tablespace that its version leaves out of a base backup.

    A server that accepts no SQL session still gets its snapshot, with a note.
    """
    if major >= _INCLUDED_SINCE or not dsn:
        return
    try:
        async with read_only_session(dsn, application_name="threefold snapshot") as link:
            names = [row["name"].decode(errors="replace") for row in await link.rows(_IN_PLACE)]
    except ThreefoldError as error:
        progress.note(f"cannot check for in-place tablespaces, which this snapshot would lack: {error.message}")
        return
    if names:
        raise Refused(
            f"PostgreSQL {major} omits in-place tablespaces from a snapshot: {', '.join(names)}",
            hint="move their contents with ALTER ... SET TABLESPACE, drop them, and take the snapshot again",
        )
