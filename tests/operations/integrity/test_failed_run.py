"""A scrub that cannot read the stores, although they take writes, must not leave the state green."""

import pytest

from tests.support.sites.protect_process import site
from tests.support.waiting import Polls


@pytest.mark.long
@pytest.mark.extra
async def test_the_status_shows_that_all_servers_have_lost_their_large_objects() -> None:
    async with site() as here:
        await here.protect()
        await here.primary.sql("CREATE TABLE fill AS SELECT i, md5(i::text) FROM generate_series(1, 500000) i")
        await here.done("snapshot")
        for name in here.stores:
            async for _ in Polls("a segment"):
                if any(key.startswith("wal/") for key in await here.objects(name)):
                    break
        for file in here.home.glob("S?/objects/*/*"):
            file.unlink()
        assert await here.run("store", "scrub").ended(300) != 0
        found = {each["id"] for each in (await here.done("status"))["reasons"]}
        assert found & {"scrub-failed", "data-lost/database"}
