"""Two stores are away, and work goes on. The third store gets the log and the files, and a recovery uses them."""

from __future__ import annotations

import random
import shutil
from datetime import timedelta

import pytest

from tests.support.sites.guarded import Guarded, guarded
from tests.support.waiting import until
from threefold.storage.files.set_stores import SetStores
from threefold.storage.files.single_files import open_with_single_copies
from threefold.storage.quorum.single_copies import SINGLE
from threefold.storage.stores.store import list_keys
from threefold.storage.vault.retention import RetentionPolicy
from threefold.upkeep.prune.outdated_singles import delete_outdated_singles

pytestmark = pytest.mark.slow
_ROWS = "SELECT path FROM uploads ORDER BY path"


async def _upload(system: Guarded, name: str, size: int = 100) -> None:
    (system.uploads / name).parent.mkdir(exist_ok=True)
    (system.uploads / name).write_bytes(random.Random(name).randbytes(size))
    await system.here.primary.sql(f"INSERT INTO uploads VALUES ('{name}')")


def _files(system: Guarded) -> dict[str, bytes]:
    files = (path for path in system.uploads.rglob("*") if path.is_file())
    return {str(path.relative_to(system.uploads)): path.read_bytes() for path in files}


async def _single_keys(system: Guarded) -> set[str]:
    async with system.here.parts() as parts:
        return await list_keys(parts.stores["S3"], SINGLE) or set()


async def _third_store_has_all(system: Guarded) -> None:
    [(wal_end,)] = await system.here.primary.sql("SELECT (pg_current_wal_flush_lsn() - '0/0')::int8")

    async def has_wal() -> bool:
        return any(int(key[-16:], 16) >= wal_end for key in await _single_keys(system) if ".wal." in key)

    async def has_files() -> bool:
        async with system.here.parts() as parts:
            stores = SetStores({"S3": parts.stores["S3"]}, parts.keyring, parts.clock, "uploads")
            async with open_with_single_copies(stores) as catalogue:
                versions = [chosen.version for chosen in catalogue.select(catalogue.moment_at(None))]
        sizes = {version.path.decode(): version.size for version in versions if version.chunks}
        return sizes == {name: len(content) for name, content in _files(system).items()}

    await until(has_wal, "WAL on the third store", 60, output=system.output)
    await until(has_files, "files on the third store", 60, output=system.output)


async def test_the_saves_and_files_of_an_outage_come_back_from_the_store_that_answered() -> None:
    async with guarded() as system:
        here = system.here
        await _upload(system, "protected")
        await _upload(system, "replaced")
        away = [here.stores["S1"], here.stores["S2"]]
        for store in away:
            store.kill()
        for number in range(40):  # more than the windows of the log and of the journal
            await _upload(system, f"outage/{number}")
        await _upload(system, "large", 20 * 2**20)
        await _third_store_has_all(system)
        assert not (await here.done("status"))["protected"]

        # The processes restart without a quorum, and continue.
        system.lose_processes()
        system.begin_guard()
        system.start_agent()
        (system.uploads / "replaced").write_bytes(b"its second content")
        await _upload(system, "after a restart")
        await _third_store_has_all(system)

        rows = await here.primary.sql(_ROWS)
        files = _files(system)
        here.destroy_primary()
        system.lose_processes()
        shutil.rmtree(system.uploads)
        away[0].start()
        await away[0].ready()
        result = await here.recover()
        assert await here.primary.sql(_ROWS) == rows
        assert _files(system) == files
        assert any("come from S3 alone" in note for note in result["notes"])


async def test_prune_deletes_the_single_copies_after_the_end_of_their_period() -> None:
    async with guarded() as system:
        here = system.here
        away = [here.stores["S1"], here.stores["S2"]]
        for store in away:
            store.kill()
        await _upload(system, "outage")
        await _third_store_has_all(system)
        for store in away:
            store.start()
        await system.protected_again()
        await here.done("prune")
        assert await _single_keys(system), "the files agent may still have a backlog"
        async with here.parts() as parts:
            policy = RetentionPolicy(timedelta(days=7), grace=timedelta())

            async def is_empty() -> bool:
                await delete_outdated_singles(parts.stores, parts.keyring, parts.clock, policy)
                return not await _single_keys(system)

            await until(is_empty, "end of the single copies")
