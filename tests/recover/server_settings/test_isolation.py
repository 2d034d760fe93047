"""Subscriptions of a recovered copy are disabled before a worker starts. The printed statements enable them again."""

from __future__ import annotations

from tests.support.postgres.cluster import cluster
from threefold.postgres.server.single_user import SingleUser
from threefold.recover.server_settings.outbound_connections import WORKERS_OFF, separate


async def test_subscriptions_are_disabled_and_separated_from_their_slots() -> None:
    async with cluster(18, settings={"wal_level": "logical"}, all_databases=True) as copy:
        await copy.sql('CREATE DATABASE "Büro"')
        create = "CREATE SUBSCRIPTION %s CONNECTION 'host=127.0.0.1 port=1' PUBLICATION p WITH (connect = false%s)"
        await copy.sql(create % ('"It\'s on"', ", slot_name = 'production'"))
        await copy.sql(create % ("off", ", slot_name = NONE"))
        await copy.sql(create % ("other", ""), dbname="Büro")
        await copy.sql('ALTER DATABASE "Büro" SET default_transaction_read_only = on')
        await copy.sql("CREATE FOREIGN DATA WRAPPER other")
        await copy.sql("CREATE SERVER warehouse FOREIGN DATA WRAPPER other")
        await copy.sql("CREATE DATABASE half_dropped")
        await copy.sql("UPDATE pg_database SET datconnlimit = -2 WHERE datname = 'half_dropped'")
        await copy.server.stop("fast")
        copy.server.settings |= WORKERS_OFF
        await copy.server.start()
        await copy.sql('ALTER SUBSCRIPTION "It\'s on" ENABLE')  # without workers, so nothing connects
        await copy.server.stop("fast")

        disabled, remaining = await separate(
            SingleUser(copy.server.binaries, copy.server.data_dir, copy.server.account), copy.server.port
        )
        assert [(each.name, each.database) for each in disabled] == [("other", "Büro"), ("It's on", "postgres")]
        assert [(each.name, each.kind) for each in remaining] == [("warehouse (other)", "foreign server")]

        await copy.server.start()
        state = "SELECT subname, subenabled, subslotname FROM pg_subscription ORDER BY 1"
        assert await copy.sql(state) == [("It's on", False, None), ("off", False, None), ("other", False, None)]
        for statement in disabled[1].enable.split("; "):
            await copy.sql(statement)
        assert (await copy.sql(state))[0] == ("It's on", True, "production")


async def test_the_subscription_of_a_managed_copy_is_not_offered_its_slot() -> None:
    async with cluster(18, all_databases=True) as copy:
        create = "CREATE SUBSCRIPTION %s CONNECTION 'host=127.0.0.1 port=1' PUBLICATION %s WITH (connect = false)"
        await copy.sql(create % ("threefold_gamma_5b4756e3", "threefold_gamma"))
        await copy.sql(create % ("threefold_of_a_user_20260101", "orders"))
        await copy.server.stop("fast")
        single = SingleUser(copy.server.binaries, copy.server.data_dir, copy.server.account)
        (own, other), _ = await separate(single, 5433)
        assert "threefold source promote --port 5433" in own.sentence
        assert "ALTER SUBSCRIPTION" not in own.sentence + own.enable
        assert "to enable it: ALTER SUBSCRIPTION" in other.sentence
