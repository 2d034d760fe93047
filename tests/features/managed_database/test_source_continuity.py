"""The copy follows only a source that continues where the copy has stopped."""

from __future__ import annotations

import signal

import pytest

from tests.support.ports import free_port
from tests.support.postgres.cluster import Cluster, cluster
from tests.support.postgres.managed import ROLES, SCHEMA, TIMEOUT_S, ManagedSite, as_application, managed_site
from tests.support.processes import until
from threefold.postgres.server.process import Server

pytestmark = pytest.mark.slow
_SLOTS = "SELECT slot_name FROM pg_replication_slots WHERE slot_type = 'logical' AND NOT temporary"


async def _orders(managed: ManagedSite, item: str, number: int) -> None:
    await managed.migrate(f"INSERT INTO orders (item) SELECT '{item}' FROM generate_series(1, {number})")


@pytest.mark.parametrize(("major", "new_orders"), [(18, 3000), (18, 1), (15, 3000)])
async def test_a_source_that_went_back_in_time_gets_a_new_copy(major: int, new_orders: int) -> None:
    """With many new orders, the source has written past the copy's position, on the same timeline."""
    async with managed_site(major, major) as managed:
        await managed.result("source", "init")
        image = await managed.image_of_source()
        managed.start()
        await _orders(managed, "lost", 1000)
        await managed.following()
        managed.follower.kill()
        await managed.replace_source(image)
        await _orders(managed, "new", new_orders)
        await managed.fault("may have gone back in time")

        await managed.source.set(synchronous_standby_names="threefold_source_crm")
        managed.start()
        await managed.fault("the source went back in time")
        await managed.follower.wait_for_output("saves wait for the copy", TIMEOUT_S)
        assert await managed.on_copy("SELECT item, count(*) FROM orders GROUP BY 1") == [("lost", 1000)]

        await managed.source.set(synchronous_standby_names="")
        await managed.check_equal()
        assert "threefold recover --to" in managed.follower.output
        assert len(await managed.source.sql(_SLOTS)) == 1


@pytest.mark.parametrize(
    ("statement", "running"),
    [
        ("SELECT pg_replication_slot_advance('{}', pg_current_wal_lsn())", True),
        ("SELECT pg_replication_slot_advance('{}', pg_current_wal_lsn())", False),
        ("SELECT pg_drop_replication_slot('{0}'), pg_create_logical_replication_slot('{0}', 'pgoutput')", True),
    ],
)
async def test_changes_that_another_client_took_from_the_slot_are_loaded(statement: str, running: bool) -> None:
    async with managed_site() as managed:
        await managed.follow()
        ((slot,),) = await managed.source.sql(_SLOTS)
        managed.follower.signal(signal.SIGSTOP if running else signal.SIGKILL)
        await managed.source.sql("SELECT pg_terminate_backend(active_pid, 30000) FROM pg_replication_slots")
        await _orders(managed, "skipped", 1)
        await managed.source.sql(statement.format(slot), dbname="shop")
        if running:
            managed.follower.signal(signal.SIGCONT)
        else:
            managed.start()
        await managed.check_equal()
        assert "the slot may have skipped changes" in managed.follower.output


async def test_another_database_with_the_publication_does_not_replace_the_copy() -> None:
    async with managed_site() as managed, cluster(18, settings={"wal_level": "logical"}, fresh=True) as other:
        await _orders(managed, "real", 1)
        await managed.result("source", "init")
        await other.sql(ROLES)
        await other.sql("CREATE DATABASE shop OWNER shop")
        await as_application(other, f"{SCHEMA}; CREATE PUBLICATION threefold_crm")
        managed.source = other
        managed.configure()
        await managed.start().wait_for_output("another database than the one that was copied", TIMEOUT_S)
        await managed.fault("another database than the one that was copied")
        assert await managed.on_copy("SELECT item FROM orders") == [("real",)]
        managed.follower.kill()
        assert "another database" in str(await managed.result("source", "check", code=3))


async def test_a_copy_of_an_earlier_release_is_followed_without_a_comparison() -> None:
    async with managed_site() as managed:
        await managed.result("source", "init")
        await managed.change_copy("ALTER TABLE threefold_source.state DROP source")
        assert (await managed.condition()).facts.state.source is None
        managed.start()
        await managed.until_condition(lambda seen: seen.facts.state.source, "record of the source")
        await managed.check_equal()
        assert (await managed.condition()).facts.slot.failover
        assert "comparing all tables" not in managed.follower.output


@pytest.mark.parametrize("major", [17, 18])
async def test_the_copy_continues_from_a_fail_over_slot(major: int) -> None:
    async with managed_site(major, major) as managed:
        primary = managed.source.server
        with (primary.data_dir / "pg_hba.conf").open("a") as rules:
            rules.write("host replication all 127.0.0.1/32 scram-sha-256\n")
        image = await managed.image_of_source()
        await managed.source.sql("SELECT pg_create_physical_replication_slot('standby', true)")
        assert "synchronized_standby_slots" in str(await managed.result("source", "check"))
        await managed.source.set(synchronized_standby_slots="standby")
        (image / "standby.signal").touch()
        following = {
            "primary_conninfo": managed.source.dsn(),
            "primary_slot_name": "standby",
            "hot_standby_feedback": "on",
            "sync_replication_slots": "on",
        }
        server = Server(primary.binaries, image, free_port(), settings={**primary.settings, **following})
        managed.site.servers.append(server)
        await server.start()
        standby = Cluster(server, image.parent)
        await managed.follow()
        slots = await managed.source.sql(_SLOTS)

        async def synchronized() -> bool:
            await _orders(managed, "before", 1)
            await managed.source.sql("SELECT pg_log_standby_snapshot()")
            return await standby.sql(f"{_SLOTS} AND synced") == slots

        await until(synchronized, "slot on the standby", TIMEOUT_S)
        await _orders(managed, "last", 5)
        await managed.following()
        await primary.stop("immediate")
        await server.promote()
        await server.stop()
        await managed.replace_source(image)
        await _orders(managed, "after", 5)
        await managed.check_equal()
        assert await managed.source.sql(_SLOTS) == slots
        assert "table loaded" not in managed.follower.output
