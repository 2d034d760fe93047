"""A site on two SSH servers and a bucket comes back with the recovery file, the passphrase and one command.

These machines have no systemd, so the command goes on as `threefold up`. The containers' tests cover the services and
the packages.
"""

from __future__ import annotations

import asyncio
import re
import shutil
import signal
import sys
from collections.abc import AsyncIterator
from contextlib import ExitStack, asynccontextmanager
from dataclasses import dataclass, replace
from pathlib import Path

import asyncssh
import pytest

from tests.support.command_line import place
from tests.support.containers.typist import type_command
from tests.support.plain_output import assert_plain, unwrapped
from tests.support.ports import free_port
from tests.support.postgres.cluster import PASSWORD, SUPERUSER, Cluster, cluster
from tests.support.processes import Process
from tests.support.sites.lost_site import PASSPHRASE, RUNNING, Machine, machine, store_options
from tests.support.storage.sftp_servers import SftpServer, openssh
from tests.support.waiting import midday_zone, until
from threefold.kernel import local_files
from threefold.postgres.server.pid_file import postmaster_of
from threefold.postgres.server.process import Server
from threefold.recover.folder.marker import read_marker
from threefold.settings.sections.sections import load

__all__ = ["place"]  # a fixture
pytestmark = pytest.mark.slow
QUERY = "SELECT path FROM attachments"
OPENS = {"THREEFOLD_PASSPHRASE": PASSPHRASE, "PGPASSWORD": PASSWORD}


@dataclass
class Site:
    """The stores of a system, and the machine on which it runs now. ``file`` is the user's copy."""

    here: Machine
    database: Cluster
    rented: list[SftpServer]
    uploads: Path
    file: Path
    hook: str

    def url(self, number: int) -> str:
        server = self.rented[number]
        return f"{server.url}/dr?at_site=false&host_key={server.host_key}&private_key={self.rented[0].key_file}"

    async def save(self, name: str) -> None:
        (self.uploads / name).write_text(name)
        await self.database.sql("INSERT INTO attachments VALUES (%s)", (name,))

    async def check(self, *names: str) -> None:
        assert await self.database.sql(f"{QUERY} ORDER BY 1") == [(name,) for name in names]
        assert [(self.uploads / name).read_text() for name in names] == list(names)

    async def lose(self, up: Process, *folders: str, then: str) -> list[str]:
        """Lose the machine. Returns the options that stand for the next one's folder, ``then``, and for its port."""
        self.database.server.kill()
        up.signal(signal.SIGTERM)
        await up.ended()
        for folder in (self.uploads, *(self.here.place / each for each in folders)):
            shutil.rmtree(folder)
        server = Server(self.database.server.binaries, self.here.place / then, free_port())
        self.database = replace(self.database, server=server)
        return ["--into", then, "--port", str(server.port)]


@asynccontextmanager
async def _protected_site(place: Path) -> AsyncIterator[tuple[Site, Process]]:
    with ExitStack() as servers:
        rented = [servers.enter_context(openssh()) for _ in range(3)]
        for server in rented[1:]:  # as in the tutorial, one key opens all rented servers
            shutil.copy(f"{rented[0].key_file}.pub", f"{server.key_file}.pub")
        async with (
            cluster(18, settings={"fsync": "on"}, all_databases=True) as primary,
            machine(place, stores=1) as here,
        ):
            (uploads := place / "srv/uploads").mkdir(parents=True)
            site = Site(
                here, primary, rented, uploads, place / "shop.recovery", f"http://127.0.0.1:{free_port()}/t0pic"
            )
            await primary.sql("CREATE TABLE attachments (path text); GRANT SELECT ON attachments TO PUBLIC")
            await site.save("a")
            stores = ["--store", site.url(0), "--store", site.url(1), *store_options(*here.stores)]
            options = ["--database", primary.dsn(), "--name", "shop", "--files", uploads, "--alert-webhook", site.hook]
            made = await here.run("init", "old", *options, *stores, S3_KEY="S1", S3_SECRET="the secret of S1", **OPENS)
            assert load(place / "old/threefold.toml").files[0].references  # a recovery would ask about it
            shutil.copy(made["recovery_file"], site.file)
            async with here.up("old", "--admin", SUPERUSER) as up:
                await up.wait_for_output("version=1")
                try:
                    yield site, up
                finally:
                    site.database.server.kill()


async def _at_a_terminal(site: Site, options: list[str], answers: dict[str, str]) -> tuple[int, str]:
    command = [sys.executable, "-m", "threefold", "recover", *options]
    answers = {"Recovery passphrase": PASSPHRASE} | answers
    return await asyncio.to_thread(type_command, command, answers, site.here.place)


def _start(site: Site, *options: str | Path) -> Process:
    return site.here.start("recover", *options, environment=OPENS | {"COLUMNS": "80", "TZ": midday_zone()})


