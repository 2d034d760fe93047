"""A replaced machine sends one message, gives no harmful hint, and is retired by one command. With real servers."""

from __future__ import annotations

import os
import re
import signal
import socket
from pathlib import Path
from unittest.mock import patch

import psycopg
import pytest

from tests.support.postgres.cluster import PASSWORD, SUPERUSER
from tests.support.processes import VERB, Process
from tests.support.sites.guarded import BOTH, Guarded, guarded
from tests.support.sites.other_machine import another_machine
from tests.support.sites.protect_process import Site
from tests.support.waiting import HANG_S, until
from threefold.cli.service.package_removal import Answer, _ask_primary, _wait_obstacle
from threefold.health.alerts import last_alert_sender
from threefold.health.alerts.fault_beacons import read_entries
from threefold.health.alerts.last_alert_sender import LastAlertSender
from threefold.health.facts.fact_table import access_of
from threefold.host.up import leaving
from threefold.host.up.leaving import stores_in_use
from threefold.kernel import local_files
from threefold.kernel.clock import SystemClock
from threefold.settings.home import Home
from threefold.settings.sections.sections import load
from threefold.storage.quorum.announcements import put_announcement
from threefold.storage.quorum.driver import Driver
from threefold.storage.quorum.membership import Membership

pytestmark = pytest.mark.slow
_HARMFUL = re.compile(
    r"(?i)--release|guard --now|reset synchronous_standby_names|synchronous_standby_names (=|to) ''|nobody can save"
    r"|systemctl stop"
)
_APPLICATION = f"""SET synchronous_commit = local; CREATE ROLE "the ""app" LOGIN PASSWORD '{PASSWORD}';
GRANT ALL ON uploads TO PUBLIC; ALTER ROLE "the ""app" SET synchronous_commit = off;
ALTER ROLE "the ""app" SET default_transaction_read_only = off"""


def _start(here: Site, *words: str | Path) -> Process:
    """Starts a command that takes the folder."""
    log = here.home / f"folder-{len(here.processes)}.log"
    process = Process(["-c", VERB, *words], log, {**here.environment(), "PGPASSWORD": PASSWORD})
    here.processes.append(process)
    return process


async def _down(here: Site, *options: str, code: int = 0) -> str:
    admin = ["--admin", SUPERUSER] if options and "--admin" not in options else []
    process = _start(here, "down", here.home, *options, *admin)
    assert await process.ended() == code, process.output
    return " ".join(process.output.split())


async def _replace(system: Guarded) -> Site:
    """Recovers on another machine, which then leads, and has no receivers. The old primary stays stopped."""
    old, new = system.here, another_machine(system.here)
    system.lose_processes()
    await old.primary.sql("SET synchronous_commit = local; INSERT INTO uploads VALUES ('only here')")
    old.primary.server.kill()
    new.config.write_text(new.config.read_text().partition("[alerts]")[0])
    await new.recover()
    await new.protect()
    return new


async def _answer_for_package(here: Site) -> str:
    """Returns what the removal of the package would learn about this site."""
    with patch.dict(os.environ, here.environment()):
        return await _ask_primary(here.config)


async def _settings(here: Site) -> list[tuple[object, ...]]:
    return await here.primary.sql("SELECT pg_read_file('postgresql.auto.conf'), pg_read_file('pg_hba.conf')")


async def test_a_replaced_machine_sends_one_message_and_gives_no_harmful_hint() -> None:
    alerts = 'webhook_messages = "grouped"\nheartbeat = "{url}"'
    async with guarded(files=False, alerts=alerts) as system:
        old, hook = system.here, system.hook
        new = await _replace(system)
        await new.done("snapshot")
        heartbeats, first, earlier = hook.heartbeats, len(old.processes), len(hook.accepted)

        for _ in ("boot", "reboot"):
            await old.primary.server.start()
            commit = await old.primary.begin_unconfirmed("INSERT INTO uploads VALUES (gen_random_uuid())")
            protect, guard = old.begin_protecting("--wait"), old.run("guard")
            await guard.wait_for_output("the guard does not end that")
            await protect.wait_for_output("this primary was replaced")
            await system.alert("fault_began", f"not-production/{socket.gethostname()}")
            for process in (protect, guard):
                os.kill(process.pid, signal.SIGTERM)
                await process.ended()
            old.primary.server.kill()
            with pytest.raises(psycopg.OperationalError):
                await commit

        # The watcher of mass changes leaves production's log alone.
        watcher = old.run("records", "watch")
        await watcher.wait_for_output("not watching: this primary was replaced")
        watcher.kill()

        for running in (False, True):
            if running:
                await old.primary.server.start()
            for words in ("status", "status -v", "status --json", "check", "check -v", "guard --now", "snapshot"):
                await old.run(*words.split()).ended()
            assert "--retire" in await _down(old)
        up = _start(old, "up", old.home, "--admin", SUPERUSER)
        assert await up.ended() == 3
        assert "--retire" in up.output
        assert "--retire" in _wait_obstacle(old.config, await _answer_for_package(old)).hint

        message, *others = hook.accepted[earlier:]
        assert not others, [each["text"] for each in (message, *others)]
        assert "the same host name" in message["summary"]
        assert f"down {old.home} --retire" in message["hint"]
        assert "--take-over" not in message["text"]
        assert hook.heartbeats == heartbeats
        for text in (message["text"], *(" ".join(each.output.split()) for each in old.processes[first:])):
            assert not _HARMFUL.search(text), text
            assert text.count("--take-over") <= text.count("only to give up the successor"), text
        async with new.parts() as parts:  # production ends and repeats only the faults of this log
            entries, _ = await read_entries(access_of(parts))
        assert not [each for each in entries if "replaced" in each.text]


