"""An application on the primary of `two_sites`, protected as an administrator does it: by `init` and `up`."""

from __future__ import annotations

import shutil
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

import psutil

from tests.support.applications.application import Application
from tests.support.applications.uploads import Uploads
from tests.support.postgres.cluster import PASSWORD, SUPERUSER, Cluster, folder
from tests.support.processes import VERB, Process
from tests.support.sites.protect_process import Site
from tests.support.sites.two_sites import AWAY, HOME, TwoSites, two_sites

_RECOVERY_SITE = """
[recovery]
site = "{site}"
data_dir = "{data_dir}"
listen = "127.0.0.1:{port}"
"""


@dataclass
class Protected:
    """``uploads`` is the application's ledger."""

    sites: TwoSites
    application: Application
    uploads: Uploads

    @property
    def database(self) -> Cluster:
        return self.sites.here.primary

    async def start_application(self) -> None:
        self.application.start(self.database)
        await self.application.ready()

    def disaster(self, *, spare: Process | None = None) -> None:
        """Kills Threefold's processes, one store, the database and the application, and erases their disks.

        Threefold is first, so that it has no time to store what it has not confirmed.
        """
        here = self.sites.here
        _kill_with_children([each for each in here.processes if each is not spare])
        here.stores["S1"].kill()
        here.destroy_primary()
        self.application.destroy()
        shutil.rmtree(here.stores["S1"].data, ignore_errors=True)

    async def fail_over(self) -> None:
        """Afterwards the application's paths are links to the files of the recovery site."""
        self.sites.here.begin_protecting()  # the DRaaS server of `up` was lost with its site
        result = await self.sites.here.done("failover", "--yes")
        self.sites.move_to(AWAY)
        self.application.home.mkdir()
        for path, copy in zip((self.application.attachments, self.application.keys), result["files"], strict=True):
            assert not copy["problems"]
            path.symlink_to(copy["path"])


def _kill_with_children(processes: list[Process]) -> None:
    parents = [psutil.Process(each.pid) for each in processes if each.code is None]
    for process in [*parents, *(child for parent in parents for child in parent.children(recursive=True))]:
        with suppress(psutil.NoSuchProcess):
            process.kill()


@asynccontextmanager
async def protected(kind: type[Application], *, recovery_site: bool = False) -> AsyncIterator[Protected]:
    """The application runs and has attachments before it is protected."""
    home = folder("tf-application-")
    application = kind(home / kind.name, home / "application.log")
    async with two_sites(protected=False, settings={"fsync": "on"}) as sites:
        here, this = sites.here, Protected(sites, application, Uploads(application))
        try:
            await _without_wait(here.primary)
            await application.create_database(here.primary)
            await application.install(here.primary)
            await this.start_application()
            await this.uploads.add(7)
            await _init(here, application, home / "threefold")
            if recovery_site:
                text = here.config.read_text().replace("[system]\n", f'[system]\nsite = "{HOME}"\n')
                more = _RECOVERY_SITE.format(site=AWAY, data_dir=sites.folders[AWAY], port=sites.ports[AWAY])
                here.config.write_text(text + more)
            up = _threefold(here, "up", here.config.parent, "--admin", SUPERUSER)
            await up.wait_for_output("Threefold is running.")
            assert await here.primary.sql("SHOW synchronous_standby_names") == [
                ("FIRST 2 (threefold, threefold_files)",)
            ]
            yield this
        finally:
            _kill_with_children(here.processes)
            application.kill()
            shutil.rmtree(home)


async def _without_wait(primary: Cluster) -> None:
    """A site's primary has this setting on its command line, where `up` cannot change it."""
    await primary.server.stop("fast")
    del primary.server.settings["synchronous_standby_names"]
    await primary.server.start()


async def _init(here: Site, application: Application, into: Path) -> None:
    options = ["--database", here.primary.dsn(), "--files", application.attachments]
    options += ["--files", f"{application.keys_set}={application.keys}"]
    for port in here.ports.values():
        options += ["--store", f"s3://crm-dr/threefold?endpoint=http://127.0.0.1:{port}"]
    init = _threefold(here, "init", into, *options)
    assert await init.ended() == 0, init.output
    here.config = into / "threefold.toml"
    assert "references = " in here.config.read_text(), init.output


def _threefold(here: Site, verb: str, *arguments: str | Path) -> Process:
    environment = here.environment() | {"PGPASSWORD": PASSWORD, "THREEFOLD_METRICS_LISTEN": "off"}
    here.processes.append(Process(["-c", VERB, verb, *arguments], here.home / f"{verb}.log", environment))
    return here.processes[-1]
