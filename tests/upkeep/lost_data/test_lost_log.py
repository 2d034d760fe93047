"""All stores lose the log's segments while production runs: that is reported, and a snapshot heals it."""

import pytest

from tests.support.sites.protect_process import site
from tests.support.waiting import Polls
from threefold.storage.quorum.object_keys import WAL, slot_key


async def _lose_files(here):
    """The servers still list their large objects, and report each as damaged."""
    for file in here.home.glob("S?/objects/*/*"):
        file.unlink()


async def _delete_segments(here):
    async with here.parts() as parts:
        for name, store in parts.stores.items():
            async for _ in Polls("the trimming of the entries", every=0.5):
                if slot_key(1, 1) not in await here.objects(name):
                    break
            await store.delete([key for key in await here.objects(name) if key.startswith(WAL)])


@pytest.mark.slow
@pytest.mark.parametrize("lose", [_lose_files, _delete_segments])
async def test_the_database_is_stored_again_after_the_loss_of_its_log(lose) -> None:
    async with site() as here:
        leader = await here.protect()
        await here.primary.sql("CREATE TABLE fill AS SELECT i, md5(i::text) FROM generate_series(1, 300000) i")
        await here.done("snapshot")
        await here.primary.sql("INSERT INTO fill VALUES (0)")
        await here.whole(waiting_bytes=0)
        await lose(here)
        await here.run("store", "scrub").ended(300)
        await leader.wait_for_output("taking a snapshot to replace lost data", 60)
        await here.status_when(lambda status: not status["reasons"])
        await here.primary.sql("INSERT INTO fill VALUES (-1)")
        here.destroy_primary()
        await here.recover()
        assert await here.primary.sql("SELECT count(*) FROM fill") == [(300002,)]
