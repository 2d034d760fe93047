"""The fence of a catch-up with real servers: the old primary runs on, and confirms nothing more."""

from __future__ import annotations

import asyncio
import re
import shutil
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import replace
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest

from tests.support.ports import free_port
from tests.support.postgres.cluster import QUICK, Cluster, folder
from tests.support.sites.protect_process import SYNC, Site, site, until
from threefold.kernel.crypto.sealed_document import nonce_from
from threefold.kernel.errors import Fenced, Refused, Unavailable
from threefold.kernel.features import Feature
from threefold.kernel.lsn import Lsn
from threefold.kernel.process.tasks import cancel_and_wait
from threefold.postgres.server.process import Server
from threefold.postgres.wal.layout import segment_name
from threefold.protect.components import active_site_reader
from threefold.protect.leader import leader_loop
from threefold.protect.leader.catch_up_fence import FenceDeps, FencedLog, fence_for
from threefold.protect.leader.replica_rules import Replica
from threefold.protect.primary.primary_facts import STARTED_SQL
from threefold.storage.quorum import degraded, kept_data
from threefold.storage.quorum.recovery_reader import read_extent, read_wal

SEGMENT = 2**20


@asynccontextmanager
async def _cluster() -> AsyncIterator[tuple[Site, Cluster, FenceDeps]]:
    """A primary, and a replica that receives nothing. The dsn names both."""
    async with site(wal_segment_size=SEGMENT) as here:
        old, home = here.primary, folder("tf-replica-")
        home.chmod(0o777)
        settings = {**QUICK, "synchronous_standby_names": SYNC, "wal_retrieve_retry_interval": "50ms"}
        server = Server(old.server.binaries, home / "data", free_port(), socket_dir=home / "socket", settings=settings)
        here.servers.append(server)
        hosts = f"host=127.0.0.1,127.0.0.1 port={old.server.port},{server.port}"
        here.config.write_text(here.config.read_text().replace(f"host=127.0.0.1 port={old.server.port}", hosts))
        await here.protect()
        await old.sql("CREATE TABLE notes (text text)")
        options = ("-D", server.data_dir, "-d", old.dsn(), "-c", "fast", "--no-sync")
        await asyncio.to_thread(old.run, "pg_basebackup", *options)
        (server.data_dir / "standby.signal").touch()
        await server.start()
        await old.sql("INSERT INTO notes VALUES ('confirmed')")
        async with here.parts() as parts:
            read_site = active_site_reader(parts)
            active = (await read_site()).site
            deps = FenceDeps(parts.stores, parts.keyring, parts.clock, parts.registry.gate, read_site, active)
            yield here, Cluster(server, home), deps


async def _seen(replica: Cluster) -> Replica:
    query = f"SELECT {STARTED_SQL}, system_identifier, pg_last_wal_replay_lsn()::text FROM pg_control_system()"
    ((started, system, replayed),) = await replica.sql(query)
    return Replica("second", started, system % 2**64, 1, b"", Lsn.parse(replayed))


