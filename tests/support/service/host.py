"""A host whose processes all run from the units that `threefold service install` wrote, on one small disk."""

from __future__ import annotations

import asyncio
import json
import os
import secrets
import shutil
import urllib.request
from base64 import b64encode
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path

import psycopg
import pytest

from tests.support.ports import free_port
from tests.support.postgres.cluster import PASSWORD, SUPERUSER, Cluster, cluster, folder, small_disk
from tests.support.service.command import Done, threefold, write_secret
from tests.support.service.manager import Unit, load_unit
from tests.support.service.name_server import NameServer
from tests.support.waiting import until
from threefold.postgres.server.process import Server

STORES = ("s1", "s2", "s3")
ROLES = ("protect", "standby", "sentinel", "crm", "records", "watch")
JOBS = ("snapshot", "prune", "scrub")
_SETTINGS = """
[system]
name = "crm"
dsn = "host=db.test port={primary} user={user} dbname=postgres"
password = "env:PASSWORD"
[keys]
master = "file:master.key"
[recovery]
standby = "warm"
data_dir = "../recovery/data"
listen = "127.0.0.1:{standby}"
[alerts]
webhook = "env:WEBHOOK"
secret = "env:SIGNING_KEY"
interval = "1s"
[crm]
listen = "127.0.0.1:{crm}"
public_url = "http://localhost:{crm}"
dsn = "host=db.test,db.test port={primary},{standby} user={user} dbname=postgres"
password = "env:PASSWORD"
records_url = "http://127.0.0.1:{records}"
records_token = "env:TOKEN"
"""
_STORE = """
[[store]]
name = "{name}"
url = "s3://crm-dr"
endpoint = "http://{name}.test:{port}"
allow_http = true
access_key_id = "env:KEY_ID"
secret_access_key = "env:SECRET_{name}"
"""


def http_get(url: str) -> str | None:
    """None without a successful answer."""
    with suppress(OSError), urllib.request.build_opener(urllib.request.ProxyHandler({})).open(url, timeout=10) as reply:
        return reply.read().decode()
    return None


class Host:
    def __init__(self, disk: Path, scratch: Path, primary: Cluster) -> None:
        self.disk, self.scratch, self.primary = disk, scratch, primary
        self.home = disk / "50%h of $HOME ${USER}"
        self.systems = self.home / "etc"
        self.ports = {name: free_port() for name in (*STORES, "standby", "crm", "records", "webhook")}
        data_dir = self.home / "recovery" / "data"
        self.standby = Cluster(Server(primary.server.binaries, data_dir, self.ports["standby"]), data_dir.parent)
        self.dns = NameServer()
        self.units: dict[str, Unit] = {}
        self.master_key = b64encode(secrets.token_bytes(32)).decode()
        names = ("TOKEN", "SIGNING_KEY", "HOOK_PATH", *(f"SECRET_{name}" for name in STORES))
        self.secrets = {"PASSWORD": PASSWORD, **{name: secrets.token_hex(16) for name in names}}
        webhook = f"http://127.0.0.1:{self.ports['webhook']}/{self.secrets['HOOK_PATH']}"
        self._variables = {**self.secrets, "KEY_ID": "key-id", "WEBHOOK": webhook}

    def write_settings(self) -> None:
        self.systems.mkdir(parents=True)
        text = _SETTINGS.format(primary=self.primary.server.port, user=SUPERUSER, **self.ports)
        text += "".join(_STORE.format(name=name, port=self.ports[name]) for name in STORES)
        (self.systems / "crm.toml").write_text(text)
        for name in ("db", *STORES):  # the test's own commands do not use its name server
            text = text.replace(f"{name}.test", "127.0.0.1")
        (self.systems / "by-address").write_text(text)
        write_secret(self.systems / "master.key", self.master_key)
        write_secret(self.systems / "crm.env", "".join(f"{k}='{v}'\n" for k, v in self._variables.items()))
        (self.scratch / "resolv.conf").write_text(f"nameserver {self.dns.address}\n")
        (self.scratch / "nsswitch.conf").write_text("passwd: files\ngroup: files\nhosts: files dns\n")

    def install_all(self) -> None:
        for name in STORES:
            keys = write_secret(self.home / f"{name}.keys", f"key-id {self.secrets[f'SECRET_{name}']}\n")
            data = ("--data", self.home / name)
            assert threefold("storage", "init", *data, "--bucket", "crm-dr", "--json").result["created"] == ["crm-dr"]
            listen = f"127.0.0.1:{self.ports[name]}"
            self.install("install-storage", name, *data, "--credentials", keys, "--listen", listen, "--min-free", "0")
            self.load(name, f"storage@{name}")
        self.install("install", "crm", "--role", ",".join(ROLES + JOBS))
        for role in ROLES + JOBS:
            self.load(role, f"{role}@crm")

    def install(self, *arguments: str | Path) -> None:
        options = ["--user", "root", "--state-dir", self.home / "state", "--unit-dir", self.scratch, "--log", "json"]
        result = threefold("service", *arguments, *options, "--json", THREEFOLD_SYSTEMS_DIR=str(self.systems)).result
        for path in result["new_folders"]:
            Path(path).mkdir()
        for path in result["new_files"]:
            Path(path).touch()

    def load(self, name: str, unit: str, *more: str) -> Unit:
        """``more``: lines as in a drop-in."""
        file = self.scratch / f"threefold-{unit}.service"
        lines = [f"BindReadOnlyPaths={self.scratch / each}:/etc/{each}" for each in ("resolv.conf", "nsswitch.conf")]
        file.write_text("\n".join([file.read_text(), "[Service]", *lines, *more, ""]))
        self.units[name] = load_unit(file, self.scratch, self.disk)
        return self.units[name]

    async def command(self, *arguments: str) -> Done:
        config = self.systems / "by-address"
        return await asyncio.to_thread(threefold, *arguments, "--json", "--config", config, **self._variables)

    def endpoints(self) -> dict[str, str]:
        """The metrics address of each process."""
        files = (self.home / "state-metrics").glob("*.json")
        return {file.stem: f"http://{json.loads(file.read_text())[0]['targets'][0]}" for file in files}

    async def wait(self, condition, what: str) -> None:
        try:
            await until(condition, what, every=0.3)
        except AssertionError:
            print(*(f"--- {name}\n{unit.log[-1500:]}" for name, unit in self.units.items()), sep="\n")
            raise

    async def query(self, database: Cluster, statement: str) -> list[tuple]:
        """Repeat a statement until it returns rows."""
        rows: list[tuple] = []

        async def answered() -> bool:
            with suppress(psycopg.Error, TimeoutError):
                rows.extend(await asyncio.wait_for(database.sql(statement), 60))
            return bool(rows)

        await self.wait(answered, f"answer to {statement}")
        return rows


@asynccontextmanager
async def service_host() -> AsyncIterator[Host]:
    """The units are installed, but not started."""
    if os.geteuid() != 0:
        pytest.skip("running units needs root")
    with small_disk(700) as disk:
        async with cluster(18, settings={"synchronous_standby_names": "ANY 1 (threefold)"}) as primary:
            host = Host(disk, folder("tf-units-"), primary)
            try:
                host.write_settings()
                host.install_all()
                yield host
            finally:
                for unit in reversed(host.units.values()):
                    await asyncio.to_thread(unit.close)
                host.standby.server.kill()
                host.dns.stop()
                shutil.rmtree(host.scratch)
