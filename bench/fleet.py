"""Many small systems on one machine: a PostgreSQL server and a settings file for each, and three stores with TLS."""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import shutil
import socket
import subprocess
from collections.abc import Iterator
from typing import Any, Final

import psycopg

from bench.rig import STORES, Rig
from threefold.postgres.server.process import Server
from threefold.settings.home import SUPERUSER

_SMALL: Final = {
    "shared_buffers": "8MB",
    "max_connections": "20",
    "io_method": "sync",
    "autovacuum": "off",
    "fsync": "off",
    "synchronous_standby_names": "ANY 1 (threefold)",
}
_PORTS: Final = range(24000, 32000)  # below those of outgoing connections


class Fleet:
    """Each server begins as a copy of the rig's own, which is stopped."""

    def __init__(self, rig: Rig) -> None:
        self.rig = rig
        self.servers: dict[str, Server] = {}
        self.folder = rig.base / "systems"
        self.folder.mkdir()
        self.environment = {"THREEFOLD_SYSTEMS_DIR": str(self.folder)}
        rig.sql("CREATE TABLE note (id serial PRIMARY KEY, text text)")
        asyncio.run(rig.server.stop("fast"))

    def grow_to(self, systems: int) -> None:
        rig = self.rig
        while len(self.servers) < systems:
            name, port = f"crm-{len(self.servers) + 1:03}", next(filter(_is_free, _PORTS))
            data = shutil.copytree(rig.home.primary, rig.base / name)
            self.servers[name] = Server(rig.binaries, data, port, socket_dir=rig.server.socket_dir, settings=_SMALL)
            asyncio.run(self.servers[name].start())
            text = rig.config.read_text().partition("\n[recovery]")[0].replace("file:", f"file:{rig.home.folder}/")
            text = text.replace('name = "crm"', f'name = "{name}"')
            text = text.replace(f"port={rig.home.primary_port}", f"port={port}")
            (self.folder / f"{name}.toml").write_text(f'{text}\n[recovery]\nlisten = "127.0.0.1:{rig.server.port}"\n')

    def connect(self, name: str) -> psycopg.Connection[tuple[Any, ...]]:
        host, port = self.rig.conninfo["host"], self.servers[name].port
        return psycopg.connect(host=host, port=port, user=SUPERUSER, dbname="postgres", autocommit=True)

    def start(self, label: str, *arguments: str) -> None:
        self.rig.start(label, *self.rig.threefold(*arguments), environment=self.environment)

    def status(self) -> list[dict[str, Any]]:
        command = self.rig.threefold("status", "--all", "--json")
        done = subprocess.run(command, env=os.environ | self.environment, check=True, capture_output=True)
        systems: list[dict[str, Any]] = json.loads(done.stdout.splitlines()[-1])["systems"]
        return systems

    def until_streaming(self) -> None:
        query = "SELECT FROM pg_stat_replication WHERE state = 'streaming' AND sync_state = 'quorum'"
        for name in self.servers:
            with self.connect(name) as connection:
                self.rig.until(lambda: connection.execute(query).rowcount > 0, name, within=300)


@contextlib.contextmanager
def fleet() -> Iterator[Fleet]:
    with Rig(secure=STORES) as rig:
        made = Fleet(rig)
        try:
            yield made
        finally:
            for server in made.servers.values():
                server.kill()


def _is_free(port: int) -> bool:
    with contextlib.suppress(OSError), socket.create_server(("127.0.0.1", port)):
        return True
    return False
