"""One DRaaS server leads at a time, and only for a primary that has all acknowledged changes."""

from __future__ import annotations

import re
import shutil
import signal
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path

import pytest
import zstandard

from tests.support.postgres.cluster import BOTH, Cluster, cluster
from tests.support.sites.protect_process import Site, commit_clients, site
from threefold.postgres.server.process import Server
from threefold.storage.quorum.recovery_reader import read_extent


def _is_readable(body: bytes) -> bool:
    """Whether an object has a zstd frame outside its ciphertext. WAL, pages and manifests are stored in such frames."""
    for frame in re.finditer(re.escape(zstandard.FRAME_HEADER), body):
        with suppress(zstandard.ZstdError):
            plain = zstandard.ZstdDecompressor().decompressobj()
            if plain.decompress(body[frame.start() :]) and plain.eof:
                return True
    return False


async def _check_ciphertext(env: Site, names: tuple[str, str], text: bytes) -> None:
    """No object of these two stores reveals ``text``, or any compressed data."""
    holders = {key: name for name in names for key in await env.objects(name)}
    checked = set()
    async with env.parts() as parts:
        for key, name in holders.items():
            if isinstance(body := await parts.stores[name].read(key), bytes):  # a trim may still be under way
                revealing = text in body or _is_readable(body)
                assert not revealing, f"{name} has received {key} unencrypted"
                checked.add(key.partition("/")[0])
    assert checked >= {"log", "packs", "snapshots"}


@pytest.mark.parametrize("major", BOTH)
async def test_acknowledged_changes_survive_the_loss_of_the_primary_and_a_store(major: int) -> None:
    async with site(major) as env:
        await env.protect()
        await env.primary.sql("CREATE TABLE customers AS SELECT 'Ada Lovelace' AS name")
        async with commit_clients(env) as clients:
            await clients.progress(50)
            await env.done("snapshot")
            await clients.progress(100)
            env.stores["S2"].kill()
            env.stores["S2"].wipe()
            env.destroy_primary()
        for process in env.processes:
            process.kill()
        await _check_ciphertext(env, ("S1", "S3"), b"Ada Lovelace")
        await env.recover()
        await clients.check_commits()


@pytest.mark.slow
async def test_standby_server_takes_over_when_the_leader_is_silent() -> None:
    async with site() as env:
        first = await env.protect()
        async with commit_clients(env) as clients:
            await clients.progress()
            second = env.begin_protecting()
            await second.wait_for_output("a leader may be alive")
            await clients.progress(50)
            assert "leading" not in second.output
            first.kill()
            await second.wait_for_output('"streaming"')
            await clients.progress(50)
            clients.pause()
            await env.same_as_primary()
        leader = await env.leader()
        assert leader is not None
        assert (leader.pid, leader.epoch) == (second.pid, 2)


@pytest.mark.slow
async def test_take_over_option_fences_the_leader_immediately() -> None:
    async with site() as env:
        first = await env.protect()
        async with commit_clients(
            env, pause=0.2
        ) as clients:  # at a pace at which the second server can read to the log's end
            await clients.progress()
            second = env.begin_protecting("--take-over")
            assert await first.ended(300) == 4  # both servers share two cores
            assert '"hint": "this server has stopped and acknowledges nothing more' in first.output
            await second.wait_for_output('"streaming"')
            await clients.progress(50)
            third = env.begin_protecting()  # the beacon of the fenced server is ignored
            await third.wait_for_output("a leader may be alive")
            await clients.progress(50)
            assert second.code is None
            clients.pause()
            await env.same_as_primary()


async def test_suspended_leader_is_fenced_when_it_resumes() -> None:
    async with site() as env:
        first = await env.protect()
        async with commit_clients(env) as clients:
            await clients.progress()
            first.signal(19)
            second = await env.protect("--take-over")
            await clients.progress(50)
            first.signal(18)
            assert await first.ended() == 4
            await clients.progress(50)
            assert second.code is None
            clients.pause()
            await env.same_as_primary()


@asynccontextmanager
async def _replace_primary(env: Site, data: Path, server: Server) -> AsyncIterator[Cluster]:
    """Run another data folder at the primary's address."""
    other = Server(server.binaries, data, server.port, settings=server.settings)
    await other.start()
    before, env.primary = env.primary, Cluster(other, data.parent)
    try:
        yield env.primary
    finally:
        other.kill()
        env.primary = before


async def _check_refused(env: Site, message: str) -> None:
    """`protect` exits with 3 and changes nothing but beacons in the stores."""
    before = [await env.objects(name) for name in env.stores]
    error = await env.refused("protect")
    assert error["exit_code"] == 3, error
    assert message in error["error"], error
    assert [await env.objects(name) for name in env.stores] == before


@pytest.mark.slow
async def test_replaced_primary_begins_a_new_part_and_another_database_is_refused() -> None:
    async with site() as env:
        primary = env.primary
        copy = primary.folder / "copy"
        protecting = await env.protect()
        async with commit_clients(env) as clients:
            await clients.progress()
            clients.pause()
            await primary.server.stop("fast")
            shutil.copytree(primary.server.data_dir, copy, symlinks=True)
            for more in ("further", "promoted", "again"):
                shutil.copytree(copy, primary.folder / more, symlinks=True)
            await primary.server.start()
            clients.resume()
            await clients.progress(200)
        primary.server.kill()
        end, *_ = await env.log_end()
        # The running DRaaS server sees an older copy that lacks acknowledged changes.
        async with _replace_primary(env, copy, primary.server) as older:
            await protecting.wait_for_output('"part": 1')
            await older.sql("CREATE TABLE own AS SELECT 1 AS number")  # returns when two stores have it
            await protecting.wait_for_output("the primary lacks WAL that the stores keep")
        # The older copy has written its own changes past the end of the log, on the same timeline.
        async with _replace_primary(env, primary.folder / "further", primary.server) as further:
            await further.sql("SET synchronous_commit = off; CREATE TABLE other AS SELECT generate_series(1, 200000)")
            await protecting.wait_for_output('"part": 2')
            await further.sql("CREATE TABLE own AS SELECT 2 AS number")
        # The older copy was promoted: its timeline forked before the end of the log.
        (primary.folder / "promoted" / "standby.signal").touch()
        async with _replace_primary(env, primary.folder / "promoted", primary.server) as promoted:
            await promoted.server.promote()
            await protecting.wait_for_output('"part": 3')
        protecting.signal(signal.SIGTERM)  # also ends the snapshot that it takes
        assert await protecting.ended() == 0
        async with cluster(18, fresh=True, settings=primary.server.settings) as other_database:
            env.primary, before = other_database, env.primary
            env.configure()
            await _check_refused(env, "is another database than the protected one")
            env.primary = before
            env.configure()
        await primary.server.start()
        await env.protect("--take-over")
        async with env.parts() as parts:
            first = await read_extent(parts.stores, parts.keyring, parts.clock, part=0)
        assert first.end == end
