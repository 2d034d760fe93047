"""After a recovery, `threefold up` continues the protection from the stored snapshot wherever that leads to it."""

from __future__ import annotations

import asyncio
import shutil
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass, replace
from itertools import count
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from tests.support.command_line import place
from tests.support.plain_output import unwrapped
from tests.support.ports import free_port
from tests.support.postgres.cluster import PASSWORD, SUPERUSER, Cluster, cluster
from tests.support.sites.lost_site import Machine, machine, until_stores_agree
from threefold.cli.up import foreground, run
from threefold.cli.up.options import UpOptions
from threefold.host.systemd.systemctl import UnitState
from threefold.kernel.errors import ThreefoldError
from threefold.postgres.server.process import Server
from threefold.settings.home import Home
from threefold.settings.opened_stores import open_stores
from threefold.settings.sections.sections import load
from threefold.storage.stores.store import list_keys

__all__ = ["place"]  # a fixture
pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("quick_passphrases")]
ADMIN = ("--admin", SUPERUSER)
CONTINUES = "the protection continues from the stored snapshot"


@dataclass
class LostSite:
    """A protected site that is gone. ``primary`` is the last one that has run."""

    here: Machine
    primary: Cluster
    uploads: Path
    cleanup: AsyncExitStack

    async def save(self, name: str) -> None:
        (self.uploads / name).write_text(name)
        await self.primary.sql(f"INSERT INTO attachments VALUES ('{name}')")

    async def saved(self) -> set[str]:
        """Returns the attachments that have their row and their file."""
        rows = {name for (name,) in await self.primary.sql("TABLE attachments")}
        return {name for name in rows if (self.uploads / name).read_text() == name}

    async def recover(self, folder: str, *options: str, stores: tuple[int, ...] = (0, 1, 2)) -> None:
        shutil.rmtree(self.uploads)
        await self.here.from_stores(folder, *(self.here.stores[number] for number in stores))
        server = Server(self.primary.server.binaries, self.here.place / f"{folder}-data", free_port())
        self.cleanup.callback(server.kill)
        self.primary = replace(self.primary, server=server)
        target = ("--into", server.data_dir, "--start", "--port", str(server.port), "--production")
        await self.run(folder, "recover", *target, *options)

    async def run(self, folder: str, *arguments: str | Path) -> dict[str, Any]:
        return await self.here.run(*arguments, "--config", f"{folder}/threefold.toml")

    async def snapshot_timelines(self, folder: str) -> list[int]:
        return [each["timeline"] for each in (await self.run(folder, "list"))["snapshots"]]


@asynccontextmanager
async def _lost_site(place: Path) -> AsyncIterator[LostSite]:
    async with (
        cluster(18, settings={"fsync": "on"}, all_databases=True) as primary,
        machine(place) as here,
        AsyncExitStack() as cleanup,
    ):
        (uploads := place / "uploads").mkdir()
        site = LostSite(here, primary, uploads, cleanup)
        await here.init(primary, "--files", uploads, "--max-wait", "forever")
        async with here.up("old", *ADMIN):
            await primary.sql("CREATE TABLE attachments (name text)")
            await site.save("first")
            await primary.sql("SELECT pg_create_restore_point('early')")
            await site.save("second")
            await until_stores_agree(place / "old/threefold.toml", "snapshots", "packs", "wal")
            primary.server.kill()
        yield site


async def test_a_second_disaster_before_the_new_snapshot_loses_nothing(place: Path) -> None:
    async with _lost_site(place) as site:
        here = site.here
        here.stores[1].kill()
        await site.recover("dr", stores=(0, 2))
        # The snapshot cannot end, so the period lasts as long as the test needs.
        async with here.up("dr", *ADMIN, THREEFOLD_SNAPSHOT__READ_RATE="32kB/s") as up:
            assert CONTINUES in unwrapped(up.output)
            assert "each save is on two of three stores" in unwrapped(up.output)
            assert "checking the primary" not in up.output
            await site.save("third")
            await site.run("dr", "prune")
            assert (await site.run("dr", "status"))["protected"]
            assert await site.snapshot_timelines("dr") == [1]
            site.primary.server.kill()

        await site.recover("again", stores=(0, 2))
        assert await site.saved() == {"first", "second", "third"}
        async with here.up("again", *ADMIN) as up:
            assert CONTINUES in unwrapped(up.output)
        async with here.up("again", THREEFOLD_SNAPSHOT__READ_RATE="1GB/s") as up:  # as after a reboot
            await up.wait_for_output("snapshot taken after the recovery")
            assert await site.snapshot_timelines("again") == [1, 3]


