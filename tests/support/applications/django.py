"""The small application in django_site/, on Debian's Django and Python."""

from __future__ import annotations

import secrets
from pathlib import Path

import httpx
import pytest

from tests.support.applications.application import PASSWORD, Application
from tests.support.postgres.cluster import Cluster

_PACKAGES = Path("/usr/lib/python3/dist-packages")


class Django(Application):
    name = "django"
    keys_set = "keys"
    rows = "SELECT id, name FROM documents_document"

    @property
    def attachments(self) -> Path:
        return self.home / "media"

    @property
    def keys(self) -> Path:
        return self.home / ".env"

    async def install(self, database: Cluster) -> None:
        if not all((_PACKAGES / name).exists() for name in ("django", "psycopg2")):
            pytest.skip("needs the packages python3-django and python3-psycopg2")
        self.attachments.mkdir(parents=True)
        self.keys.write_text(f"SECRET_KEY={secrets.token_hex(32)}\n")
        self._run(database, "migrate", "--run-syncdb")
        await self._succeeds()

    def start(self, database: Cluster) -> None:
        self._run(database, "runserver", "--noreload", f"127.0.0.1:{self.port}")

    def _run(self, database: Cluster, *arguments: str) -> None:
        environment = {
            "PYTHONPATH": str(Path(__file__).with_name("django_site")),
            "DJANGO_SETTINGS_MODULE": "documents.settings",
            "PGPORT": str(database.server.port),
            "PGPASSWORD": PASSWORD,
        }
        self._spawn(["/usr/bin/python3", "-B", "-m", "django", *arguments], environment)

    async def upload(self, http: httpx.AsyncClient, name: str, content: bytes) -> None:
        (await http.post("/documents", files={"file": (name, content)})).raise_for_status()

    async def download(self, http: httpx.AsyncClient, key: int) -> httpx.Response:
        return await http.get(f"/documents/{key}")

    async def delete(self, http: httpx.AsyncClient, key: int) -> None:
        (await http.delete(f"/documents/{key}")).raise_for_status()
