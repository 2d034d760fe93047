"""A connection keeps the plans of the data log's trigger. They must suit one row and thousands of rows."""

from __future__ import annotations

import psycopg

from tests.support.crm.api_world import api

ONE = "UPDATE crm.contacts SET phone = '1' WHERE id = %s"
MANY = "UPDATE crm.contacts SET phone = '2' WHERE role = 'many'"
READ = "SELECT seq_tup_read + idx_tup_fetch FROM pg_stat_xact_user_tables WHERE relid = 'crm.log'::regclass"
BLOCKS = "SELECT sum(pg_stat_get_xact_blocks_fetched(oid)) FROM pg_class"


async def test_the_first_statement_of_a_connection_does_not_slow_later_ones() -> None:
    async with api() as env, await psycopg.AsyncConnection.connect(env.pg.dsn()) as connection:
        await env.pg.sql(
            "INSERT INTO crm.contacts (id, full_name, role)"
            " SELECT gen_random_uuid(), 'p', 'many' FROM generate_series(1, 3000); ANALYZE crm.log"
        )
        one = (await env.pg.sql("SELECT id FROM crm.contacts LIMIT 1"))[0]

        async def blocks_read() -> int:
            (before,) = await (await connection.execute(BLOCKS)).fetchone()
            await connection.execute(MANY)
            return (await (await connection.execute(BLOCKS)).fetchone())[0] - before

        async def entries_read() -> int:
            return int((await (await connection.execute(READ)).fetchall())[0][0])

        fresh = await blocks_read()
        before = await entries_read()
        await connection.execute(ONE, one)
        assert await entries_read() - before < 10

        await connection.execute("DISCARD PLANS")
        await connection.execute(ONE, one)
        assert await blocks_read() < 5 * fresh