async def test_after_a_recovery_of_an_earlier_moment_up_says_how_long_people_wait(place: Path) -> None:
    async with _lost_site(place) as site:
        await site.recover("dr", "--to", "name:early")
        async with site.here.up("dr", *ADMIN, THREEFOLD_SNAPSHOT__READ_RATE="2MB/s") as up:
            said = unwrapped(up.output)
            assert "no stored one leads to this database. Let people in when it has ended" in said
            assert ", and takes about" in said
            assert await site.snapshot_timelines("dr") == [1, 2]  # none beside the leader's
            assert (await site.run("dr", "status"))["protected"]


async def test_a_snapshot_that_only_one_store_has_is_replaced_before_up_reports(place: Path) -> None:
    async with _lost_site(place) as site:
        here = site.here
        here.stores[1].kill()
        await site.recover("dr", stores=(0, 2))
        async with open_stores(load(place / "dr/threefold.toml")) as (stores, _, _):
            pack = min(await list_keys(stores["S3"], "packs"))
            await stores["S3"].delete([pack])
            await stores["S3"].create(pack, b"truncated")  # the leader could fill in a missing copy before `up` looks
        async with here.up("dr", *ADMIN) as up:
            said = unwrapped(up.output)
            assert "People can work meanwhile" in said
            assert "only one store has parts" in said.partition("making saves wait")[2]
            assert await site.snapshot_timelines("dr") == [1, 2]


@pytest.mark.parametrize("failing", ["", "console", "files"])
async def test_with_service_the_services_protect_a_recovered_server_from_the_start(
    failing: str, place: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """Plain processes stand in for the units. tests/system/containers has the same with systemd."""
    async with _lost_site(place) as site:
        await site.recover("dr")
        home, units = Home.at(place / "dr"), []
        failed_unit = f"threefold-{failing}@shop.service"
        restarts = count()

        def states(names: list[str]) -> dict[str, UnitState]:
            return {name: UnitState("running", next(restarts)) for name in names}  # a loop of crashes

        async def install(*_: object) -> dict[str, Any]:
            for command in (("protect", "--wait"), ("files", "run")):
                site.here.start(*command, "--config", home.config)
                units.append(command[0])
            if failing:
                raise ThreefoldError(f"{failed_unit} fails")
            return {"type": "result", "user": "root"}

        monkeypatch.setenv("PGPASSWORD", PASSWORD)
        monkeypatch.setattr(run, "systemd_runs", lambda: True)
        monkeypatch.setattr(foreground, "running_services", lambda _: units)
        monkeypatch.setattr(foreground, "_install_services", install)
        monkeypatch.setattr(foreground, "units_of", lambda _: [SimpleNamespace(name=failed_unit, is_server=True)])
        monkeypatch.setattr("threefold.host.systemd.install.unit_states", states)
        up = asyncio.to_thread(run.up, UpOptions(folder=home.folder, admin=SUPERUSER, service=True))
        if failing == "files":
            with pytest.raises(ThreefoldError, match=f"{failed_unit} fails"):
                await up
            return
        await up
        said = unwrapped("".join(capsys.readouterr()))
        assert "Threefold is running as services" in said
        assert (f"{failed_unit} fails" if failing else "The services run as root") in said
        assert said.count("checking the primary") == 1  # at the old site
        assert await site.primary.sql("SHOW synchronous_standby_names") == [("FIRST 2 (threefold, threefold_files)",)]
        await site.save("third")
