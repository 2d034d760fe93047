"""Follows the page on upgrades under load, with the real pg_upgrade, and checks its table of states."""

from __future__ import annotations

import os
import re
import shutil
from contextlib import closing
from http.client import HTTPConnection

import pytest

from tests.support.docs.guide import Guide
from tests.support.docs.terminal import terminal
from tests.support.ports import free_port
from tests.support.postgres.cluster import SUPERUSER, Cluster, binaries
from tests.support.sites.protect_process import commit_clients, site, until
from tests.support.sites.upgrading import Build, write_settings
from threefold.postgres.server.process import Server

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("earlier_postgresql_15")]


async def _metrics_become(address: str, state: str) -> None:
    def reported() -> bool:
        with closing(HTTPConnection(address, timeout=30)) as connection:
            connection.request("GET", "/metrics")
            text = connection.getresponse().read().decode()
        return bool(re.search(rf'threefold_protection_state.*"{state}".* 1', text))

    await until(reported, f"{state} in the metrics", 60)


async def test_minor_and_major_upgrade() -> None:
    async with site(15) as here, terminal(THREEFOLD_CONFIG=str(here.config), **here.environment()) as shell:
        old, build = here.primary.server, Build(here)
        new = Server(binaries(18), shell.home / "srv" / "18", old.port)
        new.prepare_folders()
        write_settings(old, old.addresses | old.settings)
        words = {
            "sudo -u postgres": f"{shutil.which('runuser')} -u {old.account.name} --" if os.geteuid() == 0 else "",
            "/usr/lib/postgresql/15/bin": str(old.binaries.bin_dir),
            "/usr/lib/postgresql/18/bin": str(new.binaries.bin_dir),
            "/srv/postgresql/15": str(old.data_dir),
            "/srv/postgresql/18": str(new.data_dir),
            "-U postgres": f"-U {SUPERUSER} --no-sync",
        }
        guide = Guide("docs/howto/upgrade.md", shell, words)
        here.configure(more='[alerts]\nrefresh = "1s"')
        metrics = f"127.0.0.1:{free_port()}"
        protect = await here.protect("--metrics-listen", metrics)
        await here.done("snapshot")
        async with commit_clients(here, 2) as clients:
            assert "Every process has this version" in await guide.run()
            await guide.to("threefold upgrade check --to")
            await clients.progress()
            assert (await build.run("list"))["earlier_parts"] == []
            assert "synchronous_standby_names = 'ANY 1 (threefold)'" in await guide.run()

            await guide.to("sudo -u postgres $OLD_BIN/pg_ctl stop")
            await build.status_becomes("degraded", "an upgrade to PostgreSQL 18 is in progress")
            await _metrics_become(metrics, "degraded")
            await guide.run()
            await build.status_becomes("unknown", "in progress")
            confirmed = len(clients.acked)
            await guide.to("threefold upgrade accept")
            here.primary = Cluster(new, shell.home)
            await protect.wait_for_output("not accepted yet")
            await build.status_becomes("unprotected", "threefold upgrade accept")
            assert len(clients.acked) == confirmed
            assert await here.primary.sql("SELECT FROM pg_replication_slots") == []

            await guide.run()
            await build.status_becomes("degraded", "in progress")
            await guide.run()
            await build.status_becomes("protected")
            await _metrics_become(metrics, "protected")
            assert "with the programs of PostgreSQL 15" in await guide.run()
            await guide.rest()
            await clients.progress()
            assert protect.code is None
            here.destroy_primary()
        here.stores["S2"].kill()
        assert (await here.recover())["postgresql"] == 18
        await clients.check_commits()
