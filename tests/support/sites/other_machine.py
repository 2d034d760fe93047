"""A second machine with the settings and the stores of a site."""

from __future__ import annotations

import asyncio
import copy
import shutil

from tests.support.ports import free_port
from tests.support.postgres.cluster import Cluster, folder
from tests.support.sites.protect_process import Site
from threefold.postgres.server.process import Server


def another_machine(here: Site) -> Site:
    """Returns a site with the same stores and a copy of the settings, whose PostgreSQL has no folder yet."""
    other, old = copy.copy(here), here.primary.server
    other.home = folder("tf-other-")
    other.config = other.home / "threefold.toml"
    server = Server(old.binaries, other.home / "data", free_port(), settings=old.settings)
    other.primary = Cluster(server, other.home)
    here.servers.append(server)
    other.config.write_text(here.config.read_text().replace(f"port={old.port}", f"port={server.port}"))
    shutil.copy(here.home / "master.key", other.home)
    return other


async def copy_disk(original: Site, clone: Site) -> None:
    """Gives the clone the data folder of a server that does not run."""
    copying = await asyncio.create_subprocess_exec("cp", "-a", original.primary.server.data_dir, clone.home / "data")
    assert await copying.wait() == 0
