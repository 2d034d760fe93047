"""A console on another machine recovers the application from the settings, the stores and the passphrase."""

from __future__ import annotations

import asyncio
import html
import re
import shlex
import shutil
import signal
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import psutil
import pytest

from tests.support.console import RunningConsole, console, request
from tests.support.crm.edge_client import Client
from tests.support.ports import free_port
from tests.support.postgres.cluster import Cluster, folder
from tests.support.service.command import write_secret
from tests.support.sites.protect_process import HANG_S, MASTER, PASSPHRASE, Site, site
from tests.support.undo.server import result_of
from tests.support.waiting import until
from threefold.features.console.recovered_copies import RecoveredCopy
from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.crypto.wrapped_keys import Passphrase, wrap
from threefold.postgres.server.process import Server
from threefold.recover.folder.marker import read_marker

pytestmark = pytest.mark.slow
ACTION = "recover-application"
SETTINGS = """
[[files]]
name = "uploads"
path = "uploads"
[crm]
listen = "127.0.0.1:{port}"
public_url = "http://localhost:{port}"
dsn = "{dsn}"
password = "env:PRIMARY_PASSWORD"
"""


@asynccontextmanager
async def _protected_crm() -> AsyncIterator[tuple[Site, Path]]:
    """Also the settings on the other machine."""
    async with site(settings={"synchronous_standby_names": "FIRST 2 (threefold, threefold_files)"}) as here:
        (here.home / "wrapped.key").touch(mode=0o600)
        (here.home / "wrapped.key").write_bytes(wrap(Keyring(MASTER), Passphrase(PASSPHRASE), salt=bytes(16)))
        here.configure(system='data_dir = "primary"', more=SETTINGS.format(port=free_port(), dsn=here.login()))
        (here.home / "uploads").mkdir()
        await here.protect()
        here.run("files", "run", log="files")
        await here.done("snapshot")
        other = folder("tf-other-")
        here.servers.append(Server(here.primary.server.binaries, other / "primary", here.primary.server.port))
        write_secret(other / "passphrase", PASSPHRASE)
        try:
            yield here, Path(shutil.copy(here.config, other))
        finally:
            for each in other.glob("console/copies/crm/*"):
                RecoveredCopy(each).remove()


def _console(here: Site, config: Path):
    """It has neither the key file nor a password of the database."""
    options = ("--passphrase-file", str(config.with_name("passphrase")))
    return console(here, *options, config=config, env={"PRIMARY_PASSWORD": None})


def _destroy(here: Site) -> None:
    for process in here.processes:
        process.kill()
    here.destroy_primary()
    here.stores["S1"].kill()
    for name in ("uploads", "S1"):
        shutil.rmtree(here.home / name)
    (here.home / "master.key").unlink()


async def _until_offered(running: RunningConsole) -> None:
    async def is_offered() -> bool:
        return "job" in (await running.get(f"/actions/{ACTION}")).hidden_fields

    await until(is_offered, "the end of the leader's reports", HANG_S)


async def _kill_when(running: RunningConsole, job: str, config: Path, reached) -> None:
    """Kills only the command, which leaves its server."""
    await until(reached, "the recovery's progress", HANG_S)
    psutil.Process(int((config.parent / "console/jobs/crm" / Path(job).name / "pid").read_text())).kill()
    await running.ended(job, "interrupted")


