"""Recovery while a store stalls during a download, and while the disk fills up."""

from __future__ import annotations

import asyncio
import json
import os
import shutil
from contextlib import suppress
from pathlib import Path

import pytest

from tests.support.fault_proxy import Fault, FaultProxy
from tests.support.postgres.cluster import small_disk
from tests.support.sites.protect_process import NAMES, Site, commit_clients, site
from threefold.recover.folder.marker import MARKER
from threefold.storage.stores.open_store import StoreConfig

MB = 2**20


async def _protected(env: Site) -> None:
    """Create a snapshot and a log of more than one pack and segment, from data that cannot be compressed."""
    await env.primary.sql(
        "CREATE TABLE load AS SELECT i, string_agg(gen_random_uuid()::text, '') AS noise"
        " FROM generate_series(1, 500) i, generate_series(1, 1200) GROUP BY i"
    )
    await env.done("snapshot")
    await env.primary.sql("INSERT INTO load SELECT i + 1000, noise FROM load")


@pytest.mark.slow
async def test_stalled_store_is_replaced_and_reported() -> None:
    async with site() as env:
        proxies = {name: FaultProxy(env.stores[name].port) for name in NAMES}
        for name, proxy in proxies.items():
            proxy.__enter__()
            env.ports[name] = proxy.port
        try:
            env.configure()
            await env.protect()
            async with commit_clients(env) as clients:
                await _protected(env)
                await clients.progress(30)
                await env.whole()
            for process in env.processes:
                process.kill()
            env.destroy_primary()
            proxies["S1"].do(Fault.STALL)
            began = asyncio.get_running_loop().time()
            result = await env.recover()
            took = asyncio.get_running_loop().time() - began
            await clients.check_commits()
            assert await env.primary.sql("SELECT count(*) FROM load") == [(1000,)]
            assert proxies["S1"].stalled > 0  # S1 received a request and began its response
            assert took < StoreConfig("S1", "s3://any/where").bulk_timeout  # without waiting for its timeout
            assert any("S1 is slow" in note for note in result["notes"]), result["notes"]
            assert result["bytes_from"]["S2"] + result["bytes_from"]["S3"] > 5 * MB
        finally:
            for proxy in proxies.values():
                proxy.__exit__(None, None, None)


@pytest.mark.slow
async def test_recovery_on_a_full_disk_reports_it_and_can_be_continued() -> None:
    with small_disk(600) as disk:
        async with site() as env:
            proxies = {name: FaultProxy(env.stores[name].port) for name in NAMES}
            for name, proxy in proxies.items():
                proxy.__enter__()
                env.ports[name] = proxy.port
            try:
                env.configure()
                await env.protect()
                async with commit_clients(env) as clients:
                    await _protected(env)
                    await clients.progress(30)
                    for _ in range(12):  # the log is fetched during the restore, and has to take longer
                        await env.primary.sql("SELECT pg_logical_emit_message(true, '', repeat('x', 15000000))")
                    await env.whole()
                for process in env.processes:
                    process.kill()
                env.destroy_primary()
                for proxy in proxies.values():
                    proxy.do(Fault.DELAY, seconds=2.0)  # extends each step, so that the disk can be filled during it
                into = disk / "data"
                for step in ("restore", "fetch-wal"):
                    command = env.run("recover", "--into", into, "--json")
                    await command.wait_for_output(f'"step": "{step}"')
                    filler = _fill(disk)
                    assert await command.ended() == 1, step
                    error = json.loads(command.output.splitlines()[-1])
                    assert error["error"] == f"the disk of {into} is full", error
                    assert "free disk space and run the same command again" in error["hint"]
                    assert json.loads((into / MARKER).read_text())["finished"] is False
                    assert not (into / "recovery.signal").exists()  # PostgreSQL must not start in an unfinished folder
                    filler.unlink()
                for proxy in proxies.values():
                    proxy.heal()
                result = await env.recover(into=into)
                assert any("contains an unfinished recovery: continuing it" in note for note in result["notes"])
                assert result["bytes_fetched"] < 10 * MB  # the files from before the disk was full are kept
                await clients.check_commits()
                assert await env.primary.sql("SELECT count(*) FROM load") == [(1000,)]
                env.primary.server.kill()
            finally:
                for proxy in proxies.values():
                    proxy.__exit__(None, None, None)


def _fill(disk: Path) -> Path:
    """Fill the disk up to the last half megabyte."""
    filler = disk / "filler"
    with filler.open("wb") as file:
        while (room := shutil.disk_usage(disk).free - MB // 2) > 0:
            with suppress(OSError):  # the recovery may write at the same time
                os.posix_fallocate(file.fileno(), file.tell(), room)
                file.seek(room, os.SEEK_CUR)
    return filler
