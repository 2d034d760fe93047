"""Both steps together: from the source to the copy, and from the copy to the stores."""

from __future__ import annotations

from contextlib import suppress
from typing import Any

import psutil
import psycopg
import pytest

from tests.support.invariant import check_invariant
from tests.support.monitoring.receivers import webhook
from tests.support.ports import free_port
from tests.support.postgres.cluster import Cluster, folder
from tests.support.postgres.managed import APP_PASSWORD, ORDER, TIMEOUT_S, ManagedSite, as_application, managed_site
from tests.support.processes import Process
from tests.support.sites.remedies import follow, remedy_of, shown_by
from tests.support.sites.upgrading import Build, empty_cluster, pg_upgrade
from tests.support.waiting import until
from threefold.postgres.server.process import Server

pytestmark = pytest.mark.slow


async def _status(managed: ManagedSite, protection: str) -> dict[str, Any]:
    seen = []

    async def reached() -> bool:
        seen.append(await managed.result("status"))
        return seen[-1]["protection"] == protection

    await until(reached, protection, TIMEOUT_S, lambda: str(seen[-1]["reasons"]))
    return seen[-1]


async def test_a_direct_worker_confirms_nothing_beyond_the_stores() -> None:
    async with managed_site(protected=True) as managed:
        copy = managed.site.primary
        await managed.follow()
        await managed.site.done("snapshot")
        status = await _status(managed, "degraded")
        assert (status["protected"], status["source"]["state"]) == (False, "following")
        assert status["source"]["rpo_seconds"] == status["source"]["lag_seconds"] < 60

        await managed.stop()
        managed.protect.kill()
        position = await managed.order()
        waits = "SELECT pid FROM pg_stat_subscription JOIN pg_stat_activity USING (pid) WHERE wait_event = 'SyncRep'"
        await until(lambda: copy.sql(waits), "worker that waits for the stores")
        await managed.stays_unconfirmed(position)

        # The transaction is committed on the copy's disk. A new worker would confirm it at once.
        await copy.sql("SELECT pg_terminate_backend(pid) FROM pg_stat_subscription")
        await managed.stays_unconfirmed(position)
        await copy.server.stop("immediate")
        await copy.server.start()
        assert await managed.on_copy("SELECT item FROM orders") == [("a",)]
        await managed.stays_unconfirmed(position)
        managed.start()
        await until(lambda: copy.sql("SELECT 1 FROM pg_stat_activity WHERE wait_event = 'SyncRep'"), "waiting follower")
        await managed.stays_unconfirmed(position)

        await managed.site.protect()
        await managed.check_equal()


async def test_a_follower_without_a_relay_ends_a_worker_that_waits() -> None:
    """A worker that still waited would confirm when its postmaster is killed."""
    async with managed_site(protected=True) as managed:
        here = managed.site
        await managed.result("source", "init")
        nameless = "import pwd, runpy; pwd.getpwuid = {}.__getitem__; runpy.run_module('threefold', None, '__main__')"
        command = ["-c", nameless, "source", "run", "--config", here.config]
        here.processes.append(Process(command, here.home / "direct.log", here.environment()))
        await here.processes[-1].wait_for_output("each transaction waits for the stores", TIMEOUT_S)
        await managed.check_equal()
        managed.protect.kill()
        position = await managed.order()
        await until(lambda: managed.on_copy("TABLE orders"), "end of the worker", TIMEOUT_S)
        psutil.Process(here.primary.server.pid).kill()
        await managed.stays_unconfirmed(position)


async def test_the_draas_server_reports_a_dead_follower() -> None:
    with webhook() as hook:
        async with managed_site(protected=True, sections=f'[alerts]\nwebhook = "{hook.url}"\ndelay = "1s"') as managed:

            def events() -> list[str]:
                return [each["event"] for each in hook.accepted if each["fault"] == "source"]

            await until(lambda: events() == ["fault_began"], "message about the missing copy", TIMEOUT_S)
            await shown_by(managed.site, await remedy_of(managed.site, "source"), "source init")
            managed.follower = follow(managed.site, await remedy_of(managed.site, "source"), "source run")
            await managed.follower.wait_for_output("subscription started", TIMEOUT_S)
            await managed.following()
            await until(lambda: events()[1:] == ["fault_ended"], "end of the fault", TIMEOUT_S)
            managed.follower.kill()
            await until(lambda: events()[2:] == ["fault_began"], "message about the follower", TIMEOUT_S)
            assert "is not running" in str(hook.accepted[-1])


async def _drill(managed: ManagedSite, *options: str) -> Cluster:
    server = Server(managed.site.primary.server.binaries, folder("tf-drill-") / "data", free_port())
    managed.site.servers.append(server)
    await managed.site.done("recover", "--into", server.data_dir, "--start", "--port", str(server.port), *options)
    return Cluster(server, server.data_dir.parent)


