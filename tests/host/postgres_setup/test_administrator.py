"""Changes of an existing primary with a superuser's login, on a real PostgreSQL."""

import asyncio
import os

import psycopg
import pytest

from tests.support.postgres.cluster import BOTH, PASSWORD, SUPERUSER, cluster
from tests.support.waiting import until
from threefold.host.postgres_setup.administrator import Administrator
from threefold.host.postgres_setup.existing_primary import ExistingPrimary
from threefold.host.postgres_setup.primary_steps import free_bytes
from threefold.kernel.clock import SystemClock
from threefold.kernel.errors import BadInput, Refused, Unavailable
from threefold.postgres.server import wal_room
from threefold.postgres.server.slot_limits import slot_limit
from threefold.postgres.server.wal_room import read_free_bytes
from threefold.postgres.sql import read_only_session


def _administrator(login: str = SUPERUSER, password: str | None = PASSWORD) -> tuple[Administrator, list[str]]:
    notes: list[str] = []
    administrator = Administrator(login, SystemClock(), notes.append)
    administrator.password = password
    return administrator, notes


@pytest.mark.parametrize("major", BOTH)
async def test_the_role_is_created_and_admitted_while_commits_wait(major: int) -> None:
    async with cluster(major) as server:
        rules = server.server.data_dir / "pg_hba.conf"
        rules.write_text(before := f"host all {SUPERUSER} 127.0.0.1/32 scram-sha-256\nhost all all all reject")
        mode = rules.stat().st_mode
        await server.sql("REVOKE CONNECT ON DATABASE postgres FROM PUBLIC")
        await server.set(synchronous_standby_names="FIRST 2 (threefold, threefold_files)")
        primary = ExistingPrimary(server.dsn(user="Our, role", password="it's secret"))
        administrator, notes = _administrator()

        await administrator.prepare_role(primary)
        lines = (await primary.access()).lines
        assert lines == tuple(f'host {each} "Our, role" 127.0.0.1/32 scram-sha-256' for each in ("all", "replication"))
        await administrator.admit(primary, lines)

        async def is_complete() -> bool:
            return (await primary.access()).complete

        await until(is_complete, "login")
        assert (rules.read_text(), rules.stat().st_mode) == ("\n".join([*lines, before]), mode)
        assert "secret" not in "".join(notes)

        notes.clear()
        other = ExistingPrimary(server.dsn(user="Our, role", password="another"))
        await administrator.prepare_role(other)
        assert (notes, (await other.access()).sufficient, await is_complete()) == ([], False, True)

        with pytest.raises(Refused, match="does not confirm"):
            await administrator.make_commits_wait(primary, ["threefold"], [], sync=True)
        await server.sql(
            """SET synchronous_commit = local; ALTER ROLE "Our, role" SET synchronous_commit = REMOTE_APPLY"""
        )
        with pytest.raises(Refused, match="remote_apply"):
            await administrator.make_commits_wait(primary, [], [], sync=True)
        with pytest.raises(Refused, match="not a superuser"):
            await _administrator("Our, role", "it's secret")[0].release(primary)
        with pytest.raises(Unavailable, match="cannot log in"):
            await _administrator(password="wrong")[0].release(primary)
        assert await asyncio.to_thread(_administrator(password=None)[0].lacks_password, primary)

        commit = await server.begin_unconfirmed("CREATE TABLE t ()")
        assert await administrator.release(primary) == ("FIRST 2 (threefold, threefold_files)", "")
        await commit


@pytest.mark.parametrize("major", BOTH)
async def test_the_slots_are_limited_once_and_leaving_drops_only_what_is_ours(major: int) -> None:
    async with cluster(major) as server:
        rules = server.server.data_dir / "pg_hba.conf"
        rules.write_text(before := f"host all {SUPERUSER},ours 127.0.0.2/32 reject\n{rules.read_text()}")
        primary, (administrator, notes) = ExistingPrimary(server.dsn(user="ours")), _administrator()
        await administrator.prepare_role(primary)
        await administrator.admit(primary, [f"host {each} ours 127.0.0.1/32 trust" for each in ("all", "replication")])
        await server.sql("SELECT pg_create_physical_replication_slot('slot', true)")

        await administrator.limit_slots(primary)

        async def is_limited() -> bool:
            return await server.sql("SHOW max_slot_wal_keep_size") != [("-1",)]

        await until(is_limited, "a limit")
        notes.clear()
        await administrator.limit_slots(primary)
        assert "ALTER SYSTEM" not in "".join(notes)

        await server.sql("CREATE TABLE owned (); ALTER TABLE owned OWNER TO ours")
        with pytest.raises(Refused, match="owns objects"):
            await administrator.drop_role(primary)
        await server.sql("DROP TABLE owned")
        for existed in (True, False):
            assert await administrator.drop_slot(primary, "slot") is existed
            assert await administrator.drop_role(primary) is existed
        assert rules.read_text() == before


