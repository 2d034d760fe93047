"""A standby follows what an administrator does on the primary, repairs its replay, or says why it cannot."""

from __future__ import annotations

import json
import os
import shutil
from collections.abc import Awaitable, Callable
from contextlib import suppress
from pathlib import Path

import psutil
import pytest

from tests.support.postgres.cluster import BOTH
from tests.support.sites import warm_standby
from tests.support.sites.protect_process import Site, site, until
from tests.support.sites.two_sites import AWAY, two_sites
from tests.support.sites.warm_standby import cluster_of, fence_log, flushed_lsn, query_standby, running_standby
from threefold.features.failover.switching.standby_manager import StandbyManager
from threefold.features.standby import standby_restore as standby_copy
from threefold.features.standby import standby_runner as standby_server
from threefold.features.standby.warm_standby import Standby
from threefold.kernel.clock import SystemClock
from threefold.kernel.errors import ThreefoldError
from threefold.kernel.report import discard_event
from threefold.postgres.server.data_folders import links
from threefold.recover.server_settings import server_files

pytestmark = pytest.mark.slow


class Kept:
    """A standby with the rounds of its agent."""

    def __init__(self, env: Site, standby: Standby) -> None:
        self.env, self.standby = env, standby
        self.manager = StandbyManager(standby, SystemClock(), discard_event)
        self.streams = True

    async def until(self, done: Callable[[], Awaitable[bool]], what: str) -> None:
        async def after_a_round() -> bool:
            try:
                await self.manager.keep(self.env.primary.dsn() if self.streams else None)
                return await done()
            except ThreefoldError as error:
                self.manager.failed(error)
                return False

        await until(after_a_round, what, 90, lambda: f"{self.manager.copy}: {self.standby.server.log_tail()}")

    async def follows(self) -> None:
        target = await flushed_lsn(self.env)

        async def there() -> bool:
            position = await self.standby.runner.position()
            return position.replayed >= target and position.streaming == self.streams and self.manager.copy.ready

        await self.until(there, f"the replay of {target}")


async def _create_tablespace(env: Site, name: str) -> Path:
    folder, owner = env.primary.folder / name, env.primary.server.account
    folder.mkdir(mode=0o700)
    os.chown(folder, owner.uid, owner.gid)
    await env.primary.sql(f"CREATE TABLESPACE {name} LOCATION '{folder}'")
    await env.primary.sql(f"CREATE TABLE in_{name} TABLESPACE {name} AS SELECT generate_series(1, 100) id")
    return folder


@pytest.mark.parametrize("major", BOTH)
async def test_new_tablespaces_stay_in_the_folders_of_the_standby(major: int) -> None:
    async with site(major) as env, running_standby(env) as standby:
        await env.protect()
        await env.done("snapshot")
        built = await _create_tablespace(env, "built")
        kept = Kept(env, standby)
        await kept.follows()
        streamed = await _create_tablespace(env, "streamed")
        await kept.follows()
        kept.streams = False
        await kept.follows()
        dropped = await _create_tablespace(env, "dropped")
        await env.primary.sql("DROP TABLE in_dropped")
        await env.primary.sql("DROP TABLESPACE dropped")
        await kept.follows()
        assert not any(dropped.iterdir())
        kept.streams = True  # streaming repeats the segment, with the original records
        await env.primary.sql("INSERT INTO in_streamed VALUES (0)")
        await kept.follows()

        env.primary.server.kill()
        shutil.rmtree(built)
        shutil.rmtree(streamed)
        await standby.promotion.complete(*await fence_log(env))
        await standby.promotion.promote(settings={"synchronous_standby_names": ""})
        standby.server.kill()  # a crash recovery replays the records again
        await standby.server.start()
        counts = "SELECT (SELECT count(*) FROM in_built), (SELECT count(*) FROM in_streamed)"
        assert await query_standby(standby, counts) == [(100, 101)]
        own = standby.data_dir.with_name("data-tablespaces")
        assert sorted(links(standby.data_dir).values()) == sorted(own.iterdir())
        assert len(links(standby.data_dir)) == 2
        env.primary = cluster_of(standby)
        await _create_tablespace(env, "promoted")


