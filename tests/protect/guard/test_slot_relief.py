"""The guard gives up the replication slot before its WAL fills the primary's disk."""

import asyncio
from types import SimpleNamespace

import pytest

from tests.support.postgres.cluster import BOTH, cluster
from tests.support.waiting import until
from threefold.kernel.clock import SystemClock
from threefold.kernel.process.tasks import cancel_and_wait
from threefold.postgres.replication.connection import ReplicationLink
from threefold.postgres.server import wal_room
from threefold.postgres.server.slot_limits import left_for_slot
from threefold.protect.guard.guard_session import GuardSession
from threefold.protect.guard.slot_relief import relieve_disk

GB = 2**30


@pytest.mark.parametrize(
    ("free", "kept", "fits"), [(3, 2, True), (2, 3, False), (0.1, 0.2, False), (5, 500, True), (3, 500, False)]
)
def test_a_slot_may_take_half_of_a_small_room_and_most_of_a_large_one(free: float, kept: float, fits: bool) -> None:
    assert (left_for_slot(kept * GB, free * GB, max_wal_size=GB) >= 0) is fits


@pytest.mark.parametrize("major", BOTH)
async def test_the_slot_is_dropped_when_the_room_shrinks_although_its_stream_is_blocked(
    major: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    disk, looks, events = SimpleNamespace(free=100 * 2**20), [], []
    monkeypatch.setattr(wal_room.shutil, "disk_usage", lambda folder: looks.append(folder) or disk)
    async with cluster(major) as server:
        await server.sql("CREATE ROLE ours LOGIN REPLICATION IN ROLE pg_monitor PASSWORD 'secret'")
        await server.sql("SELECT pg_create_physical_replication_slot('ours', true)")
        dsn = server.dsn(user="ours", password="secret")
        session = await GuardSession.open(dsn, "ours", "guard")
        async with await ReplicationLink.connect(dsn, application_name="threefold") as unread:
            at = await unread.identify()
            await unread.start_streaming(slot="ours", start=at.flushed, timeline=at.timeline)
            await server.sql("SELECT pg_logical_emit_message(true, 'fill', repeat('x', 40000000))")
            await session.read()
            relief = asyncio.create_task(
                relieve_disk(lambda: session, "ours", SystemClock(), lambda event, **_: events.append(event))
            )
            try:
                await until(lambda: len(looks) > 1, "two looks at the disk")
                assert (events, await server.sql("SELECT active FROM pg_replication_slots")) == ([], [(True,)])
                disk.free = 30 * 2**20
                await until(lambda: events, "the end of the slot")
                assert "gave up" in events[0]
                assert await server.sql("SELECT FROM pg_replication_slots") == []
            finally:
                await cancel_and_wait(relief)
                await session.aclose()
