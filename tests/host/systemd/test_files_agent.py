"""The units of a folder of `init --database` protect files that only the application's user can read."""

from __future__ import annotations

import asyncio
import os
import shutil
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.support.command_line import place
from tests.support.ports import free_port
from tests.support.postgres.cluster import PASSWORD, SUPERUSER, cluster, small_disk
from tests.support.service.command import threefold, write_secret
from tests.support.service.manager import load_unit
from tests.support.waiting import until
from threefold.host.postgres_setup.administrator import Administrator
from threefold.host.postgres_setup.existing_primary import configured_primary
from threefold.kernel.clock import SystemClock
from threefold.settings.home import Home

__all__ = ["place"]  # a fixture


def _install(place: Path, roles: str, user: str) -> list[str]:
    options = ["--user", user, "--state-dir", place / user, "--unit-dir", place / "units", "--json"]
    chosen = ["--role", roles] if roles else []
    result = threefold(
        "service", "install", "postgres", *chosen, *options, THREEFOLD_SYSTEMS_DIR=str(place / "etc")
    ).result
    for path in result["new_folders"]:
        Path(path).mkdir()
        shutil.chown(path, user)
    for path in result["new_files"]:
        Path(path).touch()
    return [each["unit"] for each in result["units"]]


@pytest.mark.slow
@pytest.mark.skipif(os.geteuid() != 0, reason="running units needs root")
async def test_the_agent_of_another_user_stores_private_files(place: Path) -> None:
    async with cluster(18) as primary:
        with small_disk(400) as disk, ExitStack() as stack:
            (uploads := disk / "uploads").mkdir(mode=0o700)
            dsn = f"host=127.0.0.1 port={primary.server.port} user={SUPERUSER} dbname=postgres"
            options = ("--database", dsn, "--files", uploads, "--port", str(free_port(3)), "--json")
            assert threefold("init", place / "crm", *options, PGPASSWORD=PASSWORD).code == 0
            home = Home.at(place / "crm")
            administrator = Administrator(SUPERUSER, SystemClock(), print)
            administrator.password = PASSWORD
            await administrator.prepare_role(configured_primary(home))
            (place / "etc").mkdir()
            (place / "etc/postgres.toml").symlink_to(home.config)

            names = [f"threefold-{role}@postgres.service" for role in ("protect", "files", "stores")]
            assert set(_install(place, "", "root")) >= set(names)
            _install(place, "files", "nobody")
            units = [load_unit(place / "units" / name, place, disk) for name in names]
            for unit in reversed(units):
                stack.callback(unit.close)
                unit.start()
            await until(lambda: "files stored" in units[1].log, "first copy", output=lambda: units[1].log)
            await until(lambda: all(unit.pid for unit in units), "READY of every service")
            assert Path(f"/proc/{units[1].pid}/status").read_text().split("Uid:")[1].split()[0] != "0"

            await primary.set(synchronous_standby_names="FIRST 2 (threefold, threefold_files)")
            (uploads / "new").mkdir(mode=0o700)
            write_secret(uploads / "new/offer.pdf", "offer")
            await primary.sql("CREATE TABLE attachments ()")
            restore = ("files", "restore", "uploads/new/offer.pdf", "--into", place / "back", "--config", home.config)
            assert (await asyncio.to_thread(threefold, *restore)).code == 0
            assert next((place / "back").rglob("offer.pdf")).read_text().strip() == "offer"