async def test_a_console_on_another_machine_recovers_the_application() -> None:
    async with _protected_crm() as (here, config):
        await result_of(here.run("crm", "serve", "--json"))
        link = (await here.done("crm", "invite", "ada@example.com"))["link"]
        ada = Client(link.partition("/join")[0])
        assert (await asyncio.to_thread(ada.enrol, link.partition("#")[2], password="a long sentence")).status == 201
        async with _console(here, config) as running:
            assert "The database still answers" in (await running.get(f"/actions/{ACTION}")).text
        (here.home / "uploads/offer.pdf").write_bytes(b"an offer")
        saved = await asyncio.to_thread(ada.post, "/api/v1/accounts", {"name": "The last customer"})
        assert saved.status == 201, saved.body
        _destroy(here)

        async with _console(here, config) as running:
            await running.ended(job := await running.start("recover"))
            assert read_marker(config.parent / "console/copies/crm" / Path(job).name / "data").isolated
            await _until_offered(running)
            form = (await running.get(f"/actions/{ACTION}")).hidden_fields
            assert (await request(running.url(f"/actions/{ACTION}"), form | {"name": "other"})).status == 422
            result = await running.ended(await running.start(ACTION))
        assert (config.parent / "uploads/offer.pdf").read_bytes() == b"an offer"
        assert "threefold up starts this PostgreSQL" in result.text

        shown = re.findall(r'"command">(?:sudo )?\S*(threefold .*?)<', result.html)
        commands = [shlex.split(html.unescape(each)) for each in shown]
        assert [each[1] for each in commands] == ["keys", "protect", "snapshot", "crm", "recover"], result.text
        exported = here.run(*commands[0][1:], config=config, env={"THREEFOLD_PASSPHRASE": PASSPHRASE})
        assert await exported.ended() == 0, exported.output
        here.config, here.primary = config, Cluster(here.servers[0], config.parent)
        await here.protect()
        await here.sync()
        await result_of(here.run("crm", "serve", "--json"))
        ada = ada.twin()
        found = await asyncio.to_thread(ada.get, f"/api/v1/accounts/{saved.json()['id']}")
        assert found.json()["name"] == "The last customer"
        assert (await asyncio.to_thread(ada.post, "/api/v1/accounts", {"name": "The next one"})).status == 201


async def test_production_goes_where_the_operator_says_but_never_into_threefolds_folder() -> None:
    async with site() as here:
        await here.protect()
        await here.done("snapshot")
        for process in here.processes:
            process.kill()
        here.destroy_primary()
        outside = folder("tf-production-")
        (outside / "link").symlink_to(here.home)
        here.servers.append(server := Server(here.primary.server.binaries, outside / "data", here.primary.server.port))
        async with console(here, env={"THREEFOLD_RECOVERY__DATA_DIR": str(outside / "link/standby")}) as running:
            await _until_offered(running)
            form = (await running.get(f"/actions/{ACTION}")).hidden_fields
            assert form["into"] == str(here.home.with_name("crm-database"))
            for into, reason in (
                (here.home / "data", "Threefold's own folder"),
                (outside / "link/data", "Threefold's own folder"),
                ("/var/lib/threefold/crm", "Threefold's own folder"),
                ("/etc/crm", "the operating system's folder"),
                ("data", "Invalid folder"),
                (outside / "a\0b", "Invalid folder"),
                (outside / ("long" * 100), "File name too long"),
            ):
                refused = await request(running.url(f"/actions/{ACTION}"), form | {"name": "crm", "into": str(into)})
                assert (refused.status, reason in refused.text) == (409, True), refused.text
            result = await running.ended(await running.start(ACTION, into=str(server.data_dir)))
            assert "Nothing starts this PostgreSQL after a reboot" in result.text
        assert await Cluster(server, outside).sql("SELECT pg_is_in_recovery()") == [(False,)]  # without the console


async def test_an_interrupted_recovery_continues_and_keeps_a_database_in_use() -> None:
    async with _protected_crm() as (here, config):
        await here.primary.sql("CREATE TABLE orders AS SELECT generate_series(1, 500000) AS id")
        _destroy(here)
        server = here.servers[0]
        async with _console(here, config) as running:
            await _until_offered(running)
            await _kill_when(running, await running.start(ACTION), config, lambda: server.pid)
            assert server.pid is None
            assert read_marker(server.data_dir).is_unfinished

            job = await running.start(ACTION)
            await until(lambda: server.pid, "the server", HANG_S)
            command = psutil.Process(int((config.parent / "console/jobs/crm" / Path(job).name / "pid").read_text()))
            command.send_signal(signal.SIGSTOP)
            await until(lambda: server.ready() and server.in_production(), "the promotion", HANG_S)
            await server.stop()  # it listens only on a private socket
            await server.start()
            recovered = Cluster(server, config.parent)
            await recovered.sql("INSERT INTO orders VALUES (0)")
            await _kill_when(running, job, config, lambda: True)
            assert await recovered.sql("SELECT count(*) FROM orders") == [(500001,)]
            assert "job" not in (await running.get(f"/actions/{ACTION}")).hidden_fields
