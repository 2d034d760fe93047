"""`threefold store replace S2 URL` on a running site, while an application saves rows and files.

Each test prints the longest wait of a save.
"""

from __future__ import annotations

import json
import shutil
import sys
from collections.abc import AsyncIterator, Iterator
from contextlib import ExitStack, asynccontextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import pytest

from tests.support.command_line import place
from tests.support.ports import free_port
from tests.support.postgres.cluster import SUPERUSER, Cluster, cluster, small_disk
from tests.support.processes import Process
from tests.support.service.manager import UnitRunner
from tests.support.sites.lost_site import Machine, machine
from tests.support.sites.uploads import Uploads
from tests.support.storage.sftp_servers import SftpServer, openssh
from tests.support.waiting import until
from threefold.health.checks import conditional_create
from threefold.health.checks.site_stores import site_finding
from threefold.host.systemd import install
from threefold.host.systemd.system_services import system_services
from threefold.host.systemd.system_settings import read_folder
from threefold.host.systemd.units import Runtime
from threefold.kernel.output.finding import Finding
from threefold.kernel.output.remedy import Command
from threefold.postgres.server.process import Server
from threefold.settings.sections.sections import load
from threefold.storage.stores.store import CreateResult

__all__ = ["place"]  # a fixture
pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("quick_passphrases")]


@dataclass
class Site:
    here: Machine
    primary: Cluster
    folder: Path
    uploads: Uploads

    @property
    def config(self) -> Path:
        return self.folder / "threefold.toml"

    @property
    def names(self) -> list[str]:
        return [each.name for each in load(self.config).store]

    @property
    def secrets(self) -> list[str]:
        return sorted(each.name for each in (self.folder / "secrets").glob("S*"))

    def pids(self) -> list[str]:
        return [(self.folder / f"run/{name}.pid").read_text() for name in ("protect", "files")]

    def bucket(self, number: int, prefix: str) -> str:
        return f"s3://crm-dr/{prefix}?endpoint=http://127.0.0.1:{self.here.stores[number - 1].port}"

    async def run(self, *words: str | Path, code: int = 0, **variables: str) -> dict[str, Any]:
        return await self.here.run(*words, "--config", self.config, code=code, **variables)

    async def replace(self, *words: str | Path, code: int = 0, **variables: str) -> dict[str, Any]:
        return await self.run("store", "replace", *words, code=code, **variables)

    @asynccontextmanager
    async def working(self) -> AsyncIterator[Process]:
        """Runs `up` and the application, and checks that neither the DRaaS server nor the files agent has ended."""
        console = {"THREEFOLD_CONSOLE__LISTEN": f"127.0.0.1:{free_port()}"}
        async with self.here.up("old", "--admin", SUPERUSER, **console) as up:
            before = self.pids()
            async with self.uploads.running(self.primary, self.here.place / "uploads", clients=1):
                await self.uploads.progress()
                self.uploads.longest_s = 0.0
                yield up
                await self.uploads.progress()
            print(f"the longest save took {self.uploads.longest_s:.1f} s")
            assert self.pids() == before

    async def recovers(self) -> None:
        self.primary.server.kill()
        shutil.rmtree(self.here.place / "uploads")
        recovered = replace(
            self.primary, server=Server(self.primary.server.binaries, self.here.place / "data", free_port())
        )
        try:
            await self.run("recover", "--into", "data", "--production", "--start", "--port", str(recovered.server.port))
            await self.uploads.check(recovered, self.here.place / "uploads")
        finally:
            recovered.server.kill()


@pytest.fixture
async def site(place: Path) -> AsyncIterator[Site]:
    (place / "uploads").mkdir()
    async with cluster(18, settings={"fsync": "on"}, all_databases=True) as primary, machine(place) as here:
        await primary.sql("CREATE TABLE uploads (path text)")
        folder = await here.init(primary, "--max-wait", "forever", "--files", f"uploads={place / 'uploads'}")
        yield Site(here, primary, folder, Uploads())


@pytest.fixture
def nas() -> Iterator[SftpServer]:
    with ExitStack() as stack:
        server = stack.enter_context(openssh())
        yield server


def key_of(server: str, name: str) -> dict[str, str]:
    return {f"{name}_KEY": server, f"{name}_SECRET": f"the secret of {server}"}


def remedy_words(findings: list[Finding], name: str, url: str) -> list[str]:
    """The command in a finding's remedy, with the address filled in."""
    (command,) = (
        part for each in findings if each.id == name for part in each.remedy.parts if isinstance(part, Command)
    )
    return [url if word == "URL" else word for word in command.split()[1:]]


def url_of(nas: SftpServer) -> str:
    return f"{nas.url}/dr?host_key={nas.host_key}&at_site=false"


