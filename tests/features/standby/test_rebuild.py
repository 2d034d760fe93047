"""An old primary or a diverged copy becomes a standby again, and only differing data is downloaded."""

from __future__ import annotations

import asyncio
import os
from signal import SIGSTOP

import pytest

from tests.support.postgres.cluster import BOTH, Cluster
from tests.support.sites.protect_process import SYNC, Site, site
from tests.support.sites.warm_standby import (
    fence_log,
    flushed_lsn,
    query_standby,
    running_standby,
    standby_manager,
    wait_for_exit,
    wait_for_replay,
)
from tests.support.waiting import HANG_S, until
from threefold.features.standby.log_feeder import ForeignCopy
from threefold.kernel.errors import Refused

pytestmark = pytest.mark.slow

_CHECKPOINTER = "SELECT pid FROM pg_stat_activity WHERE backend_type = 'checkpointer'"
_BACKUP = "SELECT FROM pg_stat_progress_basebackup"
_FILL = "INSERT INTO t SELECT g, repeat(md5(g::text), 30) FROM generate_series(1, 20000) g"


def _configure(env: Site, port: int) -> None:
    env.configure()
    with env.config.open("a") as file:
        file.write(f'\n[recovery]\nsite = "recovery"\nstandby = "warm"\nlisten = "127.0.0.1:{port}"\n')


@pytest.mark.parametrize("major", BOTH)
async def test_old_primary_is_rebuilt_without_its_unconfirmed_changes(major: int) -> None:
    async with site(major, settings={"autovacuum": "off"}) as env, running_standby(env) as standby:
        await env.protect()
        await env.primary.sql("CREATE TABLE t (x int, y text)")
        await env.primary.sql(_FILL)
        await env.done("snapshot")
        await standby.prepare()
        await standby.runner.start(env.primary.dsn())
        await wait_for_replay(standby, await flushed_lsn(env))

        old = env.primary
        env.processes[0].kill()
        end, timeline = await fence_log(env)
        await standby.promotion.complete(end, timeline)
        await standby.promotion.promote(settings={"synchronous_standby_names": SYNC})
        # The old primary continues without protection. Its new changes are not confirmed.
        unprotected = "SET synchronous_commit = local;"
        await old.sql(f"{unprotected} INSERT INTO t VALUES (-1, 'never acknowledged')")
        await old.sql(f"{unprotected} UPDATE t SET y = 'diverged' WHERE x < 100")

        # Commits of the new primary wait until it is protected.
        env.primary = Cluster(standby.server, standby.data_dir.parent)
        waiting = asyncio.create_task(query_standby(standby, "INSERT INTO t VALUES (-2, 'waits for protection')"))
        await env.primary.until_waiting("SyncRep")
        assert not waiting.done()
        env.configure()
        await env.protect()
        await asyncio.wait_for(waiting, HANG_S)
        await query_standby(standby, "INSERT INTO t VALUES (-3, 'protected')")
        await env.done("snapshot")

        async with env.parts() as parts:
            old_site = standby_manager(parts, env, old.server.data_dir, old.server.port)
            with pytest.raises(Refused, match="not a standby of Threefold"):
                await old_site.prepare()
            with pytest.raises(Refused, match="is running"):
                await old_site.prepare(rebuild=True)
            old.server.kill()
            result = await old_site.demote()  # after a kill, its files must be rebuilt
            assert result.how == "rebuilt"
            assert "not shut down cleanly" in result.why
            assert 0 < result.bytes_fetched < result.bytes_needed / 3, result
            await old_site.runner.start(standby.runner.conninfo)
            at = (await standby.runner.position()).replayed
            await wait_for_replay(old_site, at)
            assert (await old_site.runner.position()).timeline == 2
            rows = await query_standby(old_site, "SELECT x FROM t WHERE x < 0 ORDER BY x")
            assert rows == [(-3,), (-2,)]
            assert await query_standby(old_site, "SELECT count(*) FROM t WHERE y = 'diverged'") == [(0,)]

            # Planned switch back: the primary is shut down cleanly, and its files are kept.
            await standby.runner.stop()
            end, timeline = await fence_log(env)
            await old_site.promotion.complete(end, timeline)
            promoted = await old_site.promotion.promote(settings={"synchronous_standby_names": ""})
            assert promoted.timeline == 3
            result = await standby.demote()
            assert (result.how, result.why) == ("kept", "")
            await standby.runner.start(old_site.runner.conninfo)
            await query_standby(old_site, "INSERT INTO t VALUES (-4, 'on the third timeline')")
            await wait_for_replay(standby, (await old_site.runner.position()).replayed)
            assert await query_standby(standby, "SELECT x FROM t WHERE x = -4") == [(-4,)]
            assert (await standby.runner.position()).timeline == 3
            await old_site.runner.close()


