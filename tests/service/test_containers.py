"""The image and the three services of compose.yaml protect a database."""

from __future__ import annotations

import json
import os
import re
import shutil
import subprocess
from contextlib import ExitStack
from pathlib import Path

import pytest
import yaml

from tests.support import ROOT
from tests.support.docs.grammar import problem
from tests.support.ports import free_port
from tests.support.postgres.cluster import SUPERUSER
from tests.support.service.command import write_certificate, write_secret
from tests.support.service.containers import build
from tests.support.service.host import http_get
from tests.support.sites.protect_process import Site, commit_clients, site, until

COMPOSE = (ROOT / "compose.yaml").read_text()


def test_the_command_line_accepts_the_commands_of_the_compose_file(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.chdir(tmp_path)
    for service in yaml.safe_load(COMPOSE)["services"].values():
        assert not problem(service["command"])


def _write_settings(here: Site, ports: dict[str, int]) -> None:
    """The container `storage` is S1. Each volume is a folder with the name of its variable."""
    system, storage = here.home / "THREEFOLD_DIR", here.home / "THREEFOLD_STORAGE_DIR"
    for path in (system / "crm", system / "spool", storage):
        path.mkdir(parents=True)
    write_certificate(here.home)
    here.places["S1"] = f'url = "s3://crm-dr"\nendpoint = "https://127.0.0.1:{ports["9101"]}"\nca_file = "s1.pem"'
    here.secrets["S1_SECRET"] = "s" * 32
    dsn = f"host=127.0.0.1 port={here.primary.server.port} user={SUPERUSER} dbname=postgres"
    crm = f'[crm]\ndsn = "{dsn}"\npassword = "env:PRIMARY_PASSWORD"\npublic_url = "http://localhost:{ports["8080"]}"\n'
    config = here.configure(more=f'{crm}[recovery]\nstandby = "warm"\ndata_dir = "spool/standby"\n')
    (system / "threefold.toml").write_text(config.read_text().replace('"env:', '"file:'))
    for name, value in here.environment().items():
        write_secret(system / name, value)
    write_secret(storage / "credentials", f"S1 {here.secrets['S1_SECRET']}")
    copies = {"master.key": system, "s1.pem": storage / "cert.pem", "s1.key": storage / "key.pem"}
    for name, target in copies.items():
        shutil.copy(here.home / name, target)
    shutil.copy(here.home / "s1.pem", system)
    subprocess.run(["chown", "-R", "10001:10001", system, storage], check=True)


@pytest.mark.nightly
@pytest.mark.skipif(os.geteuid() != 0, reason="needs root to give the files to the user of the image")
async def test_the_containers_protect_a_database_and_stop_at_a_signal() -> None:
    async with site(start=False) as here:
        ports = {port: free_port() for port in re.findall(r"0\.0\.0\.0:(\d+)", COMPOSE)}
        text = re.sub("|".join(ports), lambda port: str(ports[port[0]]), COMPOSE).replace("0.0.0.0", "127.0.0.1")
        compose = yaml.safe_load(re.sub(r"\$\{(\w+):-.*?\}", lambda name: str(here.home / name[1]), text))
        _write_settings(here, ports)
        with ExitStack() as stack:
            containers = build(compose, here.home, stack)
            here.stores["S2"].start()
            here.stores["S3"].start()
            containers.run("storage", "storage", "init", "--data", "/var/lib/threefold/data", "--bucket", "crm-dr")
            for name in ("storage", "protect", "crm"):
                assert not containers.healthy(name)
                containers.start(name)
                await until(
                    lambda name=name: containers.healthy(name), name, 120, lambda name=name: containers.log(name)
                )
                assert containers.uid(name) == 10001
            assert http_get(f"http://localhost:{ports['8080']}/healthz")
            containers.run("protect", "snapshot")
            assert "agent started" not in containers.log("protect")

            here.stores["S3"].kill()  # from now on, each commit needs the container's store
            async with commit_clients(here) as clients:
                await clients.progress()
                await clients.stop()
                for name, code in {"crm": 143, "protect": 0, "storage": 0}.items():  # uvicorn raises the signal again
                    assert containers.stop(name) in {0, code}
                    assert all("level" in json.loads(line) for line in containers.log(name).splitlines())
                containers.start("storage")
                await until(lambda: containers.healthy("storage"), "storage")
                here.destroy_primary()
                await here.recover()
                await clients.check_commits()