async def test_a_silent_store_and_then_its_reinstalled_successor_are_replaced(site: Site, nas: SftpServer) -> None:
    site.config.write_text(site.config.read_text().replace("[[store]]", "# a comment of the user\n[[store]]"))
    key = {"S2_KEY": str(nas.key_file)}
    async with site.working() as up:
        site.here.stores[1].stop()
        before = site.config.read_text(), site.secrets
        assert (await site.replace("S2", url_of(nas), "--dry-run", **key))["joining"] == "S4"
        assert (site.config.read_text(), site.secrets) == before
        assert not list(nas.folder.iterdir())

        done = await site.replace("S2", url_of(nas), **key)
        assert (done["stores"], site.names) == (["S1", "S3", "S4"], ["S1", "S4", "S3"])
        assert nas.host_key in Path(done["sheet"]).read_text()
        assert Path(done["recovery_file"]).exists()
        assert (await site.run("status"))["protected"]
        assert (await site.replace("S2", url_of(nas)))["stage"] == "replaced"

        nas.kill()
        (nas.folder / "dr").rename(nas.folder / "before")
        nas.change_host_key()
        assert (await site.replace("S4", url_of(nas), S5_KEY=str(nas.key_file)))["stores"] == ["S1", "S3", "S5"]
        assert site.config.read_text().count("# a comment of the user") == 3
        assert "replaces" not in site.config.read_text()
        assert site.secrets == ["S1.key", "S1.secret", "S3.key", "S3.secret", "S5.secret"]

        (nas.folder / "dr").rename(nas.folder / "lost")  # at once, because Threefold writes there
        assert (await site.replace("S5", url_of(nas), S6_KEY=str(nas.key_file)))["stage"] == "refilled"
    assert "reason='Threefold was stopped'" not in up.output
    assert "cannot use the changed" not in up.output
    assert up.output.count("standby=threefold_files") <= 5, "the agent starts at most twice for a replacement"
    site.here.stores[0].kill()
    await site.recovers()


async def test_a_killed_command_is_repeated_and_folders_are_served(site: Site, place: Path) -> None:
    async with site.working():
        pass
    for ending in ("key", "secret"):  # as after a recovery without S2
        (site.folder / f"secrets/S2.{ending}").write_text("")
    async with site.working():
        for step in ("is in the settings", "stop `threefold up` and start it again"):
            killed = site.here.start("store", "replace", "S2", place / "disk", "--config", site.config)
            await killed.wait_for_output(step)
            killed.kill()
        assert "only one replacement" in (await site.replace("S3", place / "other", code=3))["error"]
    async with site.working() as up:
        assert (await site.replace("S2", place / "disk"))["stores"] == ["S1", "S3", "S4"]
        assert (place / "disk/journal").exists()
        assert (await site.replace("S4", place / "disk", code=2))["error"]

        moved = site.bucket(2, "new")
        before = site.config.read_text()
        assert "nothing was changed" in (await site.replace("S4", moved, code=3, **key_of("S1", "S5")))["error"]
        assert (
            "location of S1" in (await site.replace("S4", site.bucket(1, "t"), code=2, **key_of("S1", "S5")))["error"]
        )
        assert site.config.read_text() == before
        overwrites = remedy_words(
            [conditional_create._finding("S4", CreateResult.CREATED)], "store-create-once/S4", moved
        )
        assert (await site.run(*overwrites, **key_of("S2", "S5")))["stores"] == ["S1", "S3", "S5"]
        assert "outdated" not in json.dumps((await site.run("status"))["protection"])
        site.config.write_text(site.config.read_text().replace("[[store]]", "[[store]]\nat_site = true"))
        at_site = remedy_words([site_finding(load(site.config))], "stores-at-site", site.bucket(3, "new"))
        assert (await site.run(*at_site, "--dry-run", **key_of("S3", "S3")))["joining"] == "S6"
    assert "cannot use the changed" not in up.output
    site.here.stores[0].kill()
    await site.recovers()


async def test_a_newly_named_key_is_used_only_after_it_has_worked(site: Site) -> None:
    new_file = site.folder / "secrets/new"
    new_file.touch(0o600)
    new_file.write_text("a secret with a typing error")
    async with site.working() as up:
        site.here.stores[2].kill()  # so that every save needs S2
        site.config.write_text(site.config.read_text().replace("secrets/S2.secret", "secrets/new"))
        await until(lambda: up.output.count("cannot use the changed settings") >= 2, "the refusal of both processes")
        await site.uploads.progress()
        new_file.write_text("the secret of S2")
        await until(lambda: up.output.count("files stored") >= 2, "the scan with the new key")
        await until(lambda: up.output.count("settings reloaded") >= 2, "the reload of both processes")

        scans = up.output.count("standby=threefold_files")
        reloads = up.output.count("settings reloaded")
        site.config.write_text(site.config.read_text().replace('name = "S1"', 'name = "S1"\nat_site = false'))
        await until(lambda: up.output.count("settings reloaded") >= reloads + 2, "the reload of both processes")
        await site.uploads.progress()
        assert up.output.count("standby=threefold_files") == scans > 0


async def test_the_services_follow_without_a_restart(site: Site, place: Path) -> None:
    async with site.working():
        pass
    runtime = Runtime(Path(sys.executable), "root", place / "state", "json")
    runtime.temporary_dir.mkdir(parents=True)
    install.write_units(install.plan_installation(system_services(read_folder(site.folder), [], None), runtime, place))
    with ExitStack() as cleanup:
        read_only = cleanup.enter_context(small_disk(1))
        units = [
            UnitRunner(place / f"threefold-{role}@shop.service", place, read_only) for role in ("protect", "files")
        ]
        for unit in units:
            cleanup.callback(unit.stop)
            unit.start()
        async with site.uploads.running(site.primary, place / "uploads", clients=1):
            await site.uploads.progress()
            before, site.uploads.longest_s = [unit.pid for unit in units], 0.0
            words = ("store", "replace", "S2", site.bucket(2, "new"), "--config", site.config)
            command = site.here.start(*words, environment=key_of("S2", "S2") | {"COLUMNS": "80"})
            assert await command.ended() == 0, command.output
            site.here.stores[0].kill()
            await site.uploads.progress()
        print(f"{command.output}the longest save took {site.uploads.longest_s:.1f} s")
        assert [unit.pid for unit in units] == before
