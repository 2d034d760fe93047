"""The warning before a store is full."""

from __future__ import annotations

import os
from datetime import timedelta

import pytest

from tests.support.postgres.cluster import small_disk
from tests.support.storage.memory import MemoryStore
from tests.support.storage.server_process import BUCKET, KEY, SECRET, StorageProcess
from tests.support.storage.stored_data import CLOCK
from threefold.health.checks.store_room import check_stores, room_finding
from threefold.storage.room import Room, decode_room
from threefold.storage.stores.health import HealthBook
from threefold.storage.stores.locking import LockingStore
from threefold.storage.stores.observed import ObservedStore
from threefold.storage.stores.open_store import StoreConfig, open_store

GB = 10**9


@pytest.mark.parametrize(
    ("free", "used", "warns"),
    [
        (5 * GB, 2 * GB, False),
        (300 * GB, 900 * GB, False),
        (100 * GB, 900 * GB, True),
        (GB // 4, 0, True),
        (0, 0, True),
    ],
)
def test_the_room_is_measured_against_what_the_store_holds(free: int, used: int, warns: bool) -> None:
    assert room_finding("S1", Room(free, used)).is_fault == warns


@pytest.mark.parametrize("header", ["", "free=-1, used=0", "free=1", f"free={'9' * 5000}, used=0"], ids=range(4))
def test_an_invalid_header_reports_no_room(header: str) -> None:
    assert decode_room(header) is None


def test_the_header_carries_the_inodes() -> None:
    room = Room(5 * GB, GB, inodes=20_000, free_inodes=100)
    assert decode_room(room.encode()) == room
    assert "100 more files" in room_finding("S1", room).cause


async def test_the_leader_learns_the_room_from_its_beacons_without_a_request() -> None:
    with small_disk(300) as disk:
        server = StorageProcess(disk / "data").start()
        own = open_store(StoreConfig("S1", f"s3://{BUCKET}/app", server.endpoint, KEY, SECRET))
        health = HealthBook(["S1", "S2"])
        clients = (LockingStore(own, CLOCK, timedelta(days=1)), MemoryStore("S2"))
        stores = {each.name: ObservedStore(each, CLOCK, health) for each in clients}
        try:
            for _ in range(2):
                assert await stores["S1"].write("beacons/leader", b"alive") is None
            before = [each.traffic() for each in stores.values()]
            found = await check_stores(stores, may_ask=False)
            assert [(each.id, each.is_fault) for each in found] == [("store-room/S1", True)]
            assert [each.traffic() for each in stores.values()] == before
            assert stores["S1"].room.inodes == os.statvfs(disk).f_files
        finally:
            await own.close()
            server.kill()
