"""An unlogged table that is newer than the snapshot takes rows after a recovery or a promotion."""

from __future__ import annotations

import pytest

from tests.support.postgres.cluster import Cluster, cluster
from tests.support.sites.protect_process import site
from tests.support.sites.recovery import new_tablespace, read_file_log, recover_server, snapshot, three_stores
from tests.support.sites.warm_standby import cluster_of, flushed_lsn, running_standby, wait_for_replay
from threefold.postgres.server import unlogged_sequences
from threefold.recover import conf_overrides
from threefold.recover.plan.targets import Latest

# The fault depends on the minor release, and the earlier one of version 15 has it.
pytestmark = [pytest.mark.slow, pytest.mark.postgres15, pytest.mark.usefixtures("earlier_postgresql_15")]
_MAJORS = [15, 18]
_TABLES = """CREATE UNLOGGED TABLE cache (id serial PRIMARY KEY, n int GENERATED ALWAYS AS IDENTITY (START 7));
INSERT INTO cache DEFAULT VALUES"""


async def _check(server: Cluster, *databases: str) -> None:
    for database in databases:
        assert await server.sql("INSERT INTO cache DEFAULT VALUES RETURNING *", dbname=database) == [(1, 7)]
        assert "setval('public.cache_n_seq', 7" in server.run("pg_dump", server.dsn(dbname=database)).stdout


@pytest.mark.parametrize("major", _MAJORS)
async def test_each_of_the_two_repairs_of_a_recovery_is_sufficient(major: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """PostgreSQL's own command is all that a folder has that a person starts. Ours is for a server without a shell."""
    stores = three_stores()
    async with cluster(major, settings={"wal_keep_size": "128MB"}, all_databases=True) as primary:
        await new_tablespace(primary, "fast")
        await primary.sql("CREATE DATABASE shop TABLESPACE fast")
        await snapshot(primary, stores)
        await primary.sql(_TABLES)
        await primary.sql(f"{_TABLES}; TRUNCATE cache RESTART IDENTITY", dbname="shop")
        log = await read_file_log(primary)
        for disabled in ((unlogged_sequences, "repair", lambda _: None), (conf_overrides, "REPAIR_COMMAND", "true")):
            with monkeypatch.context() as patch:
                patch.setattr(*disabled)
                async with recover_server(stores, log, Latest(), major=major) as (recovery, _):
                    await _check(Cluster(recovery.server, recovery.into), "postgres", "shop")


@pytest.mark.parametrize("major", _MAJORS)
async def test_a_promoted_standby_has_the_sequences(major: int) -> None:
    async with site(major) as here, running_standby(here) as standby:
        await here.protect()
        await here.done("snapshot")
        await standby.prepare()
        await standby.runner.start(here.primary.dsn())
        await here.primary.sql(_TABLES)
        await wait_for_replay(standby, await flushed_lsn(here))
        await standby.promotion.promote(settings={"synchronous_standby_names": ""})
        await _check(cluster_of(standby), "postgres")