async def _replay(deps: FenceDeps, log: FencedLog, replica: Cluster, surplus_of: Cluster | None = None) -> None:
    """Gives the replica the fenced log, or all WAL of another server."""
    extent, pg_wal = log.extent, replica.server.data_dir / "pg_wal"
    parts = read_wal(deps.stores, deps.keyring, deps.clock, extent, start=extent.start, end=extent.end)
    wal = b"".join([data async for _, _, data in parts])
    for offset in range(0, len(wal), SEGMENT):
        name, data = segment_name(1, (extent.start + offset) // SEGMENT, SEGMENT), wal[offset : offset + SEGMENT]
        if surplus_of is not None:
            data = (surplus_of.server.data_dir / "pg_wal" / name).read_bytes()
        (pg_wal / "new").write_bytes(data.ljust(SEGMENT, b"\0"))
        shutil.chown(pg_wal / "new", pg_wal.stat().st_uid)
        (pg_wal / "new").rename(pg_wal / name)
    replayed = "SELECT WHERE pg_last_wal_replay_lsn() >= %s::pg_lsn"
    await until(lambda: replica.sql(replayed, (str(log.replay_to),)), "replay")


async def _until_beacon_says(here: Site, words: str, unconfirmed: asyncio.Task[Any] | None = None) -> None:
    """``unconfirmed``: a commit of the old primary, which must go on waiting."""

    async def says() -> bool:
        assert not (unconfirmed and unconfirmed.done()), "a commit of the fenced primary has returned"
        leader = await here.leader()
        return leader is not None and words in leader.reason

    await until(says, f"beacon with {words!r}", output=lambda: here.processes[-1].output)


@pytest.mark.parametrize("surplus", [pytest.param(False, marks=pytest.mark.slow), True])
async def test_only_the_promoted_replica_confirms_after_the_fence(surplus: bool) -> None:
    async with _cluster() as (here, replica, deps):
        (protecting,), old = here.processes, here.primary
        await _check_refusals(here, deps, await _seen(replica))
        log = await fence_for(deps, await _seen(replica))
        assert not log.ready
        waiting = await old.begin_unconfirmed("INSERT INTO notes VALUES ('unconfirmed')")
        await _replay(deps, log, replica, old if surplus else None)
        seen = await _seen(replica)
        assert (await fence_for(deps, seen)).ready
        await _until_beacon_says(here, "second has caught up", waiting)

        await replica.sql("SELECT pg_promote()")
        await replica.sql("INSERT INTO notes VALUES ('promoted')")
        notes = {text for (text,) in await replica.sql("SELECT text FROM notes")}
        assert notes == {"confirmed", "promoted", *(["unconfirmed"] if surplus else [])}
        with pytest.raises(Refused, match="was promoted since"):
            await fence_for(deps, seen)  # a request that is carried out late

        assert "new part" not in protecting.output
        fork = (replica.server.data_dir / "pg_wal" / "00000002.history").read_text().split()[1]
        began = re.findall(r"leading.*timeline\W+2\W+at\W+(\w+/\w+)", protecting.output)[0]
        assert Lsn.parse(began) > Lsn.parse(fork), "another heir with this fork would continue slot 0"

        protecting.kill()
        here.configure()  # only the old primary
        here.begin_protecting()
        await _until_beacon_says(here, "does not continue the log's timeline 2", waiting)
        assert not waiting.done()
        await cancel_and_wait(waiting)


@pytest.mark.slow
async def test_the_way_back_from_a_replica_that_was_promoted_by_hand() -> None:
    async with _cluster() as (here, replica, deps):
        await _replay(deps, await fence_for(deps, await _seen(replica)), replica)
        assert (await fence_for(deps, await _seen(replica))).ready
        await replica.sql("SELECT pg_promote()")
        await replica.sql("INSERT INTO notes VALUES ('stray')")
        await replica.server.stop()
        await _until_beacon_says(here, "name only it in [system] dsn")
        here.processes[-1].kill()
        await here.begin_protecting("--take-over").wait_for_output("not leading for this primary")
        here.processes[-1].kill()
        here.configure()  # only the first server
        await here.protect("--take-over")
        await here.primary.sql("INSERT INTO notes VALUES ('protected again')")


async def _check_refusals(here: Site, deps: FenceDeps, seen: Replica) -> None:
    """None of them stops the primary."""

    async def held_back(_: Feature) -> str:
        return "an old process runs"

    _, _, epoch = await here.log_end()
    for other, words in (
        (replace(seen, system_identifier=7), "another database"),
        (replace(seen, timeline=2, history=f"1\t{seen.replayed}\n".encode()), "it left timeline 1"),
        (replace(seen, replayed=Lsn(8)), "the log only begins"),
    ):
        with pytest.raises(Refused, match=words):
            await fence_for(deps, other)
    with pytest.raises(Refused, match="the active site is"):
        await fence_for(replace(deps, site="elsewhere"), seen)
    with pytest.raises(Unavailable, match="an old process runs"):
        await fence_for(replace(deps, gate=held_back), seen)
    spool = degraded.Declaration(epoch, 1, seen.replayed, "2026-11-24T12:00:00+00:00", "dr1", 0)
    await _declare(deps, spool)
    with pytest.raises(Unavailable, match="on the disk of dr1"):
        await fence_for(deps, seen)
    await _declare(deps, replace(spool, end=seen.replayed))
    assert (await here.log_end())[2] == epoch


@pytest.mark.slow
async def test_no_heir_is_named_if_a_store_is_emptied_during_the_take_over(monkeypatch) -> None:
    async with _cluster() as (here, replica, deps):
        emptied = AsyncMock(side_effect=Unavailable("S1 lost its data"))
        monkeypatch.setattr(kept_data, "stores_with_their_data", emptied)
        with pytest.raises(Unavailable, match="lost its data"):
            await fence_for(deps, await _seen(replica))
        assert not (await read_extent(deps.stores, deps.keyring, deps.clock, lambda _: None)).found.heirs
        await here.primary.sql("INSERT INTO notes VALUES ('the old primary goes on')")


async def _declare(deps: FenceDeps, declaration: degraded.Declaration) -> None:
    body = degraded.encode(declaration, deps.keyring, nonce_from(deps.clock.new_id()))
    await deps.stores["S1"].create(declaration.key, body)


@pytest.mark.slow
async def test_the_old_primary_continues_after_an_abandoned_promotion() -> None:
    async with _cluster() as (here, replica, deps):
        old = here.primary
        assert not (await fence_for(deps, await _seen(replica))).ready
        waiting = await old.begin_unconfirmed("INSERT INTO notes VALUES ('the catch-up was killed')")
        await _until_beacon_says(here, "second catches up")
        await waiting

        await _replay(deps, await fence_for(deps, await _seen(replica)), replica)
        assert (await fence_for(deps, await _seen(replica))).ready
        waiting = await old.begin_unconfirmed("INSERT INTO notes VALUES ('the replica was never promoted')")
        here.processes[-1].kill()
        await here.begin_protecting().wait_for_output("not leading for this primary")
        await _until_beacon_says(here, "threefold protect --take-over")
        assert not waiting.done()
        here.processes[-1].kill()
        overruling = await here.protect("--take-over")
        await waiting

        # The option does not overrule later fences.
        await _replay(deps, await fence_for(deps, await _seen(replica)), replica)
        assert (await fence_for(deps, await _seen(replica))).ready
        waiting = await old.begin_unconfirmed("INSERT INTO notes VALUES ('fenced again')")
        await overruling.wait_for_output("second has caught up")
        assert not waiting.done()
        await cancel_and_wait(waiting)


async def test_an_earlier_catch_up_is_not_blamed_for_the_fence_of_another_server(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def lead(_: Lsn, *, claimed: Callable[[int], None], **__: object) -> None:
        claimed(9)
        raise Fenced("another protection service started epoch 10")

    async def catch_up_in_epoch_8(_: object, __: int, after: int) -> tuple[bool, bool]:
        assert after > 8
        return False, False

    monkeypatch.setattr(leader_loop, "wait_for_catch_up", catch_up_in_epoch_8)
    loop: Any = leader_loop.LeaderLoop(Mock(spool=None), Mock(), Mock(dsn="host=db"), Mock(), None)
    loop._connector, loop._new_parts = AsyncMock(), AsyncMock()
    loop._run = lambda **_: loop._begin(Mock(lead=lead), Mock(), may_begin_part=False)
    with pytest.raises(Fenced):
        await loop.run(take_over=True, timeouts=Mock())