async def test_the_file_brings_a_site_back_twice_despite_interruptions(place: Path) -> None:
    async with _protected_site(place) as (site, up):
        here = site.here
        await site.save("b")
        assert "recovery file" not in (await here.run("status", "--config", "old/threefold.toml"))["output"]
        alive = await here.run("recover", site.file, "--into", "data", "--yes", code=3, **OPENS)
        assert "production is alive" in alive["error"]
        options = await site.lose(up, "old", then="data")
        site.rented[1].kill()

        # Only the passphrase and the plan are asked for, and no leaves nothing behind.
        options.insert(0, site.file.name)
        code, screen = await _at_a_terminal(site, options, {r"Go on\?": "n"})
        assert_plain(screen, max_lines=32, allowed=["shares"])
        assert (code, screen.count("[y/"), "from S1 and S3, without S2" in screen) == (3, 1, True)
        assert not any((place / name).exists() for name in ("dr", "data"))

        # The application's package has made a file of its own. The command is killed after each step.
        site.uploads.mkdir()
        (site.uploads / "a").write_text("of the package")
        data = place / "data"
        steps = [(place / "dr").exists, data.exists, lambda: postmaster_of(data), lambda: read_marker(data).finished]
        for is_reached in steps:  # PostgreSQL outlives the third run
            killed = _start(site, *options, "--yes")
            await until(lambda: is_reached() or killed.code is not None, "a step")  # noqa: B023
            assert killed.code is None, killed.output
            killed.kill()
        await site.database.server.stop("immediate")  # as by a reboot
        recover = _start(site)
        await recover.wait_for_output(RUNNING)
        said = unwrapped(recover.output)
        assert all(each in said for each in ("no loss", "Point the application's host name")), said
        assert "threefold up" not in said.partition("Next:")[0]
        await site.check("a", "b")
        assert [each.read_text() for each in place.glob("data.replaced/**/a")] == ["of the package"]
        settings = load(place / "dr/threefold.toml")
        assert (settings.secret(settings.alerts.webhook), bool(settings.files[0].references)) == (site.hook, True)
        assert await site.database.sql("SHOW synchronous_standby_names") == [("FIRST 2 (threefold, threefold_files)",)]

        # The lost store is replaced, and the user keeps the old file. Then the other rented server is lost too.
        await here.run("store", "replace", "S2", site.url(2))
        await site.save("c")
        options = await site.lose(recover, "dr", "data", then="third")
        site.rented[0].kill()
        recover = _start(site, site.file, *options, "--yes")
        await recover.wait_for_output(RUNNING)
        await site.check("a", "b", "c")
        status = await here.run("status", "--config", "dr/threefold.toml")
        assert re.search("the recovery file[^.]* the list of stores changed", status["output"])
        recover.signal(signal.SIGTERM)
        await recover.ended()


async def test_an_outdated_file_or_sheet_leads_to_the_new_store_before_a_single_one(place: Path) -> None:
    async with _protected_site(place) as (site, up):
        here = site.here
        new = site.rented[2]
        own_key = new.key_file
        asyncssh.read_private_key(own_key).write_public_key(f"{own_key}.pub")
        await here.run("store", "replace", "S2", f"{site.url(2).rpartition('=')[0]}={own_key}")
        await site.save("b")
        options = await site.lose(up, "old", then="data")
        for server in site.rented[:2]:
            server.kill()

        refusal = await here.run("recover", site.file, *options, "--yes", code=1, **OPENS)
        assert refusal["hint"].index("has replaced S2: add --store") < refusal["hint"].index("--from S3")

        bucket = store_options(*here.stores)[1] + "&name=S3"
        keys = {"S3_KEY": "S1", "S3_SECRET": "the secret of S1"}
        made = await here.run("init", "sheet", "--from-stores", "--store", bucket, **keys, **OPENS)
        assert "has replaced S2" in made["next_steps"][0]
        assert not any("--from " in step for step in made["next_steps"])
        shutil.rmtree(place / "sheet")

        answers = {r"Do you have the key of S\d\?": "y", "file with the private key": str(own_key)}
        code, screen = await _at_a_terminal(site, [site.file.name, *options, "--dry-run", "--files-later"], answers)
        assert "--files-later has no effect" in unwrapped(screen)
        assert (code, "without S1" in screen, "has replaced S2" in unwrapped(screen)) == (0, True, True)
        assert postmaster_of(place / "data") is None

        # After an attack, stores that keep nothing are read as they are, and the old keys protect nothing.
        site.rented[0].start()
        left = await here.run("recover", site.file, *options, "--attack", "--yes", code=3, **OPENS)
        await site.check("a", "b")
        assert "(S1), change the user's password, and allow only this SSH key" in left["hint"]
        assert "protects nothing" in (await here.run("up", "dr", code=3))["error"]


async def test_a_repeated_command_neither_uses_an_outdated_database_nor_deletes_a_used_folder(place: Path) -> None:
    async with _protected_site(place) as (site, _):
        here = site.here
        port = free_port()
        options = [site.file, "--into", "data", "--port", str(port), "--no-files", "--yes", "--from", "S1"]
        await here.run("recover", site.file, "--dry-run", "--to", "soon", code=2, **OPENS)
        assert not (place / "dr").exists()

        # With one store, the command ends before the protection, and production goes on.
        first = _start(site, *options, "--take-over")
        try:
            assert await first.ended() == 0, first.output
            await site.save("b")
            refusal = await here.run("recover", *options, code=3, **OPENS)
            assert ("lacks the latest saves" in refusal["error"], "--reuse" in refusal["hint"]) == (True, True), refusal
            other = await here.run("recover", *options, "--to", "immediate", code=3, **OPENS)
            assert "data" in other["error"]
        finally:
            Server(site.database.server.binaries, place / "data", port).kill()

        # The folder of a plan that was never agreed has been put to use step by step.
        (place / "old" / local_files.WHOLE_RECOVERY).write_text('{"system": "shop"}')
        used = await here.run("recover", site.file, "--folder", "old", "--dry-run", code=3, **OPENS)
        assert ("is not empty" in used["error"], (place / "old/keys/master.key").exists()) == (True, True)
