"""A snapshot has every tablespace, or it is refused."""

from __future__ import annotations

import pytest

from tests.support.postgres.cluster import Cluster, cluster
from tests.support.sites.recovery import read_file_log, recover_server, snapshot, three_stores
from threefold.kernel.errors import Refused
from threefold.recover.plan.targets import Latest


async def _create_in_place(primary: Cluster) -> None:
    await primary.set(allow_in_place_tablespaces="on")
    await primary.sql("CREATE TABLESPACE inside LOCATION ''")
    await primary.sql("CREATE TABLE kept TABLESPACE inside AS SELECT 7")


@pytest.mark.slow
@pytest.mark.postgres15
async def test_an_omitted_tablespace_is_refused_until_it_is_dropped() -> None:
    stores = three_stores()
    async with cluster(15) as primary:
        await _create_in_place(primary)
        await primary.set(allow_in_place_tablespaces="off")
        with pytest.raises(Refused, match=r"omits in-place tablespaces from a snapshot: inside$"):
            await snapshot(primary, stores)
        assert not any(store.objects for store in stores.values())
        await primary.sql("ALTER TABLE kept SET TABLESPACE pg_default")
        await primary.sql("DROP TABLESPACE inside")
        await snapshot(primary, stores)


@pytest.mark.slow
@pytest.mark.parametrize("major", [16, 17, 18])
async def test_later_versions_include_a_tablespace_in_place(major: int) -> None:
    stores = three_stores()
    async with cluster(major) as primary:
        await _create_in_place(primary)
        await snapshot(primary, stores)
        async with recover_server(stores, await read_file_log(primary), Latest()) as (_, sql):
            assert await sql("TABLE kept") == [(7,)]
