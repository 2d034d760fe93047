"""The CRM's connections follow the database to another server: real primary, real standby, kill -9."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from unittest.mock import patch

import psycopg
import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.support.postgres.pair import Pair, pair
from tests.support.postgres.suspended import suspended
from tests.support.waiting import Polls, forever, until
from threefold.kernel.clock import SystemClock
from threefold.kernel.errors import Unavailable
from threefold_crm.model.permissions import SYSTEM
from threefold_crm.model.record_types import RECORD_TYPES
from threefold_crm.records import service as records
from threefold_crm.sql import server_monitor
from threefold_crm.sql.crm_database import Database
from threefold_crm.sql.migrate import migrate
from threefold_crm.sql.server_monitor import ServerStatus, choose_servers, split_conninfo

pytestmark = pytest.mark.slow


@asynccontextmanager
async def monitored_database(servers: Pair) -> AsyncIterator[Database]:
    async with Database(servers.dsn(), SystemClock(), size=4) as database:
        watching = asyncio.create_task(database.watch.run())
        await database.watch.check()
        yield database
        watching.cancel()
        await asyncio.gather(watching, return_exceptions=True)


async def create_tag(database: Database, name: str) -> None:
    async with database.write(SYSTEM) as tx:
        await records.create(tx, RECORD_TYPES["tags"], {"name": name})


async def create_tag_when_writable(database: Database, name: str) -> None:
    async for _ in Polls("write"):
        with contextlib.suppress(Unavailable):
            await create_tag(database, name)
            return


async def tag_names(database: Database) -> list[str]:
    async with database.read() as connection:
        rows = await (await connection.execute("SELECT name FROM crm.tags ORDER BY name")).fetchall()
    return [row["name"] for row in rows]


async def test_query_on_a_suspended_server_fails_and_reads_continue_at_the_standby(monkeypatch) -> None:
    monkeypatch.setattr(server_monitor, "_MAX_SILENCE_S", 2.0)
    async with pair() as servers:
        with psycopg.connect(servers.primary.dsn()) as connection:
            migrate(connection)
        async with monitored_database(servers) as database:
            await create_tag(database, "before")
            await servers.caught_up()
            async with database.read() as connection:
                with suspended(servers.primary):
                    began = time.monotonic()
                    with pytest.raises(psycopg.OperationalError):
                        await connection.execute("SELECT 1")
                    assert time.monotonic() - began > 1, "a short silence aborts nothing"
                    assert await tag_names(database) == ["before"]


async def test_reads_continue_at_the_standby_and_writes_after_its_promotion() -> None:
    async with pair() as servers:
        with psycopg.connect(servers.primary.dsn()) as connection:
            migrate(connection)
        async with monitored_database(servers) as database:
            await create_tag(database, "before")
            assert database.watch.age() == 0
            await servers.caught_up()
            began = time.monotonic()
            await database.watch.check()

            servers.primary.server.kill()
            assert await tag_names(database) == ["before"], "even before the monitor detects the failure"
            with pytest.raises(Unavailable):
                await create_tag(database, "nowhere")
            assert not database.watch.writable
            with pytest.raises(Unavailable), patch.object(database._writers, "getconn", side_effect=AssertionError):
                await create_tag(database, "nowhere")  # known to be down: the request waits for no connection
            await until(lambda: database.watch.age() > 1, "age of the standby's data")
            assert await tag_names(database) == ["before"]
            age = database.watch.age()
            assert age is not None
            assert age <= time.monotonic() - began + 1

            await servers.promote()
            await create_tag_when_writable(database, "after")
            assert await tag_names(database) == ["after", "before"]
            assert database.watch.age() == 0

            # The old primary starts again as a primary. The CRM neither writes to it nor reads from it.
            await servers.primary.server.start()
            for n in range(10):
                await database.watch.check()
                await create_tag(database, f"later {n}")
                assert f"later {n}" in await tag_names(database)
            assert (await servers.primary.sql("SELECT count(*) FROM crm.tags"))[0][0] == 1


async def test_writes_resume_without_the_reconnection_delay_of_the_old_pool() -> None:
    async with pair() as servers:
        with psycopg.connect(servers.primary.dsn()) as connection:
            migrate(connection)
        async with monitored_database(servers) as database:
            await create_tag(database, "before")
            servers.primary.server.kill()
            pool = database._writers
            with pytest.raises(Unavailable):
                await create_tag(database, "nowhere")
            await until(lambda: not database.watch.writable, "detection of the outage")
            await servers.primary.server.start()
            await until(lambda: pool.closed, "new pool")
            await create_tag_when_writable(database, "after")


def test_all_hosts_of_a_connection_string_are_monitored() -> None:
    found = split_conninfo("host=a,b port=1,2 user=u target_session_attrs=read-write")
    assert [address for address, _ in found] == ["a:1", "b:2"]
    assert all("target_session_attrs" not in conninfo for _, conninfo in found)
    assert [address for address, _ in split_conninfo("host=a,b port=7")] == ["a:7", "b:7"]
    assert [address for address, _ in split_conninfo("dbname=x")] == ["local:5432"]


SERVERS = st.lists(
    st.builds(
        ServerStatus, st.text(), st.just(""), st.booleans(), st.just(1), st.integers(1, 4), st.integers(0, 9), st.none()
    )
)


@given(SERVERS, st.integers(0, 4))
def test_no_writes_to_an_old_timeline(seen: list[ServerStatus], highest: int) -> None:
    found = choose_servers(seen, highest)
    if found.writer is not None:
        assert found.writer.timeline >= max([highest, *(each.timeline for each in seen if each.writable)])
        assert found.reader is found.writer
    else:
        assert not any(each.writable and each.timeline >= highest for each in seen)
        assert (found.reader is None) == (not seen)
    assert len(split_conninfo("host=db,db hostaddr=10.0.0.1,10.0.0.2")) == 2


async def test_a_server_that_hangs_does_not_delay_the_check_of_the_others(monkeypatch: pytest.MonkeyPatch) -> None:
    monitor = server_monitor.ServerMonitor("host=a,b", SystemClock())

    async def check(address: str, conninfo: str) -> object:
        if address == "a:5432":
            await forever()
        return server_monitor.ServerStatus(address, conninfo, True, 7, 2, 0, None), None

    monkeypatch.setattr(monitor, "_check", check)
    monitor._note_silence("a:5432", since=0)
    assert (await monitor.check()).writer.address == "b:5432"
    await monitor.close()
