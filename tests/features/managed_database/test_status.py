"""The status and `promote` claim no more than they know."""

from __future__ import annotations

import asyncio
import shutil
import subprocess

import pytest

from tests.support.postgres.cluster import Cluster, cluster
from tests.support.postgres.managed import STANDBY_NAME, TIMEOUT_S, managed_site
from tests.support.processes import until

pytestmark = pytest.mark.slow


async def _allow_other_standby_names(copy: Cluster) -> None:
    """The command line has priority over ALTER SYSTEM."""
    del copy.server.settings["synchronous_standby_names"]
    await copy.server.stop()
    await copy.server.start()


async def test_the_copy_is_synchronous_only_if_no_other_standby_can_confirm() -> None:
    async with managed_site() as managed, cluster(18) as other:
        await managed.follow()
        assert (await managed.result("source", "status", code=1))["standby_name"] == STANDBY_NAME
        await managed.source.sql("CREATE PUBLICATION other")

        async def connect(slot: str, name: str) -> None:
            await managed.source.sql(f"SELECT pg_create_logical_replication_slot('{slot}', 'pgoutput')")
            dsn = managed.source.dsn(application_name=name)
            await other.sql(f"CREATE SUBSCRIPTION {slot} CONNECTION '{dsn}' PUBLICATION other WITH (create_slot = off)")
            streams = "SELECT 1 FROM pg_replication_slots JOIN pg_stat_replication ON pid = active_pid "
            await until(lambda: managed.source.sql(f"{streams} WHERE slot_name = '{slot}' AND flush_lsn > '0/0'"), slot)

        async def synchronous(names: str) -> bool:
            await managed.source.set(synchronous_standby_names=names)
            return (
                await managed.until_condition(lambda seen: seen.facts.slot.sync_state != "async", names)
            ).facts.synchronous

        assert await synchronous(STANDBY_NAME)
        for names in (f"FIRST 1 ({STANDBY_NAME}, away)", f"ANY 1 ({STANDBY_NAME}, away)", "*"):
            assert not await synchronous(names), names

        both = f"FIRST 2 ({STANDBY_NAME}, {STANDBY_NAME}_2)"
        await connect("second", f"{STANDBY_NAME}_2")
        assert await synchronous(both)
        await managed.migrate("INSERT INTO orders (item) VALUES ('confirmed by both')")
        await connect("third", f"{STANDBY_NAME}_2")
        assert not await synchronous(both)

        assert await synchronous(STANDBY_NAME)
        await connect("namesake", STANDBY_NAME.upper())
        assert not await synchronous(STANDBY_NAME)

        await managed.source.set(synchronous_standby_names=f"{STANDBY_NAME}_2")
        await managed.result("source", "remove", "--dry-run")


async def test_a_copy_whose_server_waits_for_no_store_is_unprotected() -> None:
    async with managed_site() as managed:
        await _allow_other_standby_names(managed.site.primary)
        await managed.follow()
        await managed.make_synchronous()
        for names in ("", "ANY 1 (threefold, other)"):
            await managed.site.primary.set(synchronous_standby_names=names)
            status = await managed.result("source", "status", code=1)
            assert (status["state"], status["rpo_seconds"]) == ("unprotected", None)
            assert "does not wait for the stores" in str(status["reasons"])
        assert "does not wait for the stores" in str(await managed.result("source", "check"))


async def test_a_source_that_refuses_the_login_is_not_lost() -> None:
    async with managed_site() as managed:
        await managed.result("source", "init")
        settings = managed.site.config.read_text()
        for working, broken in (
            ("env:SOURCE_PASSWORD", "file:missing"),
            ("dbname=shop", "dbname=shop sslmode=require"),
        ):
            managed.site.config.write_text(settings.replace(working, broken))
            assert "the source answers" in (await managed.result("source", "promote", code=3))["error"]
        managed.configure()
        await managed.source.sql("ALTER ROLE copier PASSWORD 'rotated'")
        assert "--force" in (await managed.result("source", "promote", code=3))["hint"]

        await managed.source.server.stop("immediate")
        assert not (await managed.result("source", "promote"))["already"]


async def test_a_copy_whose_disk_went_back_in_time_is_repaired_before_it_counts() -> None:
    async with managed_site() as managed:
        server = managed.site.primary.server
        image = server.data_dir.with_name("image")
        await managed.result("source", "init")
        await server.stop()
        await asyncio.to_thread(subprocess.run, ["cp", "-a", server.data_dir, image], check=True)
        await server.start()
        managed.start()
        await managed.migrate("INSERT INTO orders (item) VALUES ('not in the image')")
        await managed.following()
        assert "table loaded" not in managed.follower.output

        managed.follower.kill()
        await server.stop()
        shutil.rmtree(server.data_dir)
        image.rename(server.data_dir)
        await server.start()
        await managed.fault("if its disk went back in time")
        await managed.migrate("INSERT INTO orders (item) VALUES ('after the gap')")
        managed.start()
        await managed.check_equal()
        assert "a table differs" in managed.follower.output

        managed.follower.kill()
        await server.stop()
        await server.start()
        assert "went back in time" in str((await managed.result("source", "promote", "--force"))["warnings"])


async def test_a_restart_needs_no_comparison_if_the_slot_is_not_ahead() -> None:
    async with managed_site() as managed:
        copy = managed.site.primary
        await _allow_other_standby_names(copy)
        await managed.follow()
        await managed.stop()
        await copy.set(synchronous_standby_names="away")  # the worker commits, and does not confirm
        await managed.migrate("INSERT INTO orders (item) VALUES ('a')")
        waits = "SELECT 1 FROM pg_stat_activity WHERE wait_event = 'SyncRep'"
        await until(lambda: copy.sql(waits), "waiting worker", TIMEOUT_S)
        await copy.server.stop()
        await copy.server.start()
        await copy.set(synchronous_standby_names="")
        await managed.start().wait_for_output("subscription started", TIMEOUT_S)
        await managed.check_equal()
        assert "comparing all tables" not in managed.follower.output
