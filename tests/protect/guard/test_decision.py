"""Without a limit, commits wait until a person decides: the way out, the last alert, and `threefold guard --now`."""

from __future__ import annotations

import asyncio
import re
import signal

import psycopg
import pytest

from tests.support.postgres.cluster import PASSWORD
from tests.support.sites.guarded import declared, guard_is_ready, guarded
from tests.support.waiting import Polls, until
from threefold.protect.guard.guard_process import guard_pid
from threefold.protect.primary.active_site import RESERVE_SESSION
from threefold.settings.sections.sections import load

pytestmark = pytest.mark.slow


async def test_a_decision_lasts_until_the_protection_is_back() -> None:
    async with guarded(max_wait="forever", files=False, alerts='heartbeat = "{url}"') as system:
        here = system.here
        await until(lambda: system.hook.heartbeats, "heartbeat")
        assert not (await here.done("guard", "--now"))["going_on"]

        system.protect.signal(signal.SIGHUP)  # its terminal is closed
        last = await system.alert("fault_began", "protection")
        assert last["summary"].startswith("nobody can save: the protection service has ended")
        assert "threefold guard --now" in last["hint"]
        await system.protect.ended()
        waiting = await here.primary.begin_unconfirmed("INSERT INTO uploads VALUES ('waits')")
        async for _ in Polls("a status that says so"):
            await (status := here.run("status")).ended()
            if "Nobody can save. crm: unprotected" in status.output:
                break
        assert "threefold guard --now" in status.output
        assert "--release" in status.output

        assert (await here.done("guard", "--now"))["going_on"]
        await waiting
        await here.primary.sql("INSERT INTO uploads VALUES ('goes on')")
        await system.alert("fault_began", "guard")
        assert not (await declared(here)).limited

        system.protect = await here.protect()
        await system.protected_again()
        await until(lambda: guard_pid(load(here.config)) is None, "end of the guard")
        await system.alert("fault_ended", "protection")
        system.protect.kill()
        (await here.primary.begin_unconfirmed("INSERT INTO uploads VALUES ('waits again')")).cancel()


async def test_a_decision_on_an_idle_system_holds_for_the_next_commit() -> None:
    async with guarded(max_wait="forever", alerts='heartbeat = "{url}"') as system:
        here = system.here
        await until(lambda: system.hook.heartbeats, "heartbeat")
        for store in here.stores.values():
            store.stop()
        decided = await here.done("guard", "--now")
        assert (decided["going_on"], decided["stores_answer"]) == (True, False)
        await system.alert("fault_began", "protection")
        heartbeats = system.hook.heartbeats
        await here.primary.sql("INSERT INTO uploads VALUES ('goes on')")
        await system.alert("fault_began", "guard")
        assert system.hook.heartbeats == heartbeats
        for store in here.stores.values():
            store.resume()
        await system.protected_again()
        await until(lambda: system.hook.heartbeats > heartbeats, "heartbeat after the outage")


async def test_a_guard_starts_and_acts_while_waiting_commits_have_all_connections() -> None:
    async with guarded(files=False, settings={"max_connections": "12"}) as system:
        here = system.here
        system.guard.kill()
        system.protect.kill()
        connections = []
        with pytest.raises(psycopg.OperationalError, match="too many clients"):  # noqa: PT012
            while True:
                connections.append(await psycopg.AsyncConnection.connect(here.primary.dsn(), autocommit=True))
        commits = [each.execute("INSERT INTO uploads VALUES (%s)", (str(n),)) for n, each in enumerate(connections)]
        here.run("guard", log="guard")
        await asyncio.gather(*commits)
        for each in connections:
            await each.close()


async def test_the_guard_follows_its_settings_and_says_when_it_ends() -> None:
    async with guarded(files=False) as system:
        here, limited = system.here, system.here.config.read_text()
        here.config.write_text(limited.replace('"5s"', '"soon"'))
        await system.guard.wait_for_output("the guard keeps its settings")
        system.protect.kill()
        await here.primary.sql("INSERT INTO uploads VALUES ('despite invalid settings')")
        await system.alert("fault_began", "guard")

        here.config.write_text(limited)
        first, _ = system.guard, await system.start_guard()  # a second guard replaces the first
        assert await first.ended() == 0
        await here.primary.sql("INSERT INTO uploads VALUES ('after a restart')")
        system.guard.kill()
        assert "the guard has ended" in (await system.alert("fault_began", "guard-not-acting"))["summary"]

        here.config.write_text(limited.replace('"5s"', '"forever"'))
        system.protect = await here.protect()
        await system.protected_again()  # without any guard

        async def withdrawn() -> bool:
            return not (await declared(here)).limited

        await until(withdrawn, "withdrawal of the limit")
        guard = here.run("guard", log="guard")
        await guard.wait_for_output('"forever"')
        here.config.write_text(limited)
        await guard_is_ready(here)
        assert (await declared(here)).limited


async def test_a_guard_that_cannot_log_in_says_so_and_takes_the_new_password() -> None:
    async with guarded(files=False) as system:
        here, file = system.here, system.here.home / "password"
        file.touch(mode=0o600)
        file.write_text(PASSWORD)
        here.config.write_text(here.config.read_text().replace("env:PRIMARY_PASSWORD", "file:password"))
        await until(lambda: system.guard.output.count('"guarding"') == 2, "new settings")
        await here.primary.sql("ALTER ROLE threefold PASSWORD 'rotated'")
        end_reserves = "SELECT pg_terminate_backend(pid, 60000) FROM pg_stat_activity WHERE application_name = %s"
        await here.primary.sql(end_reserves, (RESERVE_SESSION,))  # with one, the guard would need no new login
        system.protect.kill()
        commit = await here.primary.begin_unconfirmed("INSERT INTO uploads VALUES ('waits')")
        assert "cannot take a standby's place" in (await system.alert("fault_began", "guard-not-acting"))["summary"]
        file.write_text("rotated")
        await commit
        assert "cannot watch the primary" not in system.guard.output


async def test_a_decision_is_refused_at_once_if_commits_wait_for_a_standby_of_the_user() -> None:
    async with guarded(max_wait="forever", files=False) as system:
        primary = system.here.primary
        await primary.sql("ALTER SYSTEM SET synchronous_standby_names = 'FIRST 2 (threefold, own)'")
        del primary.server.settings["synchronous_standby_names"]  # the command line would override the SQL
        await primary.server.stop("fast", timeout=50)
        await primary.server.start()
        waiting = await primary.begin_unconfirmed("INSERT INTO uploads VALUES ('waits')")
        await (decision := system.here.run("guard", "--now")).ended()
        said = " ".join(decision.output.split())
        assert "(not own)" in said
        for statement in re.findall(r"(?:ALTER SYSTEM|SELECT) [^;]+", said):
            await primary.sql(statement)
        await waiting
