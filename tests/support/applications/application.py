"""A web application of another project, as a process with its own database, attachments and key files."""

from __future__ import annotations

import asyncio
import os
import shutil
import signal
import socket
import subprocess
from abc import ABC, abstractmethod
from pathlib import Path
from typing import ClassVar

import httpx

from tests.support.ports import free_port
from tests.support.postgres.cluster import Cluster
from tests.support.waiting import HANG_S, Failed, TimedOut, until

PASSWORD = "the-password-of-an-application"


class Application(ABC):
    """``home`` holds all that the application has outside its database."""

    name: ClassVar[str]  # of its preset, its database and its role
    keys_set: ClassVar[str]  # the name that its preset gives to `keys`
    rows: ClassVar[str]  # a query for the id and the name of each attachment

    def __init__(self, home: Path, log: Path) -> None:
        self.home = home
        self.port = free_port()
        self._log = log
        self._process: subprocess.Popen[bytes] | None = None

    @property
    @abstractmethod
    def attachments(self) -> Path: ...

    @property
    @abstractmethod
    def keys(self) -> Path:
        """The file or folder with the keys."""

    @abstractmethod
    async def install(self, database: Cluster) -> None:
        """Creates the keys, and the tables in the empty database. Skips the test if the application is missing."""

    @abstractmethod
    def start(self, database: Cluster) -> None:
        """Starts the server with the attachments and key files that are there."""

    @abstractmethod
    async def upload(self, http: httpx.AsyncClient, name: str, content: bytes) -> None: ...

    @abstractmethod
    async def download(self, http: httpx.AsyncClient, key: int) -> httpx.Response: ...

    @abstractmethod
    async def delete(self, http: httpx.AsyncClient, key: int) -> None: ...

    def client(self) -> httpx.AsyncClient:
        return httpx.AsyncClient(base_url=f"http://127.0.0.1:{self.port}", timeout=HANG_S, trust_env=False)

    async def create_database(self, server: Cluster) -> None:
        await server.sql(f"CREATE ROLE {self.name} LOGIN PASSWORD '{PASSWORD}'")
        await server.sql(f"CREATE DATABASE {self.name} OWNER {self.name}")

    async def ready(self) -> None:
        def listens() -> bool:
            assert self._process is not None
            if self._process.poll() is not None:
                raise Failed(f"{self.name} ended with {self._process.returncode}: {self.output()}")
            with socket.socket() as probe:
                return probe.connect_ex(("127.0.0.1", self.port)) == 0

        await until(listens, f"start of {self.name}", output=self.output, raises=TimedOut)

    def output(self) -> str:
        return self._log.read_text(errors="replace")[-3000:]

    def kill(self) -> None:
        if self._process is not None:
            self._process.send_signal(signal.SIGKILL)
            self._process.wait(HANG_S)

    def destroy(self) -> None:
        self.kill()
        shutil.rmtree(self.home)

    def _spawn(self, command: list[str | Path], environment: dict[str, str]) -> None:
        with self._log.open("ab") as log:
            self._process = subprocess.Popen(
                command,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                cwd=self.home,
                env={"PATH": os.defpath, "LANG": "C.UTF-8", "HOME": str(self.home), **environment},
            )

    async def _succeeds(self) -> None:
        assert self._process is not None
        if await asyncio.to_thread(self._process.wait) != 0:
            raise Failed(f"{self.name} ended with {self._process.returncode}: {self.output()}")
