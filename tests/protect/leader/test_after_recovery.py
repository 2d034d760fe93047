"""A recovered primary continues the same log with a new epoch and a new timeline, without losing changes."""

from __future__ import annotations

import asyncio
import os
import shutil
import signal
from contextlib import suppress

import psycopg
import pytest

from tests.support.postgres.cluster import Cluster
from tests.support.sites.protect_process import Site, commit_clients, site, until
from tests.support.sites.recovery import new_tablespace
from tests.support.waiting import Polls
from threefold.kernel.lsn import Lsn
from threefold.postgres.server.process import Server
from threefold.storage.quorum.recovery_reader import read_extent


@pytest.mark.slow
@pytest.mark.parametrize(("megabytes", "times"), [(1, 2), (64, 1)])
async def test_recovered_primary_continues_the_log_and_the_old_one_does_not(megabytes: int, times: int) -> None:
    async with site(wal_segment_size=megabytes * 2**20) as env:
        await env.protect()
        old, copy = env.primary, env.primary.folder / "old"
        async with commit_clients(env) as clients:
            await clients.progress(30)
            await env.done("snapshot")
            await clients.progress(100)
            clients.pause()
            await new_tablespace(old, "fast")  # the recovery rewrites its record, which is no other history
            await env.whole()
            old.server.kill()
            shutil.copytree(old.server.data_dir, copy, symlinks=True)
            for process in env.processes:
                process.kill()
            await env.recover()
            await clients.check_commits()
            for timeline in range(2, 2 + times):
                protecting = await env.protect()
                assert "new part" not in protecting.output
                await env.sync()
                clients.resume()
                await clients.progress(100)
                _, found, _ = await env.log_end()
                assert found == timeline
                clients.pause()
                env.destroy_primary()
                protecting.kill()
                await env.recover()
                await clients.check_commits()
        # The old primary returns at its address, and a person chooses it. Then it is promoted to its own timeline 2.
        # A new part of the log begins, and the stores keep the previous part.
        end, *_ = await env.log_end()
        env.primary.server.kill()
        env.primary = Cluster(Server(old.server.binaries, copy, old.server.port, settings=old.server.settings), copy)
        await env.primary.server.start()
        refusing = env.begin_protecting()
        await refusing.wait_for_output("this primary was replaced")
        refusing.kill()
        protecting = await env.protect("--take-over")
        await protecting.wait_for_output("does not descend from the log's timeline")
        protecting.kill()
        await env.primary.server.stop("immediate")
        (copy / "standby.signal").touch()
        await env.primary.server.start()
        await env.primary.server.promote()
        await env.protect()
        async with env.parts() as parts:
            first = await read_extent(parts.stores, parts.keyring, parts.clock, part=0)
            newest = await read_extent(parts.stores, parts.keyring, parts.clock)
        assert first.end == end
        assert newest.part > 0
        env.primary.server.kill()


@pytest.mark.slow
async def test_incomplete_record_longer_than_log_segments() -> None:
    """With 1 MB WAL segments, the fork is far inside log segments that were already complete."""
    async with site(wal_segment_size=2**20, settings={"max_wal_size": "1GB"}) as env:
        await env.protect()
        async with commit_clients(env) as clients:
            await clients.progress(30)
            await env.done("snapshot")
            await clients.progress(30)
            clients.pause()
            start, _, _ = await env.log_end()
            await _kill_in_the_middle_of_a_record(env)
            async for _ in Polls("20 MB of one incomplete record in the log"):
                end, _, _ = await env.log_end()
                if end - start > 20 * 2**20:
                    break
            for process in env.processes:
                process.kill()
            env.destroy_primary()
            result = await env.recover()
            assert Lsn.parse(result["recovered_to"]) - start < 2**20
            await clients.check_commits()
            await env.protect()
            await env.sync()
            clients.resume()
            await clients.progress(50)
            for _ in range(40):  # complete segments on both timelines at the same positions
                await env.primary.sql(
                    "SELECT pg_logical_emit_message(false, 'load', repeat(md5(random()::text), 40000))"
                )
            await clients.quiet()
            await env.whole(waiting_bytes=0)  # a commit needs only two stores, and S2 alone is read
            env.destroy_primary()
            for process in env.processes:
                process.kill()
            await env.recover("--from", "S2")
            await clients.check_commits()


async def _kill_in_the_middle_of_a_record(env: Site) -> None:
    """Write a record of 200 MB, stop its writer half-way, and kill the primary once the log has the first part."""
    start, _, _ = await env.log_end()
    pg_wal = env.primary.server.data_dir / "pg_wal"
    writer = await psycopg.AsyncConnection.connect(env.primary.dsn(), autocommit=True)
    message = "SELECT pg_logical_emit_message(false, 'load', repeat('0123456789abcdef', 12000000))"
    writing = asyncio.create_task(writer.execute(message))  # type: ignore[arg-type]
    newest = max(pg_wal.glob("0000*"))
    while int(max(pg_wal.glob("0000*")).name, 16) < int(newest.name, 16) + 60:
        await asyncio.sleep(0)
    os.kill(writer.info.backend_pid, signal.SIGSTOP)
    assert not writing.done()

    async def arrived() -> bool:
        end, _, _ = await env.log_end()
        return bool(end > start + 40 * 2**20)

    await until(arrived, "most of the record in the log")
    env.primary.server.kill()
    with suppress(psycopg.OperationalError):
        await writing
