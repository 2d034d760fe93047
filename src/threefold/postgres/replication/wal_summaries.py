"""Reads from a server's WAL summaries which relations were truncated, and to which length.

The files of an incremental backup do not show a truncation. If VACUUM truncates a table and the table grows again, new
blocks that are still empty are in no WAL record and are not sent. Taking them from the earlier backup, as
pg_combinebackup 18.6 does, brings deleted rows back.
"""

from __future__ import annotations

from typing import Final

from threefold.kernel.errors import Unavailable
from threefold.kernel.lsn import Lsn
from threefold.postgres.replication.incremental_files import FULL_HINT, Relation
from threefold.postgres.sql import read_only_session

_TIMEOUT_S: Final = 60.0
_SUMMARIES: Final = """\
SELECT start_lsn::text, end_lsn::text FROM pg_available_wal_summaries() WHERE tli = %s AND end_lsn > %s::pg_lsn"""
# The length 0 marks a relation that is new or was emptied. The server sends all of its files whole.
_TRUNCATIONS: Final = """\
SELECT reltablespace, reldatabase, relfilenode, relblocknumber FROM pg_wal_summary_contents(%s, %s::pg_lsn, %s::pg_lsn)
 WHERE is_limit_block AND relforknumber = 0 AND relblocknumber > 0"""


class Truncations:
    """The truncations of main forks on ``timeline``, from ``since`` on."""

    def __init__(self, dsn: str, timeline: int, since: Lsn) -> None:
        """Prepare to read truncations from the WAL summaries of the server at ``dsn``, without connecting yet."""
        self._dsn = dsn
        self._timeline = timeline
        self._since = since
        self._summaries: dict[tuple[Lsn, Lsn], dict[Relation, int]] = {}

    async def read(self) -> None:
        """Fetch the truncations from those of the server's WAL summaries that were not read yet.

        Raises ThreefoldError if a query fails.
        """
        async with read_only_session(self._dsn, application_name="threefold snapshot", timeout_s=_TIMEOUT_S) as sql:
            for summary in await sql.rows(_SUMMARIES, self._timeline, str(self._since)):
                start, end = map(Lsn.parse, summary.values())
                if (start, end) not in self._summaries:
                    rows = await sql.rows(_TRUNCATIONS, self._timeline, str(start), str(end))
                    self._summaries[start, end] = {Relation(*ids): length for *ids, length in map(dict.values, rows)}

    def until(self, lsn: Lsn) -> dict[Relation, int]:
        """Return the shortest length, in blocks, to which each relation was truncated between ``since`` and ``lsn``.

        A summary that extends past ``lsn`` counts as a whole. Raises Unavailable if the summaries that were read have a
        gap before ``lsn``.
        """
        shortest: dict[Relation, int] = {}
        reached = self._since
        for (start, end), lengths in sorted(self._summaries.items()):
            if start <= reached and start < lsn:
                reached = max(reached, end)
                shortest |= {each: min(length, shortest.get(each, length)) for each, length in lengths.items()}
        if reached < lsn:
            raise Unavailable(f"the server has no WAL summary from {reached} on", hint=FULL_HINT)
        return shortest
