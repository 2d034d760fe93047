"""A warm standby of a `site` (protect_process.py), managed by the process of the test.

async with standby_of(here) as standby:
    await standby.prepare()
    await standby.runner.start(here.primary.dsn())
"""

from __future__ import annotations

import shutil
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

from tests.support.ports import free_port
from tests.support.postgres.cluster import Cluster, folder
from tests.support.sites.protect_process import Site, until
from tests.support.sites.recovery import RecordedProgress
from threefold.features.standby.standby_restore import CopyDeps
from threefold.features.standby.standby_runner import StandbyPlace
from threefold.features.standby.warm_standby import Standby
from threefold.kernel.errors import ThreefoldError
from threefold.kernel.lsn import Lsn
from threefold.protect.components import Components
from threefold.storage.quorum.constants import QUORUM
from threefold.storage.quorum.driver import Driver
from threefold.storage.quorum.leader_change import fence
from threefold.storage.quorum.objects import Codec
from threefold.storage.quorum.recovery_reader import agreed_format
from threefold.storage.quorum.slot_view import Scope
from threefold.storage.quorum.store_status import read_store_statuses

QUICK = {"fsync": "off", "shared_buffers": "16MB", "logging_collector": "off"}


def standby_manager(parts: Components, here: Site, data_dir: Path, port: int, **more: Any) -> Standby:
    """Returns a standby manager like that of an agent. Another one may use the same folder later."""
    place = StandbyPlace("recovery", data_dir, "127.0.0.1", port, here.primary.dsn(), QUICK)
    stores, progress = more.pop("stores", parts.stores), more.pop("progress", RecordedProgress())
    return Standby(place, CopyDeps(stores, parts.keyring, parts.clock, progress, parts.binaries, **more))


@asynccontextmanager
async def running_standby(here: Site, **more: Any) -> AsyncIterator[Standby]:
    home = folder("tf-standby-")
    async with here.parts() as parts:
        standby = standby_manager(parts, here, home / "data", free_port(), **more)
        try:
            yield standby
        finally:
            await standby.runner.close()
            if (home / "data" / "PG_VERSION").exists():
                standby.server.kill()
            shutil.rmtree(home, ignore_errors=True)


def cluster_of(standby: Standby) -> Cluster:
    return Cluster(standby.server, standby.data_dir.parent)


async def query_standby(standby: Standby, query: str) -> list[tuple[Any, ...]]:
    return await cluster_of(standby).sql(query)


async def wait_for_replay(standby: Standby, lsn: Lsn) -> None:
    async def there() -> bool:
        try:
            return (await standby.runner.position()).replayed >= lsn
        except ThreefoldError:
            return False

    await until(there, f"replay of {lsn}", output=standby.server.log_tail)


async def flushed_lsn(here: Site) -> Lsn:
    ((at,),) = await here.primary.sql("SELECT pg_current_wal_flush_lsn()::text")
    return Lsn.parse(at)


async def fence_log(here: Site) -> tuple[Lsn, int]:
    """Fixes the end of the log, as the agent does before it completes the standby."""
    async with here.parts() as parts:
        driver = Driver(parts.stores, parts.clock)
        statuses = await driver.run(read_store_statuses(tuple(parts.stores)))
        form = agreed_format(statuses, parts.keyring, QUORUM)
        codec = Codec(parts.keyring, form.log)
        scope = Scope(tuple(statuses.members), codec, parts.clock.new_id(), QUORUM, form.segment_bytes)
        _, found = await driver.run(fence(scope), timeout_s=30)
        assert found is not None
        return found.end, found.timeline


async def wait_for_exit(standby: Standby) -> None:
    await until(lambda: standby.server.pid is None, "an end of the standby")
