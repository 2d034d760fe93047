"""`threefold status` reports "protected" only while each commit waits for two stores, whatever ends that state.

The command's function runs in this process, because starting Python for each call takes a second.
"""

from __future__ import annotations

import asyncio
import json
import os
import signal
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any
from unittest.mock import patch

import psycopg
import pytest

from tests.support.fault_proxy import Fault, FaultProxy
from tests.support.postgres.cluster import PASSWORD
from tests.support.sites.protect_process import SYNC, Process, Site, site, until
from tests.support.waiting import HANG_S
from threefold.cli.status import run as status
from threefold.cli.status.options import StatusOptions

# (statement that ends protection, statement that restores it, user whose commits then do not wait for the stores)
SETTINGS = [
    ("ALTER SYSTEM SET synchronous_standby_names = ''", f"ALTER SYSTEM SET synchronous_standby_names = '{SYNC}'", ""),
    ("ALTER SYSTEM SET synchronous_commit = local", "ALTER SYSTEM RESET synchronous_commit", ""),
    ("ALTER ROLE app SET synchronous_commit = 'OFF'", "ALTER ROLE app RESET synchronous_commit", "app"),
    ("ALTER DATABASE crm SET synchronous_commit = 0", "ALTER DATABASE crm RESET synchronous_commit", "app"),
    (
        "ALTER ROLE app IN DATABASE crm SET synchronous_commit = local",
        "ALTER ROLE app IN DATABASE crm RESET synchronous_commit",
        "app",
    ),
    ("ALTER ROLE ALL SET synchronous_commit = off", "ALTER ROLE ALL RESET synchronous_commit", "app"),
]


async def _run(options: StatusOptions) -> None:
    """The command subtracts its processor time from its timeout. Here that is the time of all earlier tests."""
    with patch("threefold.health.status.collector._MIN_TIMEOUT_S", 3.0):
        await status._status(options)


class StatusCommand:
    """The text and JSON output of `threefold status` for a site."""

    def __init__(self, env: Site, capsys: pytest.CaptureFixture[str]) -> None:
        self._env = env
        self._capsys = capsys
        os.environ.update(env.environment())

    async def facts(self) -> dict[str, Any]:
        self._capsys.readouterr()
        await _run(StatusOptions(config=self._env.config, as_json=True))
        answer: dict[str, Any] = json.loads(self._capsys.readouterr().out.splitlines()[-1])
        assert answer["protected"] == (answer["state"] == "protected"), answer
        assert not answer["protected"] or answer["protection"] in {"protected", "degraded"}, answer
        return answer

    async def is_protected(self) -> bool:
        return bool((await self.facts())["protected"])

    async def unprotected_reasons(self) -> str:
        """Neither output claims protection. Returns the reasons."""
        answer = await self.facts()
        assert not answer["protected"], answer
        await _run(StatusOptions(config=self._env.config))
        text = self._capsys.readouterr().out
        state = text.removeprefix("Nobody can save. ")
        assert state.startswith(("crm: unprotected", "crm: unknown", "crm: degraded")), text
        assert "each save is on two" not in text
        assert "would lose no save" not in text
        return "; ".join(reason["text"] for reason in answer["reasons"])

    async def until_protected(self) -> None:
        await until(self.is_protected, "protection")

    async def until_unprotected(self, reason: str) -> str:
        async def ended() -> bool:
            answer = await self.facts()
            return not answer["protected"] and reason in answer["reasons"][0]["text"]

        await until(ended, reason)
        return await self.unprotected_reasons()


async def _commit(env: Site, user: str) -> None:
    more = {"user": user, "dbname": "crm"} if user else {}
    async with await psycopg.AsyncConnection.connect(env.primary.dsn(**more), autocommit=True) as connection:
        await connection.execute("SELECT pg_logical_emit_message(true, 'test', '')")


async def _run_sql(env: Site, *statements: str) -> None:
    """Run the statements without waiting for the stores. Returns once new sessions have the settings."""
    loaded = "SELECT pg_conf_load_time()"
    before = await env.primary.sql(loaded)
    async with await psycopg.AsyncConnection.connect(env.primary.dsn(), autocommit=True) as connection:
        await connection.execute("SET synchronous_commit = local")
        for statement in (*statements, "SELECT pg_reload_conf()"):
            await connection.execute(statement.encode())

    async def reloaded() -> bool:
        return await env.primary.sql(loaded) != before

    await until(reloaded, "reload")


@asynccontextmanager
async def protected_site(capsys: pytest.CaptureFixture[str]) -> AsyncIterator[tuple[Site, Process, StatusCommand]]:
    async with site() as env:
        server = env.primary.server
        for name in ("synchronous_standby_names", "wal_keep_size"):
            del server.settings[name]  # command-line settings would override ALTER SYSTEM
        await server.stop("fast")
        await server.start()
        await env.primary.set(synchronous_standby_names=SYNC)
        protecting = await env.protect()
        status_command = StatusCommand(env, capsys)
        await status_command.until_protected()
        yield env, protecting, status_command


