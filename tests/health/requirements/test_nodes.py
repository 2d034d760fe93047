"""What `threefold check` reads from one node of a cluster."""

from tests.support.postgres.cluster import PASSWORD, cluster
from threefold.health.requirements import nodes
from threefold.postgres import hosts
from threefold.storage.vault.server_record import grant_rules


async def test_alter_system_is_seen_with_the_grant_of_an_earlier_release():
    async with cluster(18, all_databases=True) as primary:
        await primary.sql(f"CREATE ROLE threefold LOGIN PASSWORD '{PASSWORD}'")
        await primary.sql("CREATE DATABASE shop")
        await primary.sql(grant_rules("threefold"), dbname="shop")
        await primary.sql("ALTER SYSTEM SET work_mem = '5MB'")
        (host,) = hosts.split(primary.dsn(user="threefold", dbname="shop"))
        assert "work_mem" in await nodes._written(host)
