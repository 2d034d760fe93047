"""The fast search for commits in real WAL finds the same records as a complete read."""

from __future__ import annotations

from tests.support.postgres.cluster import cluster
from threefold.kernel.lsn import Lsn
from threefold.postgres.wal.layout import PAGE_BYTES, first_boundary, records, segment_name
from threefold.postgres.wal.timed_records import TimedKind, may_have_timed, timed_records

SIZE = 2**20
COMMITS = """\
DO $$ BEGIN
  FOR i IN 1..4000 LOOP
    INSERT INTO t VALUES (i, repeat('x', i % 97));
    IF i % 7 = 0 THEN ROLLBACK; ELSE COMMIT; END IF;
  END LOOP;
END $$"""
LOAD = "INSERT INTO t SELECT 256, repeat(E'\\t', 90) FROM generate_series(1, 30000)"


async def test_search_finds_all_commits_aborts_and_restore_points() -> None:
    async with cluster(
        18, wal_segment_size=SIZE, settings={"wal_keep_size": "64MB", "synchronous_commit": "off"}
    ) as primary:
        await primary.sql("CREATE TABLE t (a int, b text)")
        ((begin,),) = await primary.sql("SELECT pg_current_wal_insert_lsn()::text")
        await primary.sql(COMMITS)
        await primary.sql("SELECT pg_create_restore_point('here')")
        ((loaded,),) = await primary.sql("SELECT pg_current_wal_insert_lsn()::text")
        await primary.sql(LOAD)
        ((end,),) = await primary.sql("SELECT pg_current_wal_flush_lsn()::text")
        start, first, stop = (Lsn(Lsn.parse(text) // SIZE * SIZE) for text in (begin, loaded, end))
        wal = primary.server.data_dir / "pg_wal"
        data = b"".join((wal / segment_name(1, at // SIZE, SIZE)).read_bytes() for at in range(start, stop, SIZE))

    boundary = first_boundary(data, start=start)
    assert boundary is not None
    each = list(records(data, start=start, at=boundary, segment_size=SIZE))
    expected = [one.start for one in each if one.resource_manager == 1 and one.info & 0x70 in {0x00, 0x20}]
    found = list(timed_records(data, start=start, segment_size=SIZE))
    assert len(expected) > 3900
    assert [one.start for one in found if one.kind in {TimedKind.COMMIT, TimedKind.ABORT}] == expected
    assert [one.name for one in found if one.kind is TimedKind.RESTORE_POINT] == [b"here"]
    # Some record headers are split across two pages.
    assert any(PAGE_BYTES - at % PAGE_BYTES < 24 for at in expected)
    load = data[first + SIZE - start : first + 2 * SIZE - start]
    assert not may_have_timed(load, start=Lsn(first + SIZE), segment_size=SIZE)
