"""Refuses a snapshot that would lack a tablespace.

An in-place tablespace is a folder in ``pg_tblspc``, not a link. PostgreSQL 15 lists only the links (xlog.c), and with
TABLESPACE_MAP it skips the rest of that folder (basebackup.c). Its backup manifest lacks those files too.
"""

from __future__ import annotations

from typing import Final

from threefold.kernel.errors import Refused, ThreefoldError
from threefold.kernel.output.progress import Progress
from threefold.postgres.sql import read_only_session

_INCLUDED_SINCE: Final = 16
_IN_PLACE: Final = """\
SELECT convert_to(spcname, getdatabaseencoding()) AS name FROM pg_tablespace
 WHERE pg_tablespace_location(oid) = 'pg_tblspc/' || oid ORDER BY spcname"""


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
