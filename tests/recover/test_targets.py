"""Recovery reaches the requested point exactly, with wrong clocks and across promotions."""

from __future__ import annotations

import shutil
from dataclasses import replace
from datetime import datetime, timedelta

import pytest

from tests.support.postgres.cluster import cluster, folder
from tests.support.sites.recovery import fill_table, read_file_log, recover_server, snapshot, three_stores
from tests.support.waiting import outlast
from threefold.kernel.clock import SystemClock
from threefold.kernel.errors import BadInput, NotFound
from threefold.kernel.lsn import Lsn
from threefold.postgres.wal.timeline import history_name, parse_history
from threefold.recover.plan.targets import Immediate, Latest, Position, RestorePoint, Time


async def test_each_target_is_reached_exactly() -> None:
    stores = three_stores()
    async with cluster(18, settings={"track_commit_timestamp": "on"}) as primary:
        await fill_table(primary, 10)
        info = await snapshot(primary, stores)
        await primary.sql("SELECT pg_create_restore_point('before')")
        await primary.sql("INSERT INTO customer (name, note) VALUES ('one', 'x')")
        ((position,),) = await primary.sql("SELECT pg_current_wal_insert_lsn()::text")
        ((at,),) = await primary.sql("SELECT clock_timestamp()")
        await outlast(0.01)
        await primary.sql("INSERT INTO customer (name, note) VALUES ('two', 'y')")
        ((last,),) = await primary.sql("SELECT timestamp + '1 microsecond' FROM pg_last_committed_xact()")
        log = await read_file_log(primary)
        primary.server.kill()
        for target, rows in (
            (Immediate(), 10),
            (RestorePoint("before"), 10),
            (Position(Lsn.parse(position)), 11),
            (Position(Lsn(Lsn.parse(position) + 5)), 11),  # in the middle of a record
            (Time(at), 11),
            (Position(log.end), 12),
            (Time(last), 12),  # after the last commit, within the same second
            (Latest(), 12),
        ):
            async with recover_server(stores, log, target) as (done, sql):
                assert await sql("SELECT count(*) FROM customer") == [(rows,)], target
                assert done.promoted
                assert done.promoted.at <= done.wal_end
        with pytest.raises(BadInput, match="after the last recovery point"):
            async with recover_server(stores, log, Position(Lsn(log.end + 8))):
                pass
        with pytest.raises(BadInput, match="before the first recovery point"):
            async with recover_server(stores, log, Position(info.summary.start)):
                pass
        with pytest.raises(BadInput, match="before the first recovery point"):
            async with recover_server(stores, log, Time(info.summary.started - timedelta(hours=1))):
                pass
        with pytest.raises(BadInput, match=f"its last save was at {last:%Y-%m-%d}"):
            async with recover_server(stores, log, Time(last + timedelta(hours=1))):
                pass
        with pytest.raises(NotFound, match="the log begins at"):
            async with recover_server(stores, replace(log, start=Lsn(info.summary.start + 1)), Latest()):
                pass


class SlowClock(SystemClock):
    """A clock of the DRaaS server that is an hour slow."""

    def now(self) -> datetime:
        return super().now() - timedelta(hours=1)


async def test_slow_clock_does_not_select_a_snapshot_with_later_commits() -> None:
    stores = three_stores()
    async with cluster(18, settings={"wal_keep_size": "64MB"}) as primary:
        await fill_table(primary, 10)
        first = await snapshot(primary, stores, clock=SlowClock())
        ((at,),) = await primary.sql("SELECT clock_timestamp()")
        await primary.sql("INSERT INTO customer (name, note) VALUES ('mistake', 'x')")
        await snapshot(primary, stores, clock=SlowClock())
        await primary.sql("INSERT INTO customer (name, note) VALUES ('later', 'y')")
        async with recover_server(stores, await read_file_log(primary), Time(at)) as (done, sql):
            assert await sql("SELECT count(*) FROM customer") == [(10,)]
            assert done.snapshot == first.summary.id


