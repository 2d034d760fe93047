"""The guard holds its connections before a fault, and they are in nothing's way."""

from __future__ import annotations

import json
import signal
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager, suppress

import pytest

from tests.support.sites.guarded import Guarded, guarded
from tests.support.sites.protect_process import Site
from tests.support.waiting import until
from threefold.kernel.errors import Unavailable
from threefold.postgres.replication.connection import ReplicationLink
from threefold.protect.leader.production_choice import require_production
from threefold.protect.primary.active_site import RESERVE_SESSION

pytestmark = pytest.mark.slow
_RESERVES = f"""
SELECT state, sync_state, sync_priority, flush_lsn, replay_lsn, backend_xmin,
       EXISTS (SELECT FROM pg_replication_slots WHERE active_pid = pid)
FROM pg_stat_replication WHERE application_name = '{RESERVE_SESSION}'
"""
_IDLE = ("startup", "async", 0, None, None, None, False)
_COMMIT = "INSERT INTO uploads VALUES (''); DELETE FROM uploads"


async def _has_reserves(system: Guarded, count: int) -> None:
    async def found() -> bool:
        return await system.here.primary.sql(_RESERVES) == [_IDLE] * count

    await until(found, f"{count} reserves", output=system.output)


async def _without_senders(here: Site, name: str) -> None:
    query = f"SELECT NOT EXISTS (SELECT FROM pg_stat_replication WHERE application_name = '{name}')"

    async def is_gone() -> bool:
        return await here.primary.sql(query) == [(True,)]

    await until(is_gone, f"end of the WAL sender of {name}")


@asynccontextmanager
async def _senders_used_up(here: Site) -> AsyncIterator[None]:
    async with AsyncExitStack() as links:
        with suppress(Unavailable):
            while True:
                await links.enter_async_context(await ReplicationLink.connect(here.primary.dsn(), application_name="x"))
        yield


def _reject(here: Site, *databases: str) -> None:
    """Put lines that reject Threefold's role at the top of pg_hba.conf."""
    rules = here.primary.server.data_dir / "pg_hba.conf"
    rules.write_text("".join(f"host {each} threefold all reject\n" for each in databases) + rules.read_text())


@pytest.mark.parametrize("major", [18, 15])
async def test_commits_return_after_a_reload_of_pg_hba_conf_that_rejects_the_role(major: int) -> None:
    async with guarded(major) as system:
        here = system.here
        await _has_reserves(system, 2)
        status = await here.status_when(lambda status: status["protection"] == "protected")
        assert not status["guard_stands_in"]
        _reject(here, "all", "replication")
        await here.primary.sql("SELECT pg_reload_conf()")
        system.protect.kill()
        await here.primary.sql(_COMMIT)
        assert await system.stand_ins() == ["threefold"] * 2
        await system.alert("fault_began", "guard")


async def test_commits_return_after_a_restart_without_the_lines_for_replication() -> None:
    async with guarded() as system:
        here = system.here
        await _has_reserves(system, 2)
        _reject(here, "replication")
        system.guard.signal(signal.SIGSTOP)  # its reserves cannot answer, and the shutdown does not wait for them
        await here.primary.server.stop("fast", timeout=50)
        system.guard.signal(signal.SIGCONT)
        await here.primary.server.start()
        await here.primary.sql(_COMMIT)
        assert await system.stand_ins() == ["threefold"] * 2


async def test_commits_return_when_the_wal_senders_are_used_up() -> None:
    async with guarded() as system:
        here = system.here
        await _has_reserves(system, 2)
        async with _senders_used_up(here):
            system.protect.kill()
            await _without_senders(here, "threefold")
            async with _senders_used_up(here):
                await here.primary.sql(_COMMIT)
                assert await system.stand_ins() == ["threefold"] * 2
        system.protect = await here.protect("--wait")
        await system.protected_again()
        await _has_reserves(system, 2)


async def test_a_snapshot_and_the_draas_server_take_the_wal_senders_of_the_reserves() -> None:
    async with guarded(max_wait="10m") as system:
        here = system.here
        await _has_reserves(system, 2)
        async with _senders_used_up(here):
            await here.done("snapshot")
        await _has_reserves(system, 2)
        async with _senders_used_up(here):
            system.protect.kill()
            await _without_senders(here, "threefold")
            async with _senders_used_up(here):
                system.protect = await here.protect("--wait")
                await here.primary.sql(_COMMIT)
                assert await system.stand_ins() == []


async def test_the_check_that_a_server_is_production_takes_the_wal_sender_of_a_reserve() -> None:
    async with guarded(max_wait="10m") as system:
        await _has_reserves(system, 2)
        async with _senders_used_up(system.here), system.here.parts() as parts:
            assert await require_production(parts, "prune") is not None


async def test_without_any_login_the_cause_and_the_sql_come_first() -> None:
    async with guarded(files=False) as system:
        here = system.here
        names = here.primary.server.settings.pop("synchronous_standby_names")  # the command line would override the SQL
        await here.primary.sql(f"ALTER SYSTEM SET synchronous_standby_names = '{names}'")
        _reject(here, "all", "replication")
        await here.primary.server.stop("fast", timeout=50)
        await here.primary.server.start()
        assert await system.protect.ended(120) == 2

        status = await here.status_when(lambda status: status["way_out"])
        assert "the protection service failed" in status["reasons"][0]["text"]
        assert "pg_hba.conf" in status["reasons"][0]["text"]
        assert "guard --now" not in json.dumps(status)
        alert = await system.alert("fault_began", "guard-not-acting")
        assert "pg_hba.conf" in alert["summary"]
        assert alert["hint"].startswith(status["way_out"])
        assert "guard --now" not in json.dumps(alert)
        error = await here.refused("guard", "--now")
        assert "pg_hba.conf" in error["error"]
        assert error["hint"].startswith(status["way_out"])

        for statement in status["way_out"].partition("on the primary: ")[2].split(";")[:-1]:
            await here.primary.sql(statement)
        await here.primary.sql(_COMMIT)


async def test_without_a_wal_sender_no_guard_is_offered() -> None:
    async with guarded(max_wait="forever", files=False) as system:
        here = system.here
        system.protect.kill()
        await _without_senders(here, "threefold")
        async with _senders_used_up(here):
            status = await here.status_when(lambda status: status["way_out"])
            assert "ALTER SYSTEM" in status["way_out"]
            assert "guard --now" not in status["way_out"]
            error = await here.refused("guard", "--now")
            assert "no WAL sender" in error["error"]
            assert error["hint"].startswith(status["way_out"])
