"""Searches in a log of many segments."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta

import psycopg
import pytest

from tests.support.postgres.cluster import BOTH, cluster
from tests.support.postgres.wal_log import KEEP_WAL, begin_log, commit, flushed, wal_log
from threefold.features.undo.log import scanner as log_scan
from threefold.features.undo.log.change_list import list_changes
from threefold.features.undo.log.scanner import LogScanner, full_xid
from threefold.features.undo.undo_session import LiveDatabase
from threefold.kernel.errors import Refused
from threefold.kernel.output.progress import NoProgress
from threefold.postgres.wal.heap_events import TransactionEnd

SEGMENT = 2**20


@pytest.fixture(autouse=True)
def small_windows(monkeypatch) -> None:
    monkeypatch.setattr(log_scan, "WINDOW_BYTES", SEGMENT)
    monkeypatch.setattr(log_scan, "_COMMIT_DISORDER_US", 0)


def _fill(primary, segments: int) -> None:
    """Two of three segments have a commit."""
    with psycopg.connect(primary.dsn(), autocommit=True) as connection:
        for number in range(segments):
            if number % 3 < 2:
                connection.execute("INSERT INTO t VALUES (0)")
            if number % 3:
                connection.execute("CHECKPOINT")
            connection.execute("SELECT pg_switch_wal()")


async def _commits(log) -> list[TransactionEnd]:
    batches = LogScanner(log, NoProgress()).events(log.extent.start)
    return [each async for batch in batches for each in batch if isinstance(each, TransactionEnd) and each.committed]


async def test_searches_are_exact_and_read_few_segments() -> None:
    async with cluster(18, wal_segment_size=SEGMENT, settings=KEEP_WAL) as primary:
        await commit(primary, "CREATE TABLE t (id int); SELECT pg_switch_wal()")
        start = await begin_log(primary)
        _fill(primary, 45)
        log = await wal_log(primary, start)
        commits = (await _commits(log))[1:]
        for each in commits:
            by_time, by_xid = LogScanner(log, NoProgress()), LogScanner(log, NoProgress())
            assert await by_time.position_at(each.at - timedelta(microseconds=1)) == each.start
            found = await by_xid.transaction(each.xid)
            assert (found.commit, len(list(found.rows))) == (each, 1)
            assert max(by_time.bytes_read, by_xid.bytes_read) <= 20 * SEGMENT
        assert await by_time.position_at(commits[-1].at) == log.extent.end
        log.extent.end = commits[-1].end - 10
        assert await LogScanner(log, NoProgress()).position_at(commits[-1].at) == commits[-1].start

        log = await wal_log(primary, start)  # an old snapshot keeps the first segments
        log.pruned = range(commits[4].start // SEGMENT * SEGMENT, commits[20].start // SEGMENT * SEGMENT)
        assert (await LogScanner(log, NoProgress()).transaction(commits[22].xid)).commit == commits[22]
        with pytest.raises(Refused, match="does not reach back"):
            await LogScanner(log, NoProgress()).transaction(commits[10].xid)
        for since in (commits[0].at, commits[10].at):
            live = LiveDatabase(primary.dsn())
            listed = await list_changes(log, live, NoProgress(), since=since, until=None, table=None, limit=1)
            assert listed.total == len(commits) - 20
            assert "the log begins at" in listed.notes[0]


@pytest.mark.parametrize("major", BOTH)
async def test_long_transaction_is_read_from_its_first_record(major) -> None:
    async with cluster(major, wal_segment_size=SEGMENT, settings=KEEP_WAL) as primary:
        start = await begin_log(primary)
        await commit(primary, "CREATE TABLE t (id int); CREATE TABLE emptied ()")
        _fill(primary, 3)
        began = await flushed(primary)
        with psycopg.connect(primary.dsn()) as long:
            long.execute("SAVEPOINT a; INSERT INTO t VALUES (1); TRUNCATE emptied; RELEASE a")
            _fill(primary, 3)
            middle, since = await begin_log(primary), datetime.now(UTC)
            _fill(primary, 3)
            long.execute("SAVEPOINT b; DELETE FROM t; ROLLBACK TO b; RELEASE b; INSERT INTO t VALUES (2)")
            xid = long.execute("SELECT txid_current()").fetchone()[0]
            long.commit()
            aborted = long.execute("DELETE FROM t RETURNING txid_current()").fetchone()[0]
            long.rollback()
        _fill(primary, 2)
        log = await wal_log(primary, start)
        scanner = LogScanner(log, NoProgress())
        found = await scanner.transaction(xid)
        rows = [(f"(0,{each.new})",) for each in found.rows if each.file >= 16384]
        assert rows == await primary.sql("SELECT ctid::text FROM t WHERE id > 0")
        assert (len(found.locks), len(found.created), len(found.commit.dropped)) == (1, 1, 1)
        assert start + SEGMENT < await scanner.open_since(middle) <= began
        for other in (aborted, found.commit.subtransactions[0], xid + 1000):
            assert await scanner.transaction(other) is None
        with pytest.raises(Refused):
            await LogScanner(await wal_log(primary, middle), NoProgress()).transaction(xid)
        live = LiveDatabase(primary.dsn())
        listed = await list_changes(log, live, NoProgress(), since=since, until=None, table=None, limit=1)
        assert [(each.transaction, each.rows) for each in listed.transactions] == [(xid, 2)]


@pytest.mark.parametrize("xid", [700, 2**32 - 5, 2**32 + 5, 7 * 2**32 + 2**31])
def test_full_xid_across_epochs(xid) -> None:
    assert {full_xid(xid % 2**32, xid + distance) for distance in (-10, 0, 10, 2**30)} == {xid}
