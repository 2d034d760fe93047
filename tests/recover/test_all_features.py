"""Recovers tablespaces, large objects, unlogged tables and 64 MB WAL segments together, with the real command."""

from __future__ import annotations

import os

import pytest

from tests.support.postgres.cluster import BOTH
from tests.support.sites.protect_process import site
from threefold.kernel.lsn import Lsn

MB = 2**20


@pytest.mark.slow
@pytest.mark.parametrize("major", BOTH)
async def test_all_features_of_a_cluster_are_recovered_together(major: int) -> None:
    async with site(major, wal_segment_size=64 * MB, settings={"max_wal_size": "1GB"}) as env:
        await env.protect()
        sql = env.primary.sql
        for space in ("one", "two"):
            place = env.primary.folder / space
            place.mkdir()
            os.chown(place, env.primary.server.account.uid, env.primary.server.account.gid)
            await sql(f"CREATE TABLESPACE {space} LOCATION '{place}'")
        await sql("CREATE TABLE in_one (i int PRIMARY KEY, t text) TABLESPACE one")
        await sql("INSERT INTO in_one SELECT i, md5(i::text) FROM generate_series(1, 3000) i")
        await sql("CREATE UNLOGGED TABLE cache TABLESPACE two AS SELECT * FROM in_one")
        ((before,),) = await sql("SELECT lo_from_bytea(0, decode(repeat('ab', 300000), 'hex'))")
        await env.done("snapshot")
        # The same features again, only in the log, with more WAL than one segment.
        ((start,),) = await sql("SELECT pg_current_wal_lsn()::text")
        await sql("CREATE TABLE in_two TABLESPACE two AS SELECT * FROM in_one")
        await sql("CREATE UNLOGGED TABLE later_cache TABLESPACE one AS SELECT * FROM in_one")
        ((after,),) = await sql("SELECT lo_from_bytea(0, decode(repeat('cd', 200000), 'hex'))")
        for _ in range(4):
            await sql(
                "SELECT pg_logical_emit_message(true, 'load', string_agg(gen_random_uuid()::text, ''))"
                " FROM generate_series(1, 600000)"
            )
        await sql("UPDATE in_one SET t = 'changed' WHERE i = 7")
        ((end,),) = await sql("SELECT pg_current_wal_lsn()::text")
        assert Lsn.parse(end) - Lsn.parse(start) > 64 * MB
        for process in env.processes:
            process.kill()
        old = env.primary.folder
        env.destroy_primary()
        for space in ("one", "two"):
            (old / space).rename(old / f"{space}-gone")
        env.stores["S3"].kill()
        result = await env.recover()
        assert "are lost: public.cache in database postgres, public.later_cache in" in str(result)
        sql = env.primary.sql
        assert await sql("SELECT count(*), count(*) FILTER (WHERE t = 'changed') FROM in_one") == [(3000, 1)]
        assert await sql("SELECT count(*) FROM in_two") == [(3000,)]
        assert await sql("SELECT count(*) FROM cache") == [(0,)]  # unlogged tables are empty after a recovery
        assert await sql("SELECT count(*) FROM later_cache") == [(0,)]
        await sql("INSERT INTO cache SELECT * FROM in_one LIMIT 3")
        assert await sql(f"SELECT length(lo_get({before})), length(lo_get({after}))") == [(300000, 200000)]
        assert await sql("SHOW wal_segment_size") == [("64MB",)]
        places = await sql("SELECT pg_tablespace_location(oid) FROM pg_tablespace WHERE spcname IN ('one', 'two')")
        assert all(str(env.primary.folder) in place for (place,) in places), places  # next to the data folder