async def test_diverged_standby_is_detected_and_rebuilt() -> None:
    async with site(18) as env, running_standby(env) as standby:
        await env.protect()
        await env.primary.sql("CREATE TABLE t (x int, y text)")
        await env.done("snapshot")
        await standby.prepare()
        await standby.runner.start(env.primary.dsn())
        await wait_for_replay(standby, await flushed_lsn(env))
        await standby.runner.follow(None)
        await standby.runner.stop()
        # The standby is started as an independent primary on the same timeline.
        signal = standby.data_dir / "standby.signal"
        signal.unlink()
        with pytest.raises(Refused, match="not the data folder of a standby"):
            await standby.runner.start(None)
        await standby.server.start()
        await query_standby(standby, "SET synchronous_commit = local; INSERT INTO t VALUES (1, 'diverged')")
        await standby.runner.stop()
        signal.touch()
        await env.primary.sql("INSERT INTO t VALUES (2, 'protected')")
        env.primary.server.kill()
        end, timeline = await fence_log(env)
        with pytest.raises(ForeignCopy, match="differs from the log"):
            await standby.promotion.complete(end, timeline)
        result = await standby.prepare()
        assert result.how == "rebuilt"
        assert result.bytes_fetched < result.bytes_needed / 2
        await standby.promotion.complete(end, timeline)
        assert await query_standby(standby, "SELECT x FROM t") == [(2,)]
        await standby.runner.stop()
        await wait_for_exit(standby)


async def _crash_during(env: Site, standby, snapshot):
    """Kills the standby while the snapshot waits for its checkpoint. Returns the snapshot's result."""
    [(checkpointer,)] = await query_standby(standby, _CHECKPOINTER)
    os.kill(checkpointer, SIGSTOP)
    running = asyncio.create_task(snapshot)
    await until(lambda: query_standby(standby, _BACKUP), "base backup", output=lambda: env.processes[-1].output)
    standby.server.kill()
    await standby.runner.stop()
    return await running


@pytest.mark.parametrize("major", BOTH)
async def test_snapshot_of_the_standby_can_be_restored_and_the_primary_replaces_a_lost_standby(major: int) -> None:
    async with site(major) as env, running_standby(env) as standby:
        _configure(env, standby.runner.place.port)
        await env.protect()
        await env.primary.sql("CREATE TABLE t (x int, y text)")
        first = await env.done("snapshot")  # without a standby yet
        assert first["from"] == "primary"
        await standby.prepare()
        await standby.runner.start(env.primary.dsn())
        await env.primary.sql(_FILL)
        await env.primary.sql("CHECKPOINT")
        await wait_for_replay(standby, await flushed_lsn(env))
        taken = await env.done("snapshot")
        assert taken["from"] == "standby"
        assert (await env.done("snapshot", "--from", "primary"))["from"] == "primary"
        await env.primary.sql("INSERT INTO t VALUES (-1, 'after it')")
        crashed = await _crash_during(env, standby, env.refused("snapshot", "--from", "standby"))
        assert (crashed["kind"], crashed["exit_code"]) == ("Unavailable", 1)
        assert crashed["error"].startswith("the connection to the standby was lost")
        await standby.runner.start(env.primary.dsn())
        assert (await _crash_during(env, standby, env.done("snapshot")))["from"] == "primary"
        assert "the connection to the standby was lost" in env.processes[-1].output
        failed = await env.refused("snapshot", "--from", "standby")
        assert failed["error"].startswith("cannot connect to the standby")
        env.destroy_primary()
        env.processes[0].kill()
        done = await env.recover("--snapshot", taken["id"])
        assert done["snapshot"] == taken["id"]
        assert await env.primary.sql("SELECT count(*) FROM t") == [(20001,)]
        conf = (env.primary.server.data_dir / "postgresql.auto.conf").read_text()
        assert "threefold_standby" not in conf
        assert await env.primary.sql("SHOW primary_conninfo") == [("",)]
