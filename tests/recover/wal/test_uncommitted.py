"""A recovery to a moment leaves out what PostgreSQL does before a commit that is later than the moment."""

from __future__ import annotations

import asyncio
import os
import re
import signal
from functools import partial

import psycopg
import pytest

from tests.support.invariant import check_invariant
from tests.support.postgres.cluster import BOTH, cluster
from tests.support.postgres.wal_log import KEEP_WAL, begin_log, flushed, wal_log
from tests.support.processes import until
from tests.support.sites.protect_process import site
from tests.support.sites.recovery import (
    fill_table,
    new_tablespace,
    read_file_log,
    recover_server,
    snapshot,
    three_stores,
)
from threefold.kernel.lsn import Lsn
from threefold.recover.plan.recovery_log import has_record_after
from threefold.recover.plan.targets import Latest, Position, Time
from threefold.storage.quorum.recovery_reader import read_extent

INSERT = "INSERT INTO customer (name, note) VALUES ('one', 'x')"
FLUSHED = "SELECT pg_current_wal_flush_lsn()::text"
LONG_RECORD = "SELECT pg_logical_emit_message(true, 'test', repeat('x', 30000)), pg_sleep(3600)"
CUSTOMERS, ORDERS = "SELECT count(*) FROM customer", "SELECT count(*) FROM orders"
SETTINGS = {"wal_keep_size": "128MB", "wal_compression": "pglz", "max_prepared_transactions": "2", "autovacuum": "off"}


async def _now(primary):
    return (await primary.sql("SELECT clock_timestamp()"))[0][0]


async def _shop(primary):
    await fill_table(primary, 10)
    await primary.sql("CREATE DATABASE shop CONNECTION LIMIT 7")
    await primary.sql("CREATE TABLE orders AS SELECT generate_series(1, 100) AS id", dbname="shop")


async def _waits_for_checkpoint(primary):
    return bool(await primary.sql("SELECT 1 FROM pg_stat_activity WHERE wait_event = 'CheckpointStart'"))


@pytest.mark.parametrize("major", BOTH)
async def test_a_database_survives_until_the_commit_of_its_drop(major: int) -> None:
    stores = three_stores()
    async with cluster(major, settings=SETTINGS, all_databases=True) as primary:
        await _shop(primary)
        await snapshot(primary, stores)
        before = await _now(primary)
        ((checkpointer,),) = await primary.sql("SELECT pid FROM pg_stat_activity WHERE backend_type = 'checkpointer'")
        os.kill(checkpointer, signal.SIGSTOP)
        try:
            drop = asyncio.create_task(primary.sql("DROP DATABASE shop"))
            await until(partial(_waits_for_checkpoint, primary), "the drop's checkpoint")
            await primary.sql(INSERT)
            during, interrupted = await _now(primary), await read_file_log(primary)
        finally:
            os.kill(checkpointer, signal.SIGCONT)
        await drop
        after = await _now(primary)
        await primary.sql(INSERT)
        log = await read_file_log(primary)
        recovered = partial(recover_server, stores, major=major)

        for moment, customers, said in ((before, 10, "the replay ends before"), (during, 11, "it is left out")):
            async with recovered(log, Time(moment)) as (done, sql):
                assert (await sql(ORDERS, "shop"), await sql(CUSTOMERS)) == ([(100,)], [(customers,)])
                assert await sql("SELECT datconnlimit FROM pg_database WHERE datname = 'shop'") == [(7,)]
                assert [note for note in done.notes if "DROP DATABASE shop" in note and said in note]
        async with recovered(log, Time(after)) as (done, sql):
            assert await sql("SELECT 1 FROM pg_database WHERE datname = 'shop'") == []
            assert not [note for note in done.notes if "DROP" in note]
        async with recovered(interrupted, Latest()) as (done, sql):
            assert await sql(CUSTOMERS) == [(11,)]
            (way,) = re.findall(r"DROP DATABASE shop had begun.*cannot be used.*--to (\S+)", "\n".join(done.notes))
        async with recovered(interrupted, Position(Lsn.parse(way))) as (_, sql):
            assert await sql(ORDERS, "shop") == [(100,)]