async def test_the_room_of_a_distant_primary_shrinks_as_its_tables_grow(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(wal_room, "_free_on_this_machine", lambda _: None)
    async with cluster(18) as server:
        primary, (administrator, _) = ExistingPrimary(server.dsn(user="ours")), _administrator()
        await administrator.prepare_role(primary)

        async def free() -> int | None:
            async with read_only_session(primary.dsn) as sql:
                return await read_free_bytes(sql)

        assert await free() is None
        await administrator.limit_slots(primary)
        before = await free()
        await server.sql("CREATE TABLE grown AS SELECT repeat('x', 1000) FROM generate_series(1, 10000)")
        assert before - await free() > 10**7
        await server.sql(f"ALTER ROLE ours SET {wal_room.CAPACITY} = 1")  # as after the disk was enlarged
        assert await free() is None


_LEVELS = """SELECT setrole::regrole::text, datname, setconfig FROM pg_db_role_setting
LEFT JOIN pg_database d ON d.oid = setdatabase ORDER BY 1, 2"""


@pytest.mark.parametrize("major", BOTH)
async def test_every_early_level_is_reset_also_in_open_sessions_and_restored(major: int) -> None:
    async with cluster(major, all_databases=True) as server:
        await server.sql("CREATE DATABASE shop")
        await server.sql(f"""CREATE ROLE "a'pp" LOGIN PASSWORD '{PASSWORD}'; CREATE ROLE gone; CREATE ROLE careful""")
        await server.set(synchronous_commit="local")
        primary, (administrator, _) = ExistingPrimary(server.dsn(user="ours")), _administrator()
        await administrator.prepare_role(primary)
        scopes = ("ROLE ALL", "DATABASE shop", 'ROLE "a\'pp"', 'ROLE "a\'pp" IN DATABASE shop', "ROLE careful")
        for scope, value in zip(scopes, ("off", "LOCAL", "0", "false", "on"), strict=True):
            await server.sql(f"ALTER {scope} SET synchronous_commit = '{value}'")
        before = await server.sql(_LEVELS)
        await server.sql("ALTER ROLE gone SET synchronous_commit = off")

        dsn = server.dsn(user="a'pp", dbname="shop")
        with psycopg.connect(dsn, autocommit=True) as idle, psycopg.connect(dsn) as busy:
            busy.execute("CREATE TEMPORARY TABLE work ()")
            await administrator.reset_levels(primary)
            await administrator.make_commits_wait(primary, [], [], sync=True)
            await administrator.release(primary)  # nothing confirms here
            ending = asyncio.create_task(administrator.end_former_sessions(primary, print))

            async def has_one_session() -> bool:
                return len(await server.sql("SELECT FROM pg_stat_activity WHERE usename = %s", ("a'pp",))) == 1

            await until(has_one_session, "the end of the idle session")
            with pytest.raises(psycopg.OperationalError):
                idle.execute("SELECT")
            assert not ending.done()
            busy.commit()
            await ending
            busy.close()
        with psycopg.connect(dsn) as later:
            await administrator.end_former_sessions(primary, print)
            assert later.execute("SHOW synchronous_commit").fetchone() == ("on",)

        await server.sql("DROP ROLE gone")
        await administrator.restore_levels(primary)
        assert await server.sql(_LEVELS) == before
        assert "synchronous_commit = 'local'" in (server.server.data_dir / "postgresql.auto.conf").read_text()


def test_the_limit_of_the_slots_is_half_of_the_free_space_beyond_what_they_keep() -> None:
    free = free_bytes(["Filesystem 1024-blocks Used Available Capacity Mounted on", "my disk 9 1 4194304 20% /a b"])
    assert slot_limit(free, kept=2**30) == "3072MB"
    assert slot_limit(100 * 2**30) == "50GB"


async def test_a_former_primary_says_nothing_about_commits() -> None:
    async with cluster(18) as server:
        await server.server.stop()
        (server.server.data_dir / "standby.signal").touch()
        await server.server.start()
        primary = ExistingPrimary(server.dsn())
        with pytest.raises(Unavailable, match="is a standby"):
            await _administrator()[0].release(primary)
        with pytest.raises(Unavailable, match="is a standby"):
            await primary.commits()


@pytest.mark.skipif(os.geteuid() != 0, reason="only root runs PostgreSQL as another user")
async def test_root_needs_no_password_on_the_primarys_host() -> None:
    async with cluster(18) as server:
        user = server.server.account.name
        await server.sql(f"CREATE ROLE {user} LOGIN SUPERUSER")
        (server.server.data_dir / "pg_hba.conf").write_text("local all all peer\nhost all all all scram-sha-256\n")
        await server.set(work_mem="5MB")
        primary = ExistingPrimary(f"{server.dsn(user='threefold')} host={server.folder / 'socket'}")
        await _administrator(user, None)[0].prepare_role(primary)
        assert os.geteuid() == 0
        assert (await primary.access()).lines[0] == "local all threefold scram-sha-256"
        assert await _administrator(user, None)[0].release(ExistingPrimary(server.dsn(user="threefold"))) == ("", "")


@pytest.mark.parametrize("login", ["user=postgres password=x", "postgresql://postgres:x@db"])
def test_a_password_in_the_arguments_is_refused(login: str) -> None:
    with pytest.raises(BadInput, match="contains a password"):
        _administrator(login)