async def test_stopped_replay_is_repaired(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(standby_server, "_RESUME_INTERVAL_S", 0.2)
    async with site(18) as env, running_standby(env) as standby:
        await env.protect()
        await env.primary.sql("CREATE TABLE t AS SELECT 1 x")
        await env.done("snapshot")
        kept = Kept(env, standby)
        await kept.follows()

        env.primary.server.settings["max_locks_per_transaction"] = "200"
        await env.primary.server.stop()
        await env.primary.server.start()

        async def paused_while_streaming() -> bool:
            position = await standby.runner.position()
            return position.paused and position.streaming

        await until(paused_while_streaming, "a pause")
        await kept.follows()

        next(each for each in psutil.Process(standby.server.pid).children() if "startup" in each.cmdline()[0]).suspend()
        await env.primary.sql("INSERT INTO t VALUES (2)")
        await kept.follows()

        standby.server.kill()
        (standby.data_dir / "pg_logical" / "replorigin_checkpoint").write_text("every start fails now")
        await kept.follows()

        await standby.runner.stop()
        for segment in (standby.data_dir / "pg_wal").glob("0*"):
            segment.unlink()
        kept = Kept(env, standby)  # an agent rebuilds only once an hour
        kept.streams = False
        await kept.follows()
        assert await query_standby(standby, "SELECT count(*) FROM t") == [(2,)]


async def test_a_reload_on_the_primary_neither_restarts_a_smaller_standby_nor_locks_its_agent_out(monkeypatch) -> None:
    monkeypatch.delitem(warm_standby.QUICK, "shared_buffers")
    monkeypatch.setattr(server_files, "memory_bytes", lambda: 20 * 2**20)
    async with site(18) as env, running_standby(env) as standby:
        await env.protect()
        await env.done("snapshot")
        await Kept(env, standby).follows()
        pid, conf = standby.server.pid, standby.data_dir / "postgresql.auto.conf"
        await env.primary.set(default_transaction_isolation="serializable")

        async def adopted() -> bool:
            await standby.tidy(await standby.settings.read_newer())
            return "serializable" in conf.read_text()

        await until(adopted, "the new setting")
        await env.primary.sql("CREATE TABLE t AS SELECT 1 x")
        await Kept(env, standby).follows()
        assert standby.server.pid == pid


async def test_a_standby_that_ends_after_the_move_of_a_database_does_not_replay_it_twice() -> None:
    async with site(18) as env, running_standby(env) as standby:
        await env.protect()
        await _create_tablespace(env, "fast")
        await env.primary.sql("CREATE DATABASE shop")
        await env.primary.sql("CREATE TABLE orders AS SELECT 1 x", dbname="shop")
        await env.done("snapshot")
        kept = Kept(env, standby)
        await kept.follows()
        await env.primary.sql("ALTER DATABASE shop SET TABLESPACE fast")
        await _create_tablespace(env, "later")  # its replay ends the standby
        await kept.follows()
        assert await cluster_of(standby).sql("SELECT x FROM orders", dbname="shop") == [(1,)]


async def test_unfinished_standby_cannot_start(monkeypatch: pytest.MonkeyPatch) -> None:
    async def killed(*_: object, **__: object) -> None:
        raise InterruptedError

    async with site(18) as env, running_standby(env) as standby:
        await env.protect()
        await env.done("snapshot")
        monkeypatch.setattr(standby_copy, "record_at", killed)
        with suppress(InterruptedError):
            await standby.prepare()
        with pytest.raises(ThreefoldError, match=r"could not find the database system|pg_control"):
            await standby.server.start()


async def test_faults_and_differences_of_a_standby_are_reported() -> None:
    archive = {"archive_mode": "on", "archive_command": "cp %p /nonexistent/archive/%f"}
    async with two_sites(settings=archive) as sites:
        here, standby = sites.here, sites.cluster(AWAY)
        agent = await sites.agent()
        hba = here.primary.server.data_dir / "pg_hba.conf"
        hba.write_text(f"host all mallory all reject\n{hba.read_text()}")
        await here.primary.set(work_mem="7MB", max_files_per_process="777")
        await here.primary.server.stop()
        await here.primary.server.start()
        await here.primary.sql("CREATE TABLE t ()")
        await sites.ready()
        await standby.sql("SELECT pg_wal_replay_pause()")
        await here.primary.sql("SELECT pg_switch_wal()")

        async def both_faults() -> bool:
            check = here.run("status", "--check")
            await check.ended()
            return all(text in check.output for text in ("WARNING", "pg_wal_replay_pause()", "cannot archive"))

        await until(both_faults, "a warning", 60, sites.output)
        assert "pg_wal_replay_resume" in (await here.refused("failover", "--planned"))["hint"]

        here.primary.server.kill()
        blocker = sites.folders[AWAY] / "postgresql.auto.conf.new"
        blocker.mkdir()  # the agent cannot write the standby's settings
        switch = here.run("failover", "--yes", "--until", "serving", "--json")
        await until(lambda: f"cannot write {blocker}" in switch.output, "the reason", 60, lambda: agent.output)
        blocker.rmdir()
        assert await switch.ended() == 0, switch.output
        listed = " ".join(json.loads(switch.output.splitlines()[-1])["differences"])
        for fact in (f"port {sites.ports[AWAY]}", "cannot write to /nonexistent/archive", "pg_hba.conf begins with"):
            assert fact in listed
        names = ("work_mem", "max_files_per_process", "unix_socket_directories", "wal_keep_size")
        values = [(await standby.sql(f"SHOW {name}"))[0][0] for name in names]
        assert values == ["7MB", "777", str(here.primary.server.socket_dir), "2GB"]
        assert await standby.sql("SELECT auth_method FROM pg_hba_file_rules WHERE user_name = '{mallory}'") == [
            ("reject",)
        ]
