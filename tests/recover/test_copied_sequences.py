"""A sequence that PostgreSQL has copied hands out no value twice after a recovery or a promotion."""

from __future__ import annotations

import struct
from itertools import product
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from tests.support.postgres.cluster import Cluster, cluster
from tests.support.sites.protect_process import site
from tests.support.sites.recovery import new_tablespace, read_file_log, recover_server, snapshot, three_stores
from tests.support.sites.warm_standby import cluster_of, flushed_lsn, running_standby, wait_for_replay
from threefold.features.standby import machine_fit
from threefold.postgres.server.copied_sequences import ROW_WITH_COUNT, replay_start
from threefold.recover.plan.targets import Latest
from threefold.recover.wal.restored_wal import RestoredWal

pytestmark = [pytest.mark.slow, pytest.mark.postgres15]
_TABLE = """TABLE "Ada's 100%" (
    id serial UNIQUE,
    falling int GENERATED ALWAYS AS IDENTITY (INCREMENT -5) UNIQUE,
    cycling int GENERATED ALWAYS AS IDENTITY (START 4 MAXVALUE 9 CYCLE) UNIQUE)"""
_INSERT = """INSERT INTO "Ada's 100%" DEFAULT VALUES RETURNING *"""
_EXACT = [(2, -6, 5)]
_ADVANCED = [(34, -166, 1)]


async def _create_shop(primary: Cluster) -> None:
    await primary.sql("CREATE DATABASE shop")
    await primary.sql(f"CREATE {_TABLE}; {_INSERT}", dbname="shop")


async def _copy_database(primary: Cluster) -> str:
    await new_tablespace(primary, "fast")
    await primary.sql('CREATE DATABASE "-a copy" TEMPLATE shop TABLESPACE fast')
    assert await primary.sql(_INSERT, dbname="-a copy") == _EXACT
    return "-a copy"


async def _set_logged(primary: Cluster) -> str:
    await primary.sql(f"""CREATE UNLOGGED {_TABLE}; {_INSERT}; ALTER TABLE "Ada's 100%" SET LOGGED""")
    assert await primary.sql(_INSERT) == _EXACT
    return "postgres"


async def _check(server: Cluster, database: str) -> None:
    assert await server.sql(_INSERT, dbname=database) == _ADVANCED
    assert await server.sql(_INSERT, dbname="shop") == _EXACT


@pytest.mark.parametrize("major", [18, 15])
@pytest.mark.parametrize("change", [_copy_database, _set_logged])
async def test_a_recovery_advances_only_the_copied_sequences(major: int, change) -> None:
    stores = three_stores()
    async with cluster(major, settings={"wal_keep_size": "128MB"}, all_databases=True) as primary:
        await _create_shop(primary)
        await primary.sql("CREATE SEQUENCE invoice; SELECT nextval('invoice')")
        await snapshot(primary, stores)
        database = await change(primary)
        async with recover_server(stores, await read_file_log(primary), Latest(), major=major) as (recovery, sql):
            await _check(Cluster(recovery.server, recovery.into), database)
            assert await sql("SELECT nextval('invoice')") == [(2,)]


@pytest.mark.parametrize(("major", "restartpoint"), [(15, False), (18, False), (18, True)])
async def test_a_promotion_advances_only_the_copied_sequences(major: int, restartpoint: bool, monkeypatch) -> None:
    monkeypatch.setattr(machine_fit.IndexRebuild, "run", Mock(side_effect=AssertionError("no index is in doubt")))
    async with site(major) as here, running_standby(here) as standby:
        await here.protect()
        await _create_shop(here.primary)
        await here.done("snapshot")
        await standby.prepare()
        await standby.runner.start(here.primary.dsn())
        await here.primary.sql("CREATE TABLE one_page AS SELECT 1")
        await wait_for_replay(standby, await flushed_lsn(here))
        assert not await machine_fit.sequences_need_repair(standby.runner)

        await here.primary.sql("CREATE DATABASE branch TEMPLATE shop")
        await here.primary.sql(_INSERT, dbname="branch")
        await here.primary.sql("CHECKPOINT")
        await wait_for_replay(standby, await flushed_lsn(here))
        if restartpoint:
            await cluster_of(standby).sql("CHECKPOINT")
        await standby.promotion.promote(settings={"synchronous_standby_names": ""})
        await _check(cluster_of(standby), "branch")


@pytest.mark.parametrize("major", [18, 15])
async def test_a_sequence_that_was_in_use_during_the_snapshot_needs_no_repair(major: int) -> None:
    async with site(major) as here, running_standby(here) as standby:
        await here.protect()
        await here.primary.sql("CREATE SEQUENCE invoice")
        ((file,),) = await here.primary.sql("SELECT pg_relation_filepath('invoice')")
        await here.done("snapshot")
        # Several records, because one that crosses a page of the WAL proves nothing.
        pages = []
        for _ in range(2):
            await here.primary.sql("SELECT nextval('invoice'); CHECKPOINT")
            pages.append((here.primary.server.data_dir / file).read_bytes())
        await standby.prepare()
        await standby.runner.start(here.primary.dsn())
        await wait_for_replay(standby, await flushed_lsn(here))
        doubts = []
        for page in pages:  # as if the snapshot had copied the file at that moment
            (standby.data_dir / file).write_bytes(page)
            doubts.append(await machine_fit.sequences_need_repair(standby.runner))
        assert not all(doubts)

        await here.primary.sql("ALTER SEQUENCE invoice START WITH 5; CHECKPOINT")
        await wait_for_replay(standby, await flushed_lsn(here))
        await cluster_of(standby).sql("CHECKPOINT")
        assert await machine_fit.sequences_need_repair(standby.runner)


@pytest.mark.parametrize(("server", "start"), [("primary", "1/A000028"), ("standby", "0/0")])
def test_all_pages_of_a_backup_from_a_standby_count_as_replayed(tmp_path, server: str, start: str) -> None:
    label = tmp_path / "backup_label"
    label.write_text(f"START WAL LOCATION: 1/A000028 (file 00000001000000010000000A)\nBACKUP FROM: {server}\n")
    assert str(replay_start(tmp_path)) == start


def test_a_copied_sequence_is_found_across_the_pages_and_segments_of_the_wal(tmp_path) -> None:
    size = 2**20
    plan = SimpleNamespace(start=0, snapshot=SimpleNamespace(start=0, segment_size=size))
    for count, split, (page, header) in product((0, 32), (5, 33), ((8192, 24), (size, 40))):
        row = struct.pack("<I12xHHHBxqq?", 2, 1, 3, 0x0B00, 24, 7, count, True)
        wal = (bytes(page - split) + row[:split] + b"h" * header + row[split:]).ljust(2 * size, b"\0")
        for number in (0, 1):
            (tmp_path / f"{1:08X}{number:016X}").write_bytes(wal[number * size :][:size])
        assert RestoredWal(tmp_path, plan, 2 * size).contains(ROW_WITH_COUNT) == bool(count)
