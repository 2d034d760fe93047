"""A snapshot of a real cluster is recovered completely, without references to the old folders, and verified."""

from __future__ import annotations

import json
import os
import shutil
from pathlib import Path

import psycopg
import pytest
from psycopg.conninfo import make_conninfo

from tests.support.postgres.cluster import BOTH, cluster, folder
from tests.support.sites.recovery import (
    COUNT,
    RecordedProgress,
    fill_table,
    read_file_log,
    recover_server,
    snapshot,
    three_stores,
)
from threefold.features.drill.copy_integrity import run_amcheck
from threefold.kernel.errors import Damaged
from threefold.recover.plan.targets import Latest

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("major", BOTH)
async def test_all_contents_of_a_cluster_are_recovered(major: int) -> None:
    stores = three_stores()
    async with cluster(major, wal_segment_size=64 * 2**20, all_databases=True) as primary:
        for space in ("one", "two"):
            place = primary.folder / space
            place.mkdir()
            os.chown(place, primary.server.account.uid, primary.server.account.gid)
            await primary.sql(f"CREATE TABLESPACE {space} LOCATION '{place}'")
        await fill_table(primary)
        await primary.sql("CREATE TABLE in_one TABLESPACE one AS SELECT * FROM customer")
        await primary.sql("CREATE DATABASE other TABLESPACE two")
        await primary.sql("CREATE TABLE t AS SELECT 42 AS x", dbname="other")
        for name, value in (("archive_mode", "on"), ("archive_command", "true"), ("synchronous_standby_names", "x")):
            await primary.sql(
                f"ALTER SYSTEM SET {name} = '{value}'"
            )  # not reloaded, because commits would wait for this standby
        await primary.sql("CREATE UNLOGGED TABLE cache AS SELECT * FROM customer")
        ((oid,),) = await primary.sql("SELECT lo_from_bytea(0, decode(repeat('ab', 300000), 'hex'))")
        info = await snapshot(primary, stores)
        await primary.sql("INSERT INTO customer (name, note) VALUES ('after', 'the snapshot')")
        await primary.sql("CREATE TABLE later TABLESPACE two AS SELECT 7 AS x")
        expected = await primary.sql(COUNT)
        log = await read_file_log(primary, segment_size=64 * 2**20)
        mapped = folder("tf-space-")
        oids = {space.oid: space.location for space in info.summary.tablespaces}
        assert sorted(Path(place).name for place in oids.values()) == ["one", "two"]
        two = next(oid for oid, place in oids.items() if place.endswith("two"))
        primary.server.kill()
        shutil.move(primary.folder / "one", primary.folder / "gone")  # the old paths no longer exist
        async with recover_server(stores, log, Latest(), major=major, tablespaces={two: mapped / "here"}) as (
            done,
            sql,
        ):
            assert await sql(COUNT) == expected
            assert await sql("SELECT count(*) FROM in_one") == [(2000,)]
            assert await sql("SELECT x FROM t", "other") == [(42,)]
            assert await sql("SELECT x FROM later") == [(7,)]
            assert await sql("SELECT count(*) FROM cache") == [(0,)]  # its init fork is in the snapshot and resets it
            assert await sql(f"SELECT length(lo_get({oid}))") == [(300000,)]
            assert await sql("SELECT pg_is_in_recovery()") == [(False,)]
            assert await sql("SHOW archive_mode") == [("off",)]
            assert await sql("SHOW synchronous_standby_names") == [("",)]
            places = {
                place
                for (place,) in await sql(
                    "SELECT pg_tablespace_location(oid) FROM pg_tablespace WHERE spcname IN ('one', 'two')"
                )
            }
            assert places == {
                str(mapped / "here"),
                str(
                    next(p for p in [done.into.with_name("data-tablespaces")]) / str(next(o for o in oids if o != two))
                ),
            }
            assert done.promoted
            assert done.promoted.timeline == 2
            assert "restore_command" not in (done.into / "postgresql.auto.conf").read_text()
            assert json.loads((done.into / "threefold-recovery.json").read_text())["finished"]
            await sql("INSERT INTO customer (name, note) VALUES ('after', 'the recovery')")
        shutil.rmtree(mapped)


async def test_tablespace_path_that_is_not_utf_8() -> None:
    stores = three_stores()
    async with cluster(18, all_databases=True) as primary:
        place = os.fsencode(primary.folder) + b"/caf\xe9"
        os.mkdir(place)  # noqa: PTH102 - bytes
        os.chown(place, primary.server.account.uid, primary.server.account.gid)
        await primary.sql("CREATE DATABASE plain TEMPLATE template0 ENCODING SQL_ASCII LOCALE_PROVIDER libc LOCALE 'C'")
        async with await psycopg.AsyncConnection.connect(primary.dsn(dbname="plain"), autocommit=True) as connection:
            await connection.execute("SET client_encoding = SQL_ASCII")
            await connection.execute(b"CREATE TABLESPACE cafe LOCATION '" + place + b"'")
        await primary.sql("CREATE TABLE t TABLESPACE cafe AS SELECT 42 AS x")
        info = await snapshot(primary, stores)
        assert [os.fsencode(space.location) for space in info.summary.tablespaces] == [place]
        async with recover_server(stores, await read_file_log(primary), Latest()) as (_, sql):
            assert await sql("SELECT x FROM t") == [(42,)]


async def test_recovered_settings_do_not_refer_to_the_old_data_folder() -> None:
    """`pg_ctl -D` follows data_directory before it reads any other setting."""
    stores = three_stores()
    async with cluster(18) as primary:
        old = primary.server.data_dir
        with (old / "postgresql.conf").open("a") as conf:
            conf.write(f"data_directory = '{old}'\nhba_file = '{old}/pg_hba.conf'\ninclude '{old}/extra.conf'\n")
        await snapshot(primary, stores)
        notes = RecordedProgress()
        async with recover_server(stores, await read_file_log(primary), Latest(), progress=notes) as (done, sql):
            for name, expected in (("data_directory", done.into), ("hba_file", done.into / "pg_hba.conf")):
                assert primary.run("postgres", "-D", done.into, "-C", name).stdout.strip() == str(expected)
                assert await sql(f"SHOW {name}") == [(str(expected),)]
            assert sum(f"{old}" in note and "the line is now a comment" in note for note in notes.output) == 3


async def test_amcheck_finds_damage_in_a_recovered_database() -> None:
    stores = three_stores()
    async with cluster(18) as primary:
        await fill_table(primary, 3000)
        await snapshot(primary, stores)
        log = await read_file_log(primary)
        async with recover_server(stores, log, Latest()) as (done, sql):
            assert done.server
            dsn = make_conninfo(primary.dsn(), port=str(done.server.port))
            assert "extension amcheck" in await run_amcheck(dsn, done.server.binaries, install=False)
            assert await run_amcheck(dsn, done.server.binaries, install=True) == "passed"
            with pytest.raises(Damaged, match="pg_amcheck did not finish"):
                await run_amcheck(f"{dsn} user=stranger", done.server.binaries, install=False)
            ((index,),) = await sql("SELECT pg_relation_filepath('customer_pkey')")
            await done.server.stop()
            with (done.into / index).open("r+b") as file:
                file.seek(8192 * 3 + 4000)
                file.write(b"rot" * 20)
            await done.server.start()
            with pytest.raises(Damaged, match="pg_amcheck found damage"):
                await run_amcheck(dsn, done.server.binaries, install=False)