@pytest.mark.slow
async def test_settings_and_processes_that_end_protection_are_reported(capsys: pytest.CaptureFixture[str]) -> None:
    async with protected_site(capsys) as (env, protecting, status_command):
        await _run_sql(env, f"CREATE ROLE app LOGIN PASSWORD '{PASSWORD}'", "CREATE DATABASE crm")
        for count, (done, undone, user) in enumerate(SETTINGS, start=1):
            await _run_sql(env, done)
            await _until_logged(protecting, "saves no longer wait for the stores", count)
            reasons = await status_command.unprotected_reasons()
            assert "do not wait for the stores" in reasons, (done, reasons)
            protecting.signal(signal.SIGSTOP)
            async with asyncio.timeout(HANG_S):
                await _commit(env, user)  # succeeds without the DRaaS server, so the statement ended protection
            protecting.signal(signal.SIGCONT)
            await _run_sql(env, undone)
            await _until_logged(protecting, "saves wait for the stores again", count)
            await status_command.until_protected()
        assert protecting.output.count("saves no longer wait for the stores") == len(SETTINGS)

        protecting.signal(signal.SIGSTOP)
        assert "is suspended" in await status_command.unprotected_reasons()
        protecting.signal(signal.SIGCONT)
        await status_command.until_protected()
        protecting.kill()
        assert "has ended" in await status_command.unprotected_reasons()
        await _lose_slot(env)
        assert "no longer keeps the WAL" in await status_command.unprotected_reasons()


async def _until_logged(process: Process, text: str, count: int) -> None:
    """The DRaaS server queries the primary once a second, so it misses a state that lasts less."""
    await until(lambda: process.output.count(text) >= count, f"{text!r} {count} times", HANG_S, lambda: process.output)


async def _lose_slot(env: Site) -> None:
    await _run_sql(env, "ALTER SYSTEM SET max_slot_wal_keep_size = '1MB'")

    async def lost() -> bool:
        await _run_sql(
            env, "SELECT pg_logical_emit_message(false, 'test', 'x')", "SELECT pg_switch_wal()", "CHECKPOINT"
        )
        return (await env.primary.sql("SELECT wal_status FROM pg_replication_slots")) == [("lost",)]

    await until(lost, "lost slot")


@pytest.mark.slow
async def test_missing_and_full_stores_end_protection(capsys: pytest.CaptureFixture[str]) -> None:
    async with protected_site(capsys) as (env, _, status_command):
        stopped = [env.stores[name] for name in ("S2", "S3")]
        stopped[1].stop()
        answer = await status_command.facts()
        assert (answer["protected"], answer["protection"]) == (True, "degraded")
        assert _states(answer)["S3"] == "silent"
        stopped[0].stop()
        assert "S2 does not answer" in await status_command.unprotected_reasons()
        for store in stopped:
            store.resume()
        await status_command.until_protected()

        for store in stopped:
            store.kill()
        assert "S2 does not answer" in await status_command.unprotected_reasons()
        for store in stopped:  # the stores answer but refuse writes, as with full disks
            store.min_free = 2**60
            store.start()
            await store.ready()
        assert "S3 takes no writes" in await status_command.until_unprotected("S3 takes no writes")


def _states(answer: dict[str, Any]) -> dict[str, str]:
    return {line["name"]: line["state"] for line in answer["leader"]["stores"]}


@pytest.mark.slow
async def test_unreachable_primary_makes_the_protection_unknown(capsys: pytest.CaptureFixture[str]) -> None:
    async with site() as env:
        with FaultProxy(env.primary.server.port, raw=True) as link:
            text = env.config.read_text()
            env.config.write_text(text.replace(f"port={env.primary.server.port} ", f"port={link.port} "))
            await env.protect()
            status_command = StatusCommand(env, capsys)
            await status_command.until_protected()

            async def leader_reports_no_problem() -> bool:  # status uses its last report when the primary is silent
                commits = (await env.leader()).commits
                return commits is not None and commits.answered_s is not None and not commits.problems

            await until(leader_reports_no_problem, "report of the leader")
            link.do(Fault.BLACK_HOLE)
            await status_command.until_unprotected("cannot query the primary")
            answer = await status_command.facts()
            assert answer["protection"] == "unknown", answer["reasons"]
            assert answer["reasons"][0]["since"]
            check = env.run("status", "--check")
            await check.ended()
            assert check.output.startswith("THREEFOLD UNKNOWN - crm: cannot query the primary"), check.output
            assert len(check.output.splitlines()) == 1


@pytest.mark.slow
async def test_a_server_that_waits_for_the_stores_at_its_start_has_not_ended(
    capsys: pytest.CaptureFixture[str],
) -> None:
    starting = "is starting, and does not lead yet"
    async with site() as env:
        status_command, first = StatusCommand(env, capsys), await env.protect()
        await env.sync()
        first.kill()
        for name in ("S2", "S3"):
            env.stores[name].kill()
        second = env.begin_protecting()
        await env.status_when(lambda found: starting in str(found["reasons"]))
        assert "has ended" not in await status_command.unprotected_reasons()
        check = env.run("check")
        await check.ended()
        assert starting in check.output
        second.kill()
        assert "has ended" in await status_command.unprotected_reasons()
