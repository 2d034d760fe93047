"""Debian's Redmine, as an instance in a temporary folder. Clients use its REST API."""

from __future__ import annotations

import asyncio
import fcntl
import json
import os
import secrets
from pathlib import Path

import httpx
import pytest

from tests.support.applications.application import PASSWORD, Application
from tests.support.key_derivation import RUN_FOLDER
from tests.support.postgres.cluster import Cluster

SCRIPT = Path(__file__).with_suffix(".rb")
_DEFAULT_INSTANCE = Path("/etc/redmine/default/database.yml")  # the Gemfile reads it to choose the database driver
API_KEY = "0123456789" * 4
_LOGIN = {"X-Redmine-API-Key": API_KEY}


class Redmine(Application):
    name = "redmine"
    keys_set = "configuration"
    rows = "SELECT id, filename FROM attachments"

    @property
    def attachments(self) -> Path:
        return self.home / "files"

    @property
    def keys(self) -> Path:
        return self.home / "config"

    async def install(self, database: Cluster) -> None:
        if not _DEFAULT_INSTANCE.exists():
            pytest.skip("needs the packages redmine-pgsql and redmine")
        if not os.access(_DEFAULT_INSTANCE, os.R_OK):
            pytest.skip("needs root or the group www-data")
        self.attachments.mkdir(parents=True)
        self.keys.mkdir()
        (self.keys / "secret_key.txt").write_text(secrets.token_hex(16))  # Redmine does not start without it
        await self._create_tables(database)

    async def _create_tables(self, database: Cluster) -> None:
        """The migrations are slow, so the workers of a test run share a dump of their result."""
        dump = Path(os.environ[RUN_FOLDER]) / f"redmine-{database.server.binaries.major}.sql"
        dsn = database.dsn(user=self.name, dbname=self.name, password=PASSWORD)
        with dump.with_suffix(".lock").open("w") as lock:
            await asyncio.to_thread(fcntl.flock, lock, fcntl.LOCK_EX)
            if dump.exists():
                database.run("psql", "-X1", "-v", "ON_ERROR_STOP=1", dsn, stdin=dump.read_text())
                return
            self._run(database, "migrate", API_KEY)
            await self._succeeds()
            dump.write_text(database.run("pg_dump", dsn).stdout)

    def start(self, database: Cluster) -> None:
        self._run(database, "serve", str(self.port))

    def _run(self, database: Cluster, *arguments: str) -> None:
        for name in ("log", "tmp", "public/plugin_assets"):
            (self.home / name).mkdir(parents=True, exist_ok=True)
        login = {"database": self.name, "username": self.name, "password": PASSWORD}
        server = {"adapter": "postgresql", "host": "127.0.0.1", "port": database.server.port, "pool": 20}
        (self.keys / "database.yml").write_text(json.dumps({"production": server | login}))
        # Debian appends the name of the instance to /usr/share/redmine/instances.
        environment = {"REDMINE_INSTANCE": f"../../../..{self.home}", "RAILS_ENV": "production"}
        self._spawn(["ruby", SCRIPT, *arguments], environment | {"RAILS_LOG_TO_STDOUT": "1"})

    async def upload(self, http: httpx.AsyncClient, name: str, content: bytes) -> None:
        headers = _LOGIN | {"Content-Type": "application/octet-stream"}
        sent = await http.post("/uploads.json", params={"filename": name}, content=content, headers=headers)
        sent.raise_for_status()

    async def download(self, http: httpx.AsyncClient, key: int) -> httpx.Response:
        return await http.get(f"/attachments/download/{key}", headers=_LOGIN)

    async def delete(self, http: httpx.AsyncClient, key: int) -> None:
        (await http.delete(f"/attachments/{key}.json", headers=_LOGIN)).raise_for_status()
