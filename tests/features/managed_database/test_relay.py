"""The copy applies without waiting, and the source is told only what two stores have."""

from __future__ import annotations

import asyncio
import os

import psutil
import psycopg
import pytest

from tests.support.invariant import check_invariant
from tests.support.postgres.managed import ORDER, TIMEOUT_S, ManagedSite, managed_site
from tests.support.waiting import until
from threefold.features.managed_database.relay import SubscriptionRelay
from threefold.features.managed_database.source_session import on_copy
from threefold.features.managed_database.source_wiring import source_config
from threefold.kernel.clock import SystemClock
from threefold.settings.sections.sections import load

pytestmark = pytest.mark.slow
_MANY = "DO $$BEGIN FOR n IN 1..300 LOOP INSERT INTO orders (item) VALUES (n); COMMIT; END LOOP; END$$"
_WAITING = "FROM pg_stat_activity WHERE wait_event = 'SyncRep' AND query ~ 'emit_message'"


async def _until_orders(managed: ManagedSite, count: int) -> None:
    await until(lambda: managed.on_copy(f"SELECT 1 FROM orders HAVING count(*) = {count}"), f"{count} orders")


@pytest.mark.parametrize(
    ("major", "fault"),
    [(18, "postmaster"), (18, "cancel"), (15, "follower")],
)
async def test_the_slot_keeps_every_change_that_the_stores_lack(major: int, fault: str) -> None:
    async with managed_site(major, major, protected=True) as managed:
        here = managed.site
        await managed.follow()
        await here.done("snapshot")
        await managed.migrate(_MANY)
        await managed.following()

        for name in ("S1", "S2"):
            here.stores[name].stop()
        position = await managed.order()
        await managed.migrate(_MANY)
        await _until_orders(managed, 601)
        await until(lambda: here.primary.sql(f"SELECT 1 {_WAITING}"), "wait for the stores")
        if fault == "postmaster":
            psutil.Process(here.primary.server.pid).kill()
        elif fault == "cancel":
            await here.primary.sql(f"SELECT pg_cancel_backend(pid) {_WAITING}")
        else:
            managed.follower.kill()
        await managed.stays_unconfirmed(position)

        for process in (managed.follower, managed.protect, *here.stores.values()):
            process.kill()
        here.destroy_primary()
        for name in ("S1", "S2"):
            here.stores[name].start()
            await here.stores[name].ready()
        await here.recover()
        check_invariant(await managed.on_copy("SELECT count(*) FROM orders") == [(300,)], "not the confirmed orders")

        # With a password, the recovered subscription gets exactly the rest from the slot.
        ((name,),) = await managed.on_copy("SELECT subname FROM pg_subscription")
        alter = f"ALTER SUBSCRIPTION {name}"
        await managed.change_copy(f"{alter} CONNECTION '{managed.source.dsn(dbname='shop')}'; {alter} ENABLE")
        await _until_orders(managed, 601)


async def test_commits_with_zero_loss_wait_together_and_outlast_a_stop_of_the_follower() -> None:
    async with managed_site(protected=True) as managed:
        await managed.follow()
        await managed.make_synchronous()
        for name in ("S1", "S2"):
            managed.site.stores[name].stop()
        commits = [asyncio.create_task(managed.order()) for _ in range(5)]
        await _until_orders(managed, 5)
        check_invariant(not any(each.done() for each in commits), "a commit returned without the stores")
        managed.site.stores["S1"].resume()
        await asyncio.gather(*commits)

        await managed.stop()
        await managed.migrate(ORDER)
        assert await managed.on_copy("SELECT subsynccommit FROM pg_subscription") == [("on",)]
        await managed.start().wait_for_output("subscription started", TIMEOUT_S)
        await managed.check_equal()
        assert "comparing all tables" not in managed.follower.output


async def test_wal_without_published_changes_is_confirmed_without_the_stores() -> None:
    async with managed_site(protected=True) as managed:
        await managed.follow()
        await managed.make_synchronous()
        await managed.order()
        managed.protect.kill()
        await managed.migrate("SELECT pg_logical_emit_message(true, 'other', 'work')")


async def test_the_relay_needs_its_password_and_the_probe_finds_whether_it_is_reachable() -> None:
    async with managed_site() as managed:
        os.environ.update(managed.site.environment())
        config = source_config(load(managed.site.config))
        relay = SubscriptionRelay(config, SystemClock())
        async with on_copy(config) as copy:
            async with relay.listening():
                assert await relay.probe(copy) == ""
                subscribe = f"CREATE SUBSCRIPTION other CONNECTION '{relay.dsn} password=wrong' PUBLICATION other"
                with pytest.raises(psycopg.OperationalError, match="invalid password"):
                    await copy.rows(subscribe)
            assert "could not connect" in await relay.probe(copy)