async def test_restore_point_is_found_first_and_a_name_that_occurs_twice_is_reported() -> None:
    stores, count = three_stores(), "SELECT count(*) FROM customer"
    async with cluster(18, settings={"wal_keep_size": "64MB"}) as primary:
        await fill_table(primary, 10)
        first = await snapshot(primary, stores)
        ((older,),) = await primary.sql("SELECT pg_create_restore_point('release')::text")
        await primary.sql("INSERT INTO customer (name, note) VALUES ('one', 'x')")
        second = await snapshot(primary, stores)
        ((newer,),) = await primary.sql("SELECT pg_create_restore_point('release')::text")
        await primary.sql("SELECT pg_create_restore_point('once')")
        await primary.sql("INSERT INTO customer (name, note) VALUES ('two', 'x')")
        log = await read_file_log(primary)
        async with recover_server(stores, log, RestorePoint("once")) as (done, sql):
            assert (await sql(count), done.snapshot) == ([(11,)], second.summary.id)
        with pytest.raises(BadInput, match="2 restore points with the same name") as raised:
            async with recover_server(stores, log, RestorePoint("release")):
                pass
        ways = [line.split(": ")[1] for line in raised.value.hint.splitlines()[1:]]
        assert ways == [
            f"threefold recover --to {newer} --snapshot {second.summary.id}",
            f"threefold recover --to {older} --snapshot {first.summary.id}",
        ]
        async with recover_server(stores, log, RestorePoint("release"), snapshot=first.summary.id) as (done, sql):
            assert await sql(count) == [(10,)]
            assert [note for note in done.notes if "first restore point 'release'" in note]
        with pytest.raises(BadInput, match="'Once' not found"):
            async with recover_server(stores, log, RestorePoint("Once")):
                pass


async def test_an_early_target_needs_little_of_the_later_log() -> None:
    stores, insert = three_stores(), "INSERT INTO customer (name, note) VALUES ('one', 'x')"
    async with cluster(18, settings={"wal_keep_size": "256MB"}) as primary:
        await fill_table(primary, 10)
        first = (await snapshot(primary, stores)).summary
        await primary.sql(insert)
        ((position, at),) = await primary.sql("SELECT pg_create_restore_point('early')::text, clock_timestamp()")
        for _ in range(3):
            await primary.sql(insert)
            await primary.sql("SELECT pg_switch_wal()")
        await snapshot(primary, stores)
        log, lsn = await read_file_log(primary), Lsn.parse(position)
        read = log.read

        async def limited(start, end, *, may_stop=False):
            assert may_stop or end <= lsn
            async for piece in read(start, end):
                assert piece[1] < lsn + 16 * 2**20
                yield piece

        log.read = limited
        for target in (Time(at), Position(lsn), RestorePoint("early")):
            async with recover_server(stores, log, target, snapshot=first.id) as (_, sql):
                assert await sql("SELECT count(*) FROM customer") == [(11,)]


@pytest.mark.slow
async def test_recovery_follows_the_log_across_a_promotion() -> None:
    stores = three_stores()
    async with cluster(18) as primary:
        await fill_table(primary, 10)
        await snapshot(primary, stores)
        ((at,),) = await primary.sql("SELECT clock_timestamp()")
        await primary.sql("SELECT pg_create_restore_point('before')")
        await primary.sql("INSERT INTO customer (name, note) VALUES ('one', 'x')")
        first = await read_file_log(primary)
        primary.server.kill()
        home = folder("tf-second-")
        try:
            async with recover_server(stores, first, Latest(), into=home / "data") as (done, sql):
                await sql("INSERT INTO customer (name, note) VALUES ('two', 'y')")
                ((end,),) = await sql("SELECT pg_current_wal_flush_lsn()::text")
                folders = (done.into / "pg_wal", *first.folders)
                second = replace(first, folders=folders, timeline=2, end=Lsn.parse(end))
            # The log as the stores have it: timeline 1 up to the fork, then timeline 2.
            for target, rows, timeline in (
                (Time(at), 10, 3),
                (RestorePoint("before"), 10, 3),
                (Latest(), 12, 3),
                (Immediate(), 10, 3),
            ):
                async with recover_server(stores, second, target) as (done, sql):
                    assert await sql("SELECT count(*) FROM customer") == [(rows,)]
                    assert done.promoted
                    assert done.promoted.timeline == timeline  # timeline 2 must not be used again
                    own = (done.into / "pg_wal" / history_name(timeline)).read_bytes()
                    assert parse_history(timeline, own).switches[-1].timeline == (2 if target == Latest() else 1)
        finally:
            shutil.rmtree(home)