async def test_the_record_after_a_position_is_found_without_reading_the_rest_of_the_log() -> None:
    async with cluster(18, settings=KEEP_WAL) as primary:
        start = await begin_log(primary)
        await primary.sql("SELECT pg_switch_wal()")
        in_the_zeros = await flushed(primary) - 2**20
        await primary.sql("CREATE TABLE t AS SELECT generate_series(1, 200000)")
        long_record = "pg_logical_emit_message(false, 'test', repeat('x', 300000), true)"
        # In one statement, so that no record of the server comes between them.
        ((position, _),) = await primary.sql(f"SELECT pg_current_wal_insert_lsn()::text, {long_record}")
        before_long_record = Lsn.parse(position)
        log = await wal_log(primary, start)
        assert await has_record_after(log, before_long_record)
        assert not await has_record_after(log, log.extent.end)
        log.extent.end = Lsn(before_long_record + 200_000)
        assert not await has_record_after(log, before_long_record)
        log.pruned = range(in_the_zeros + 2 * 2**20, log.extent.end)
        assert await has_record_after(log, Lsn(in_the_zeros))


@pytest.mark.slow
async def test_a_server_that_skipped_a_drop_does_not_continue_the_log() -> None:
    """The leader compares only the last WAL before the fork, so more than that follows the drop's first record."""
    async with site(settings={"autovacuum": "off", "wal_writer_delay": "10ms"}) as here:
        primary, protect = here.primary, await here.protect()
        await primary.sql("CREATE DATABASE shop STRATEGY file_copy")
        await here.done("snapshot")
        # The background writer would complete the log's last record, by writing another one.
        for (pid,) in await primary.sql(
            "SELECT pid FROM pg_stat_activity WHERE backend_type IN ('checkpointer', 'background writer')"
        ):
            os.kill(pid, signal.SIGSTOP)
        drop = asyncio.create_task(primary.sql("DROP DATABASE shop"))
        await primary.until_waiting("CheckpointStart")
        await fill_table(primary, 2000)
        ((before_last_commit,),) = await primary.sql(FLUSHED)
        await primary.sql(INSERT)
        ((last_commit,),) = await primary.sql(FLUSHED)
        # The WAL writer flushes whole pages, so the log ends within this record.
        unfinished = asyncio.create_task(primary.sql(LONG_RECORD))
        await until(lambda: primary.sql("SELECT WHERE pg_current_wal_flush_lsn() > %s", [last_commit]), "flushed page")
        await here.caught_up()
        here.destroy_primary()
        for statement in (drop, unfinished):
            with pytest.raises(psycopg.OperationalError):
                await statement

        for target, skips in ((last_commit, False), (before_last_commit, True)):
            protect.kill()
            await here.recover("--to", target)
            skipped = await here.primary.sql("SELECT datconnlimit FROM pg_database WHERE datname = 'shop'") == [(-1,)]
            protect = await here.protect("--take-over")
            async with here.parts() as parts:
                continues = (await read_extent(parts.stores, parts.keyring, parts.clock)).part == 0
            check_invariant(not (skipped and continues), "a server that skipped a record continues the log")
            assert (skipped, continues) == (skips, not skips)
            here.destroy_primary()


@pytest.mark.slow
async def test_a_move_a_dropped_tablespace_and_a_prepared_transaction_after_the_moment_leave_no_trace() -> None:
    stores = three_stores()
    async with cluster(18, settings=SETTINGS, all_databases=True) as primary:
        await _shop(primary)
        await new_tablespace(primary, "fast")
        await primary.sql("DROP TABLE in_fast")
        await snapshot(primary, stores)
        before_move = await _now(primary)
        await primary.sql("ALTER DATABASE shop SET TABLESPACE fast")
        await primary.sql("ALTER DATABASE shop SET TABLESPACE pg_default")
        before_drop = await _now(primary)
        await primary.sql("DROP TABLESPACE fast")
        before_create = await _now(primary)
        oid = await new_tablespace(primary, "later")
        before_prepare = await _now(primary)
        await primary.sql(f"BEGIN; {INSERT}; PREPARE TRANSACTION 'later'")
        await primary.sql("COMMIT PREPARED 'later'")
        log = await read_file_log(primary)
        for moment in (before_move, before_drop):
            async with recover_server(stores, log, Time(moment)) as (_, sql):
                await sql("ALTER DATABASE shop SET TABLESPACE fast")  # fails on a missing folder, or an unused copy
                assert await sql(ORDERS, "shop") == [(100,)]
        async with recover_server(stores, log, Time(before_prepare)) as (_, sql):
            assert await sql("SELECT gid FROM pg_prepared_xacts") == []
        mapping = {oid: primary.folder / "mapped"}
        async with recover_server(stores, log, Time(before_create), tablespaces=mapping) as (done, _):
            assert not list((done.into / "pg_tblspc").iterdir())
