"""Patroni builds a new cluster, and new replicas, from the stores."""

from __future__ import annotations

import signal

import pytest

from tests.support.patroni.ledger import Ledger
from tests.support.patroni.nodes import Node, merged
from tests.support.patroni.site import SLOTS, THREEFOLD, PatroniSite, patroni_site
from tests.support.sites.protect_process import SYNC
from tests.support.waiting import Polls, TimedOut, until
from threefold.postgres.wal.timeline import chosen_ends
from threefold.recover.postgresql_conf import of_file

pytestmark = pytest.mark.slow

FROM_STORES = "replica has been created using threefold"
FROM_PRIMARY = "replica has been created using basebackup"


def node_with_methods(here: PatroniSite, name: str, scope: str, **options: str) -> Node:
    """A node with the methods of docs/howto/patroni.md. Commits of a new cluster wait for the stores at once."""
    node = Node(name, here.home, here.primary.server.binaries.major, here.etcd, scope)
    here.nodes.append(node)
    config = here.give_keys(node)
    bootstrap = {
        "method": "threefold",
        "threefold": {"command": f"{THREEFOLD} recover --production {config}", **options},
        "dcs": {**SLOTS, "postgresql": {"parameters": {"synchronous_standby_names": SYNC}}},
    }
    replicas = {
        "create_replica_methods": ["threefold", "basebackup"],
        "threefold": {"command": f"{THREEFOLD} standby {config}"},
    }
    node.settings = merged(node.settings, {"bootstrap": bootstrap, "postgresql": replicas})
    return node


async def bootstrap(node: Node) -> None:
    node.start()
    ended = ("initialized a new cluster", "Failed to bootstrap")
    await until(lambda: any(each in node.output for each in ended), "bootstrap", raises=TimedOut)
    assert ended[0] in node.output


async def lose_cluster(here: PatroniSite) -> None:
    """Only the stores and etcd remain."""
    for node in here.nodes:
        node.kill()
    for process in here.processes:
        process.kill()
    await here.ledger.stop()
    here.nodes.clear()


async def test_a_new_cluster_has_every_commit_and_each_leader_waits_for_the_stores() -> None:
    async with patroni_site(nodes=1) as here:
        await here.begin()
        await here.primary.set(synchronous_standby_names="FIRST 1 (threefold)")
        await here.ledger.progress(here.primary)
        await lose_cluster(here)
        here.stores["S2"].kill()
        first, second = node_with_methods(here, "m1", "two"), node_with_methods(here, "m2", "two")
        await bootstrap(first)
        here.primary = first
        assert await here.ledger.missing(first) == []
        assert await first.sql("SHOW synchronous_standby_names") == [(SYNC,)]
        assert chosen_ends((first.server.data_dir / "pg_wal/00000002.history").read_bytes()) == set()

        here.configure()
        protecting = await here.protect()
        await first.sql("TRUNCATE ledger")
        here.ledger = Ledger(here.nodes)
        second.start()
        await second.until_following()
        assert FROM_STORES in second.output  # with the old cluster's snapshot
        await here.switch_over(second)
        await here.ledger.progress(second)
        await here.ledger.check(second)
        assert [of_file(node.server.data_dir / "postgresql.auto.conf") for node in here.nodes] == [{}, {}]
        protecting.signal(signal.SIGSTOP)
        await second.until_waiting("SyncRep")


async def test_a_new_cluster_at_a_moment_is_no_loss() -> None:
    async with patroni_site(15, nodes=1) as here:
        await here.begin()
        await here.primary.sql("CREATE TABLE kept AS SELECT 1 AS id")
        ((moment,),) = await here.primary.sql("SELECT clock_timestamp()::text")
        await here.primary.sql("DROP TABLE kept")
        await lose_cluster(here)
        first, second = node_with_methods(here, "m1", "two", to=moment), node_with_methods(here, "m2", "two")
        await bootstrap(first)
        here.primary = first
        assert await first.sql("TABLE kept") == [(1,)]
        assert chosen_ends((first.server.data_dir / "pg_wal/00000002.history").read_bytes()) == {1}

        second.start()  # the log still has the old cluster's history
        await second.until_following()
        assert "could not follow this cluster" in second.output
        assert FROM_PRIMARY in second.output

        here.configure()
        await here.protect()
        await first.sql("INSERT INTO kept VALUES (2)")
        async for _ in Polls("protection", every=1):  # the DRaaS server takes the snapshot of the new part
            status = await here.done("status")
            states = {each["state"] for each in status["losses"] or ()}
            assert "open" not in states
            if status["protected"] and states == {"deliberate"}:
                break


async def test_a_new_cluster_next_to_the_working_one_is_an_isolated_copy() -> None:
    async with patroni_site(nodes=1) as here:
        await here.begin()
        publisher = f"host=127.0.0.1 port={here.primary.port} dbname=postgres"
        await here.primary.sql(f"CREATE SUBSCRIPTION feed CONNECTION '{publisher}' PUBLICATION p WITH (connect = off)")
        copy = node_with_methods(here, "c1", "copy")
        method = copy.settings["bootstrap"]["threefold"]
        method["command"] = method["command"].replace(" --production", "")
        await bootstrap(copy)
        assert await copy.sql("SELECT subslotname FROM pg_subscription") == [(None,)]
        assert of_file(copy.server.data_dir / "postgresql.auto.conf") == {}
        await here.ledger.progress(here.primary)


async def test_replicas_come_from_the_stores_or_else_from_the_primary() -> None:
    async with patroni_site(nodes=1) as here:
        await here.begin()
        first = here.primary
        await first.set(log_replication_commands="on")
        second = node_with_methods(here, "n2", "one")
        second.start()
        await second.until_following()
        assert FROM_STORES in second.output
        assert "IDENTIFY_SYSTEM" in first.output
        assert "BASE_BACKUP" not in first.output
        await here.switch_over(second)
        await here.ledger.check(second)

        for store in here.stores.values():
            store.kill()
        third = node_with_methods(here, "n3", "one")
        third.start()
        await third.until_following()
        assert FROM_PRIMARY in third.output
        assert "Traceback" not in third.output
