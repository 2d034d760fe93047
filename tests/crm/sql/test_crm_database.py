"""Commits that PostgreSQL does not confirm are reported as not saved, and the connection pool recovers by itself."""

from __future__ import annotations

import asyncio
import contextlib

import psycopg
import pytest

from tests.support.crm.database import Crm, crm
from tests.support.waiting import HANG_S, Polls, forever, outlast, until
from threefold.kernel.clock import SystemClock
from threefold.kernel.errors import Unavailable
from threefold_crm.model.crm_errors import Conflict, NotSaved
from threefold_crm.model.permissions import SYSTEM
from threefold_crm.model.record_types import RECORD_TYPES
from threefold_crm.records import service as records
from threefold_crm.sql import crm_database as database
from threefold_crm.sql.crm_database import Database, conninfo_of

TAGS = RECORD_TYPES["tags"]
MISSING_STANDBY = {"synchronous_standby_names": "nobody_is_there"}


async def waiting_backend(env: Crm, query: str = "COMMIT") -> int:
    """The process id of the backend that waits for the synchronous standby."""
    async for _ in Polls("backend that waits for a standby"):
        found = await env.pg.sql(
            "SELECT pid FROM pg_stat_activity WHERE wait_event = 'SyncRep' AND query LIKE %s", (f"%{query}%",)
        )
        if found:
            break
    return int(found[0][0])


async def tag_count(env: Crm, name: str) -> int:
    return int((await env.pg.sql("SELECT count(*) FROM crm.tags WHERE name = %s", (name,)))[0][0])


async def test_commit_with_a_cancelled_wait_is_not_saved() -> None:
    async with crm() as env:
        await env.pg.set(**MISSING_STANDBY)
        task = asyncio.create_task(env.create("tags", name="perhaps"))
        pid = await waiting_backend(env)
        await env.pg.sql("SELECT pg_cancel_backend(%s)", (pid,))
        with pytest.raises(NotSaved, match="canceling wait"):
            await task
        assert await tag_count(env, "perhaps") == 1  # visible, but a fail-over may lose it
        # A backend that is terminated during the wait has the same result.
        task = asyncio.create_task(env.create("tags", name="perhaps not"))
        await env.pg.sql("SELECT pg_terminate_backend(%s)", (await waiting_backend(env),))
        with pytest.raises(NotSaved, match="connection was lost"):
            await task
        await env.pg.sql("ALTER SYSTEM RESET synchronous_standby_names")
        await env.pg.sql("SELECT pg_reload_conf()")
        assert (await env.create("tags", name="after"))["version"] == 1


async def test_commit_continues_when_its_request_is_cancelled() -> None:
    async with crm() as env:
        reported: list[int] = []
        env.database.after_commit.append(lambda changed: reported.append(len(changed)))
        await env.pg.set(**MISSING_STANDBY)
        task = asyncio.create_task(env.create("tags", name="cancelled"))
        await waiting_backend(env)
        task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await task
        impatient = Database(env.pg.dsn(), SystemClock(), size=2, commit_timeout_s=0.3)
        async with impatient:
            with pytest.raises(NotSaved, match="not confirmed within"):
                async with impatient.write(SYSTEM) as tx:
                    await records.create(tx, TAGS, {"name": "impatient"})
            assert await tag_count(env, "cancelled") == 0  # the commit still waits
            await env.pg.sql("ALTER SYSTEM RESET synchronous_standby_names")
            await env.pg.sql("SELECT pg_reload_conf()")
            async for _ in Polls("end of the commits"):
                if await tag_count(env, "cancelled") and await tag_count(env, "impatient") and reported:
                    break
        assert (await tag_count(env, "cancelled"), await tag_count(env, "impatient"), reported) == (1, 1, [1])


async def test_lost_connection_is_reported_and_the_pool_recovers() -> None:
    async with crm(size=3, wait=HANG_S) as env:

        async def interrupted() -> None:
            async with env.database.write(SYSTEM) as tx:
                await records.create(tx, TAGS, {"name": "half"})
                await env.pg.sql("SELECT pg_terminate_backend(%s, 5000)", (tx.connection.info.backend_pid,))
                await records.create(tx, TAGS, {"name": "other half"})

        with pytest.raises(Unavailable) as lost:
            await interrupted()
        assert not isinstance(lost.value, NotSaved)  # COMMIT was not sent, so nothing was written
        assert await tag_count(env, "half") == 0
        # Idle connections of the pool are terminated. The next requests open new ones without an error.
        await asyncio.gather(*(env.create("tags", name=f"n{number}") for number in range(3)))
        await env.pg.sql(
            "SELECT pg_terminate_backend(pid, 5000) FROM pg_stat_activity "
            " WHERE pid <> pg_backend_pid() AND backend_type = 'client backend'"
        )
        made = await asyncio.gather(*(env.create("tags", name=f"m{number}") for number in range(6)))
        await asyncio.gather(*(env.get("tags", tag["id"]) for tag in made))
        env.database._writers.timeout = 1.0
        await env.pg.server.stop("immediate")
        with pytest.raises(Unavailable):
            await asyncio.wait_for(env.create("tags", name="down"), HANG_S)
        await env.pg.server.start()
        async for _ in Polls("write"):
            with contextlib.suppress(Unavailable):
                await env.create("tags", name="up")
                break
        assert await tag_count(env, "up") == 1


