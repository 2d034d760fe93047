"""Snapshots send only changed data, do not wait for slow stores, and exist only if they are complete."""

from __future__ import annotations

import asyncio
import math
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping

import pytest

from tests.support.postgres.cluster import cluster
from tests.support.sites.recovery import (
    CLOCK,
    COUNT,
    KEYRING,
    WholeLog,
    fill_table,
    read_file_log,
    recover_server,
    snapshot,
    three_stores,
    whole_log,
)
from tests.support.waiting import until
from threefold.kernel.errors import Damaged, NotFound, Unavailable
from threefold.kernel.lsn import Lsn
from threefold.kernel.output.progress import NoProgress
from threefold.postgres.replication.base_backup import BackupEvent
from threefold.postgres.replication.connection import ReplicationLink
from threefold.postgres.replication.stream_messages import ArchiveData
from threefold.protect.snapshot.take_snapshot import take_snapshot
from threefold.recover.plan.targets import Latest
from threefold.storage.vault.chunk_store import Vault
from threefold.storage.vault.presence import Presence


async def test_second_snapshot_sends_only_changes_and_reuses_an_interrupted_one() -> None:
    stores = three_stores()
    async with cluster(18) as primary:
        await fill_table(primary, 20000)
        first = await snapshot(primary, stores)
        await primary.sql("UPDATE customer SET name = 'changed' WHERE id = 1")
        second = await snapshot(primary, stores)
        assert second.sent < first.sent / 3
        assert second.chunks_reused > first.chunks / 2
        # An interrupted snapshot has no manifest. The next one finds its packs by their indexes.
        await fill_table(primary, 20000)
        third = await snapshot(primary, stores)
        for store in stores.values():
            del store.objects[f"snapshots/{third.summary.id}"]
        fourth = await snapshot(primary, stores)
        assert fourth.sent < third.sent / 2
        # Packs that are on one store only are not reused.
        for name in ("S1", "S2"):
            for key in [key for key in stores[name].objects if key.startswith("packs/")]:
                del stores[name].objects[key]
        fifth = await snapshot(primary, stores)
        assert fifth.chunks_reused == 0
        log = await read_file_log(primary)
        async with recover_server({"S1": stores["S1"]}, log, Latest()) as (_, sql):
            assert await sql(COUNT) == await primary.sql(COUNT)


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["down", "slow"])
async def test_store_that_is_down_or_slow_does_not_delay_a_snapshot(fault: str) -> None:
    stores = three_stores()
    if fault == "down":
        stores["S2"].down = True
    else:
        stores["S2"].delay = math.inf
    async with cluster(18) as primary:
        await fill_table(primary)
        info = await snapshot(primary, stores)
        assert set(info.missing) == {"S2"}
        assert f"snapshots/{info.summary.id}" in info.missing["S2"]
        assert not stores["S2"].objects
        again = await snapshot(primary, stores)
        assert again.chunks_reused > 0
        log = await read_file_log(primary)
        stores["S2"].down, stores["S2"].delay = False, 0
        async with recover_server(stores, log, Latest()) as (_, sql):
            assert await sql(COUNT) == await primary.sql(COUNT)
        with pytest.raises(NotFound, match="no snapshot"):
            async with recover_server(stores, log, Latest(), only="S2"):
                pass


async def test_snapshot_needs_its_packs_on_two_stores_and_its_wal() -> None:
    stores, steps = three_stores(), []

    class Steps(NoProgress):
        def step(self, name: str, text: str, **_: object) -> None:
            steps.append(name)

    async with cluster(18) as primary:

        async def take(settled: Callable[[Lsn], Awaitable[None]]) -> None:
            vault = Vault(stores, KEYRING, CLOCK)
            async with await ReplicationLink.connect(primary.dsn(), application_name="snapshot") as link:
                await take_snapshot(link, vault, settled=settled, needed_log=whole_log, clock=CLOCK, progress=Steps())

        async def too_early(lsn: Lsn) -> None:
            raise AssertionError("the snapshot must wait for its packs before its WAL")

        async def never(lsn: Lsn) -> None:
            raise Unavailable(f"the log stops before {lsn}")

        stores["S2"].down = stores["S3"].down = True
        taking = asyncio.create_task(take(too_early))
        await until(lambda: "snapshot-settle" in steps or taking.done(), "end of the backup")
        refused = stores["S2"].refused
        await until(lambda: stores["S2"].refused >= refused + 3 or taking.done(), "further attempts")
        taking.cancel()
        with pytest.raises(asyncio.CancelledError):
            await taking
        stores["S2"].down = False
        with pytest.raises(Unavailable, match="the log stops"):
            await take(never)
        assert any(key.startswith("packs/") for key in stores["S2"].objects)
        assert not any(key.startswith("snapshots/") for store in stores.values() for key in store.objects)


class DeletedLog(WholeLog):
    async def presence(self, *, enough: int) -> Mapping[str, Presence]:
        return {"wal/1/7": Presence(frozenset(), frozenset({"S1", "S2", "S3"}), frozenset())}


async def test_snapshot_needs_the_log_that_it_begins_with() -> None:
    stores = three_stores()
    ranges: list[tuple[Lsn, Lsn]] = []

    async def settled(lsn: Lsn) -> None:
        return

    async def deleted_log(start: Lsn, stop: Lsn) -> WholeLog:
        ranges.append((start, stop))
        return DeletedLog()

    async def unreadable(start: Lsn, stop: Lsn) -> WholeLog:
        raise Damaged("the log does not read")

    async with cluster(18) as primary:
        vault = Vault(stores, KEYRING, CLOCK)
        async with await ReplicationLink.connect(primary.dsn(), application_name="snapshot") as link:
            with pytest.raises(Unavailable, match="segments of the log were deleted"):
                await take_snapshot(
                    link, vault, settled=settled, needed_log=deleted_log, clock=CLOCK, progress=NoProgress()
                )
            ((start, stop),) = ranges
            assert start < stop
            assert not any(key.startswith("snapshots/") for store in stores.values() for key in store.objects)
            with pytest.raises(Unavailable, match="the log does not read"):
                await take_snapshot(
                    link, vault, settled=settled, needed_log=unreadable, clock=CLOCK, progress=NoProgress()
                )
            assert all(any(key.startswith("snapshots/") for key in store.objects) for store in stores.values())


class BitFlippingLink(ReplicationLink):
    """Changes one bit of the data that the primary sent."""

    async def base_backup(
        self, *, label: str, fast: bool = True, previous: bytes | None = None
    ) -> AsyncIterator[BackupEvent]:
        flipped = False
        async for event in super().base_backup(label=label, fast=fast, previous=previous):
            data = bytes(event.data) if isinstance(event, ArchiveData) else b""
            if not flipped and b"customer" in data:
                flipped = True
                yield ArchiveData(data.replace(b"customer", b"Customer", 1))
            else:
                yield event


async def test_snapshot_with_transmission_errors_is_refused() -> None:
    stores = three_stores()
    async with cluster(18) as primary:
        await fill_table(primary, 10)
        vault = Vault(stores, KEYRING, CLOCK)

        async def settled(lsn: Lsn) -> None:
            return

        async with await BitFlippingLink.connect(primary.dsn(), application_name="snapshot") as link:
            with pytest.raises(Damaged, match="did not arrive as the server sent it"):
                await take_snapshot(
                    link, vault, settled=settled, needed_log=whole_log, clock=CLOCK, progress=NoProgress()
                )
        assert not any(key.startswith("snapshots/") for store in stores.values() for key in store.objects)
