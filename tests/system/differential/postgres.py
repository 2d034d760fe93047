"""PostgreSQL as its own programs run it. Nothing here adapts a folder or changes its owner."""

from __future__ import annotations

import asyncio
import os
import subprocess
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import psutil
import psycopg

from tests.support.postgres.cluster import PASSWORD, SUPERUSER
from tests.support.processes import HANG_S, until
from threefold.postgres.binaries import account


class Wrong(Exception):
    """A result is not what the user was promised."""


@dataclass(frozen=True)
class Postgres:
    programs: Path
    data: Path
    port: int
    log: Path

    def spawn(self, program: str, *arguments: str | Path, output: Any) -> subprocess.Popen[str]:
        """Starts a program as PostgreSQL's user."""
        login = {"PGHOST": "127.0.0.1", "PGPORT": str(self.port), "PGUSER": SUPERUSER, "PGPASSWORD": PASSWORD}
        return subprocess.Popen(
            [self.programs / program, *arguments],
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=subprocess.STDOUT,
            text=True,
            cwd="/",
            env={"PATH": os.defpath, "LC_ALL": "C.UTF-8", **login},
            **account().popen(),
        )

    async def run(self, program: str, *arguments: str | Path) -> str:
        """The program's output. Raises Wrong if it fails."""
        with self.spawn(program, *arguments, output=subprocess.PIPE) as process:
            try:
                output, _ = await asyncio.to_thread(process.communicate, timeout=HANG_S)
            finally:
                process.kill()
        if process.returncode != 0:
            raise Wrong(f"{Path(program).name} ends with {process.returncode}: {output[-600:]}{self.log_tail()}")
        return output

    async def pg_ctl(self, *arguments: str | Path) -> None:
        await self.run("pg_ctl", "-D", self.data, "-l", self.log, "-t", str(int(HANG_S)), *arguments)

    async def connect(self, database: str = "postgres") -> psycopg.AsyncConnection[Any]:
        return await psycopg.AsyncConnection.connect(
            host="127.0.0.1", port=self.port, user=SUPERUSER, password=PASSWORD, dbname=database, autocommit=True
        )

    async def sql(self, *statements: str, database: str = "postgres") -> list[tuple[Any, ...]]:
        """The rows of the last statement."""
        async with asyncio.timeout(HANG_S), await self.connect(database) as connection:
            for statement in statements:
                cursor = await connection.execute(statement)
            return await cursor.fetchall() if cursor.description else []

    async def value(self, expression: str) -> Any:
        return (await self.sql(f"SELECT {expression}"))[0][0]

    async def role(self) -> str:
        """primary, standby, paused or closed."""
        try:
            return await self.value(
                "CASE WHEN NOT pg_is_in_recovery() THEN 'primary' "
                "WHEN pg_get_wal_replay_pause_state() = 'paused' THEN 'paused' ELSE 'standby' END"
            )
        except psycopg.Error:
            return "closed"

    def log_tail(self) -> str:
        lines = self.log.read_text(errors="replace").splitlines() if self.log.exists() else []
        return "".join(f"\n{line}" for line in lines[-8:])


def working_in(folder: Path) -> list[psutil.Process]:
    """The processes of the servers in a folder of the test: their working directory is their data folder."""
    found = psutil.process_iter(["name", "cwd"])
    return [
        each
        for each in found
        if each.info["name"] == "postgres" and Path(each.info["cwd"] or "/").is_relative_to(folder)
    ]


def send(processes: Iterable[psutil.Process], number: int) -> None:
    for process in processes:
        with suppress(psutil.NoSuchProcess):
            process.send_signal(number)


async def stop_servers(folder: Path, number: int) -> None:
    """Sends the signal until no server is left. SIGQUIT frees the shared memory, which SIGKILL does not."""

    def ended() -> bool:
        send(processes := working_in(folder), number)
        return not processes

    await until(ended, f"end of the servers in {folder}")