async def test_request_cancelled_during_a_connection_check_returns_the_connection(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async with crm(size=1, wait=HANG_S) as env:
        checking = asyncio.Event()

        async def slow(_: object) -> bool:
            checking.set()
            await asyncio.Event().wait()
            return True

        with monkeypatch.context() as patched:
            patched.setattr(database, "_alive", slow)
            task = asyncio.create_task(env.create("tags", name="given up"))
            await checking.wait()
            task.cancel()
            with pytest.raises(asyncio.CancelledError):
                await task
        assert (await env.create("tags", name="next"))["version"] == 1


async def test_failed_transaction_changes_nothing() -> None:
    async with crm() as env:
        await env.create("tags", name="one")

        async def duplicate() -> None:
            async with env.database.write(SYSTEM) as tx:
                await records.create(tx, TAGS, {"name": "two"})
                await records.create(tx, TAGS, {"name": "one"})

        async def suppressed_error() -> None:
            async with env.database.write(SYSTEM) as tx:
                await records.create(tx, TAGS, {"name": "two"})
                with contextlib.suppress(psycopg.Error):
                    await records.create(tx, TAGS, {"name": "one"})

        async def rolled_back() -> None:
            async with env.database.write(SYSTEM) as tx:
                await tx.connection.execute("ROLLBACK")

        async def aborted() -> None:
            async with env.database.write(SYSTEM) as tx:
                await records.create(tx, TAGS, {"name": "two"})
                raise RuntimeError("changed my mind")

        async def read_only() -> None:
            async with env.database.read() as connection:
                await connection.execute("DELETE FROM crm.tags")

        for work, error in (
            (duplicate, Conflict),
            (suppressed_error, NotSaved),
            (rolled_back, NotSaved),
            (aborted, RuntimeError),
            (read_only, Unavailable),
        ):
            with pytest.raises(error):
                await work()
        assert await tag_count(env, "two") == 0


async def test_statement_timeout_does_not_apply_to_commit() -> None:
    async with crm() as env:
        await env.pg.set(**MISSING_STANDBY)
        async with asyncio.TaskGroup() as group:
            database = Database(env.pg.dsn(options="-c statement_timeout=300"), SystemClock(), size=1)
            async with database:

                async def make() -> None:
                    async with database.write(SYSTEM) as tx:
                        await records.create(tx, TAGS, {"name": "slow"})
                        await tx.connection.execute("SET LOCAL statement_timeout = 300")

                task = group.create_task(make())
                await waiting_backend(env)
                await outlast(0.6)
                assert not task.done()
                await env.pg.sql("ALTER SYSTEM RESET synchronous_standby_names")
                await env.pg.sql("SELECT pg_reload_conf()")
                await task
        assert await tag_count(env, "slow") == 1


def test_writable_connection_selects_the_primary_of_several_hosts() -> None:
    assert "target_session_attrs=read-write" in conninfo_of("host=a,b port=1,2", writable=True)
    assert "target_session_attrs" not in conninfo_of("host=a,b port=1,2", writable=False)
    assert "target_session_attrs" not in conninfo_of("host=a", writable=True)
    assert "target_session_attrs=any" in conninfo_of("host=a,b target_session_attrs=any", writable=True)


@pytest.mark.parametrize("kind", ["read", "write"])
async def test_cancellation_that_coincides_with_a_free_connection_is_not_lost(kind: str) -> None:
    """A background loop would go on, and a server that stops or an import that ends would wait for it forever."""
    async with crm(size=1) as env:

        def use():
            return env.database.read() if kind == "read" else env.database.write(SYSTEM)

        async def work() -> None:
            async with use():
                pass
            await forever()

        for turns in range(6):
            async with use():
                task = asyncio.create_task(work())
                await until(lambda: env.database.waiting, "request that waits for a connection")
            for _ in range(turns):
                await asyncio.sleep(0)
            task.cancel()
            await asyncio.wait([task])
            assert task.cancelled(), f"lost after {turns} turns of the event loop"
        assert (await env.create("tags", name="next"))["version"] == 1


async def test_cancellation_that_coincides_with_new_pools_is_not_lost() -> None:
    async with crm(size=1) as env:

        async def work() -> None:
            with contextlib.suppress(Unavailable):
                async with env.database.read():
                    pass
            await forever()

        for turns in range(20):
            async with env.database.read():
                task = asyncio.create_task(work())
                await until(lambda: env.database.waiting, "request that waits for a connection")
                replacing = asyncio.create_task(env.database._replace_pools())
                for _ in range(turns):
                    await asyncio.sleep(0)
                task.cancel()
                await asyncio.wait([task, replacing])
            assert task.cancelled(), f"lost after {turns} turns of the event loop"


async def test_the_pool_logs_a_refused_connection_without_a_warning(tmp_path, caplog) -> None:
    async with Database(f"host={tmp_path}", SystemClock()):
        await until(lambda: "error connecting" in caplog.text, "the pool's line")
    assert {each.levelname for each in caplog.records if each.name == "psycopg.pool"} == {"INFO"}