async def test_a_files_agent_that_ends_before_any_judgement_sends_the_one_message() -> None:
    async with guarded(files=False, max_wait="forever") as system:
        old = system.here
        await _replace(system)
        earlier = len(system.hook.accepted)
        old.primary.server.settings = {**old.primary.server.settings, "synchronous_standby_names": BOTH}
        await old.primary.server.start()
        with patch.dict(os.environ, old.environment()), patch.object(last_alert_sender, "_REPLACED_S", HANG_S):
            for _ in range(2):
                await LastAlertSender(load(old.config), "threefold_files", None, SystemClock()).send()
        assert [each["fault"] for each in system.hook.accepted[earlier:]] == [f"not-production/{socket.gethostname()}"]


async def test_one_command_retires_only_a_replaced_machine() -> None:
    async with guarded(files=False) as system:
        old = system.here
        await old.primary.sql(_APPLICATION)
        new = await _replace(system)
        assert "cannot tell whether this database was replaced" in await _down(old, "--retire", code=3)
        await old.primary.server.start()
        production, before = await _settings(new), await _settings(old)

        assert "this database is production" in await _down(new, "--retire", code=3)
        assert "nothing was changed" in await _down(new, "--unretire")
        elsewhere = f"port={new.primary.server.port} user={SUPERUSER}"
        assert "another server" in await _down(old, "--retire", "--admin", elsewhere, code=3)
        assert (await _settings(new), await _settings(old)) == (production, before)

        commit = await old.primary.begin_unconfirmed("INSERT INTO uploads VALUES ('hangs')")
        system.begin_guard()
        await system.guard.wait_for_output("the guard does not end that")
        retired = await _down(old, "--retire")
        assert "This machine is retired" in retired
        assert f"threefold down {old.home} --unretire" in retired
        with pytest.raises(psycopg.OperationalError):
            await commit
        await until(lambda: system.guard.code is not None, "end of the guard")
        assert await _answer_for_package(old) == Answer.FREE
        once = await _settings(old)
        assert "This machine is retired" in await _down(old, "--retire")
        assert await _settings(old) == once

        old.primary.server.kill()
        await old.primary.server.start()
        with pytest.raises(psycopg.OperationalError, match="rejects"):
            psycopg.connect(old.primary.dsn(user='the "app'))
        with pytest.raises(psycopg.errors.ReadOnlySqlTransaction):
            await old.primary.sql("INSERT INTO uploads VALUES ('as the superuser')")
        assert "only here" in old.primary.run("pg_dump", old.primary.dsn()).stdout
        status = await old.done("status")
        assert status["standing"]["only_here"]["transactions"] == 2
        assert "--unretire" in (await old.refused("protect", "--take-over"))["hint"]
        up = _start(old, "up", old.home, "--take-over")
        assert (await up.ended(), "--unretire" in up.output) == (3, True)

        await _down(old, "--unretire")
        assert await _settings(old) == before
        psycopg.connect(old.primary.dsn(user='the "app')).close()

        # After a release, the wait is restored for a transaction that overrides the read-only default.
        server = old.primary.server
        server.kill()
        server.settings = {name: value for name, value in server.settings.items() if "standby_names" not in name}
        await server.start()
        assert "--retire" in await _down(old, "--release")
        await _down(old, "--retire")
        commit = await old.primary.begin_unconfirmed("BEGIN READ WRITE; INSERT INTO uploads VALUES ('forced'); COMMIT")
        await _down(old, "--retire")
        with pytest.raises(psycopg.OperationalError):
            await commit
        assert (await new.done("status"))["standing"]["state"] == "production"

        (old.home / local_files.STORAGE).mkdir()  # the stores now count as those of this folder
        assert "keeps running here, because production uses S1, S2 and S3" in await _down(old, "--retire")

        # S3 keeps production's last beacon after its replacement.
        joint = Membership(1, ("S1", "S2"), "S3", "S4")
        async with new.parts() as parts:
            for membership, used in ((joint, ["S1", "S2", "S3"]), (joint.completed(), ["S1", "S2"])):
                await Driver(parts.stores, parts.clock).run(put_announcement(membership, parts.keyring))
                with patch.dict(os.environ, old.environment()):
                    assert await stores_in_use(Home.at(old.home)) == (used, "")
        with patch.dict(os.environ, old.environment()), patch.object(leaving, "_MEMBERSHIP_TIMEOUT_S", 0):
            used, doubt = await stores_in_use(Home.at(old.home))
        assert (used, bool(doubt)) == (["S1", "S2", "S3"], True)