async def test_a_recovered_copy_leaves_the_slot_alone() -> None:
    async with managed_site(protected=True) as managed:
        await managed.follow()
        await managed.site.done("snapshot")
        drill = await _drill(managed)
        await managed.result("source", "promote", "--port", str(drill.server.port))
        await as_application(drill, ORDER)
        await managed.check_equal()

        # The slot is free, and --production keeps the subscription enabled.
        managed.site.destroy_primary()
        managed.protect.kill()
        position = await managed.order()
        await managed.site.recover()
        assert await managed.on_copy("SELECT subenabled FROM pg_subscription") == [(True,)]
        assert await managed.follower.ended(TIMEOUT_S) == 4
        await managed.stays_unconfirmed(position)

        await managed.result("source", "init", "--again")
        managed.start()
        await managed.check_equal()


@pytest.mark.usefixtures("earlier_postgresql_15")
async def test_the_copy_is_made_again_after_pg_upgrade() -> None:
    async with managed_site(15, 15, protected=True) as managed:
        here, build = managed.site, Build(managed.site)
        await managed.result("source", "init")
        await here.done("snapshot")
        assert "source init --again" in str(await build.run("upgrade", "check", "--to", "18"))
        await build.run("upgrade", "begin", "--to", "18")
        assert "ends the copy" in here.processes[-1].output
        new = await empty_cluster(here)
        await here.primary.server.stop()
        await managed.migrate(ORDER)
        await pg_upgrade(here.primary, new)
        await new.server.start()
        here.primary = new
        await build.run("upgrade", "accept")
        await build.run("upgrade", "finish")
        assert "source init --again" in here.processes[-1].output
        assert await managed.start().ended(TIMEOUT_S) == 4
        assert "source init --again" in str(await build.run("upgrade", "check"))

        await managed.result("source", "init", "--again")
        assert "source init --again" not in str(await build.run("upgrade", "check"))
        managed.start()
        await managed.check_equal()
        assert len(await managed.source.sql("SELECT 1 FROM pg_replication_slots WHERE NOT temporary")) == 1


async def test_no_confirmed_order_is_lost_with_the_source_and_the_copy() -> None:
    async with managed_site(protected=True) as managed:
        await managed.migrate(
            "CREATE TABLE down (id int GENERATED ALWAYS AS IDENTITY (INCREMENT -5) PRIMARY KEY); "
            "CREATE MATERIALIZED VIEW sales AS SELECT count(*) FROM orders"
        )
        await managed.site.primary.set(log_statement="all")
        await managed.follow()
        await _check_no_password_is_visible(managed)
        await managed.site.done("snapshot")
        await managed.make_synchronous()
        status = await _status(managed, "protected")
        assert (status["protected"], status["source"]["rpo_seconds"]) == (True, 0)
        assert "saves wait for the copy" in (await managed.result("source", "remove", code=3))["error"]

        async with managed.application(pause_s=0) as application:
            await managed.stop()  # the copy's sequences fall behind by more than the margin
            assert not (await _status(managed, "unprotected"))["protected"]
            await managed.migrate(
                "SELECT setval('orders_id_seq', 50000); INSERT INTO down SELECT FROM generate_series(1, 2000)"
            )
            await application.more(50)
            managed.protect.kill()
            await managed.site.primary.until_waiting("SyncRep")  # an order is on the copy, but not in the stores
            await managed.source.until_waiting("SyncRep")
            for process in psutil.Process(managed.site.primary.server.pid).children():
                with suppress(psutil.NoSuchProcess):
                    process.suspend()  # a host loses all its processes at once
            managed.site.destroy_primary()
            managed.source.server.kill()
            managed.site.stores["S1"].kill()
        await managed.site.recover()
        with pytest.raises(psycopg.errors.ReadOnlySqlTransaction):
            await as_application(managed.site.primary, ORDER)
        assert (await managed.result("source", "promote"))["warnings"] == []

        recovered = {order for (order,) in await as_application(managed.site.primary, "SELECT id FROM orders")}
        check_invariant(set(application.confirmed) <= recovered, "a confirmed order is lost")
        assert await managed.on_copy("SELECT orders, count FROM totals, sales") == [(len(recovered),) * 2]
        assert await as_application(managed.site.primary, ORDER) == [(max(recovered) + 1001,)]
        assert await as_application(managed.site.primary, "INSERT INTO down DEFAULT VALUES RETURNING id") == [(-15001,)]


async def _check_no_password_is_visible(managed: ManagedSite) -> None:
    server = managed.site.primary.server
    follower = psutil.Process(managed.follower.pid)
    texts = [server.log_file.read_bytes(), " ".join(follower.cmdline()).encode()]
    texts.append(str(await managed.on_copy("SELECT subconninfo FROM pg_subscription")).encode())
    texts += [
        path.read_bytes() for pattern in ("pg_wal/0*", "base/pgsql_tmp/*") for path in server.data_dir.glob(pattern)
    ]
    assert not any(secret in text for text in texts for secret in (b", $HOME", APP_PASSWORD.encode()))
