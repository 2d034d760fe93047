"""The pg_wal of a test cluster as a log, for tests of readers that need no stores."""

from __future__ import annotations

from types import SimpleNamespace

import psycopg

from tests.support.postgres.cluster import Cluster
from threefold.kernel.errors import NotFound
from threefold.kernel.lsn import Lsn
from threefold.postgres.wal.layout import parse_size, segment_name

KEEP_WAL = {"wal_keep_size": "2GB", "autovacuum": "off", "max_prepared_transactions": "2"}


class WalLog:
    """Implements `OpenLog`. ``pruned``: the LSNs that the stores no longer have."""

    def __init__(self, primary: Cluster, start: int, end: int, segment_size: int) -> None:
        self.folder = primary.server.data_dir / "pg_wal"
        self.extent = SimpleNamespace(
            start=Lsn(start), end=Lsn(end), segment_size=segment_size, part=0, timeline=1, earlier=(), notes=()
        )
        self.pruned = range(0)

    async def read(self, start, end):
        assert self.extent.start <= start <= end <= self.extent.end
        size = self.extent.segment_size
        while start < end:
            if int(start) in self.pruned:
                raise NotFound("no store has the segment")
            with (self.folder / segment_name(1, start // size, size)).open("rb") as file:
                file.seek(start % size)
                data = file.read(min(2**20, end - start))
            yield 1, Lsn(start), data
            start += len(data)


async def flushed(primary: Cluster) -> Lsn:
    return Lsn.parse((await primary.sql("SELECT pg_current_wal_flush_lsn()::text"))[0][0])


async def begin_log(primary: Cluster) -> Lsn:
    """The start of a page before a new checkpoint, like the start of a log with a snapshot."""
    position = await flushed(primary)
    await primary.sql("CHECKPOINT")
    return Lsn(position - position % 8192)


async def wal_log(primary: Cluster, start: int) -> WalLog:
    size = parse_size((await primary.sql("SHOW wal_segment_size"))[0][0])
    return WalLog(primary, start, await flushed(primary), size)


async def commit(primary: Cluster, statements: str, dbname: str = "postgres") -> int:
    """Runs the statements in one transaction. Returns its id."""
    async with await psycopg.AsyncConnection.connect(primary.dsn(dbname=dbname)) as connection:
        await connection.execute(statements)
        return int((await (await connection.execute("SELECT pg_current_xact_id()::text")).fetchone())[0])
