"""The rate of commits counts those that write, and needs no privilege."""

from __future__ import annotations

from dataclasses import replace

import psycopg
import pytest

from tests.support.postgres.cluster import PASSWORD, cluster
from threefold.health.requirements.activity import ASSUMED, DAY_S, activity_between, database_bytes, read_counters


async def _repeat(dsn: str, statement: str, times: int) -> None:
    async with await psycopg.AsyncConnection.connect(dsn, autocommit=True) as connection:
        for _ in range(times):
            await connection.execute(statement)
        await connection.execute("SELECT pg_stat_force_next_flush()")


@pytest.mark.parametrize("major", [pytest.param(15, marks=pytest.mark.slow), 18])
async def test_neither_reads_nor_rows_count_as_commits(major: int) -> None:
    async with cluster(major, settings={"autovacuum": "off"}) as primary:
        await primary.sql(f"CREATE ROLE plain LOGIN PASSWORD '{PASSWORD}'; CREATE TABLE t (n int)")
        await primary.sql(f"SELECT pg_stat_reset_shared({'NULL' if major > 15 else repr('wal')})")
        dsn = primary.dsn(user="plain")
        first = await read_counters(dsn)
        await _repeat(primary.dsn(), "TABLE t", 1000)
        assert activity_between(first, await read_counters(dsn)) == ASSUMED
        await _repeat(primary.dsn(), "INSERT INTO t SELECT generate_series(1, 20)", 100)
        last = await read_counters(dsn)
        assert await database_bytes(dsn) > 1e6
    sample = activity_between(first, last)
    assert (sample.basis, round(sample.commits_s * sample.period_s)) == ("sample", 100)
    assert sample.wal_bytes_s > 0
    assert 0 < last.average.commits_s * last.average.period_s < 250
    old = replace(last, average=replace(last.average, period_s=DAY_S))
    assert activity_between(first, old) == old.average
