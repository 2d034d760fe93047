"""Real upgrades for the tests: pg_upgrade, and the processes of an earlier build of Threefold."""

from __future__ import annotations

import asyncio
import json
import subprocess
from pathlib import Path
from typing import Any

import pytest

from tests.support import ROOT
from tests.support.postgres.cluster import PASSWORD, QUICK, SUPERUSER, Cluster, binaries, folder
from tests.support.sites.protect_process import SYNC, Process, Site, Storage, until
from tests.support.storage.sftp_servers import system_program
from threefold.postgres.server.process import Server
from threefold.storage.server.access_key_file import ENV_KEY, ENV_SECRET

RELEASED = "3e737fb"
BEFORE_REGISTRATION = "2d725da"  # knows parts of the log, but no upgrades
_MAIN = "from threefold.cli.main import run; run()"


def earlier_build(commit: str, into: Path) -> Path:
    """Exports the sources of a commit, and returns the folder for PYTHONPATH."""
    command = [system_program("git"), "-c", "safe.directory=*", "archive", commit, "src"]
    archive = subprocess.run(command, cwd=ROOT, capture_output=True, check=False)
    if archive.returncode:
        pytest.skip(f"this checkout lacks commit {commit}")
    (into / commit).mkdir()
    subprocess.run(["tar", "-x"], input=archive.stdout, cwd=into / commit, check=True)
    return into / commit / "src"


class Build:
    """Runs commands at a site: with this build, or with the one in ``sources``."""

    def __init__(self, here: Site, sources: Path | None = None) -> None:
        self._here = here
        self._path = {"PYTHONPATH": str(sources), "PYTHONDONTWRITEBYTECODE": ""} if sources else {}

    def start(self, *arguments: str | Path, prelude: str = "") -> Process:
        """Starts a command. ``prelude`` is Python that runs before it, in the same process."""
        here = self._here
        log = here.home / f"{arguments[0]}-{len(here.processes)}.log"
        command = ["-c", prelude + _MAIN, *arguments, "--config", here.config]
        here.processes.append(Process(command, log, here.environment() | self._path, forked=not self._path))
        return here.processes[-1]

    async def run(self, *arguments: str | Path, code: int | None = 0) -> dict[str, Any]:
        """Returns the result or the error. ``code``: the expected exit code; None: any."""
        process = self.start(*arguments, "--json")
        assert code in {await process.ended(), None}, process.output
        lines = [json.loads(line) for line in process.output.splitlines() if line.startswith("{")]
        return next(line for line in reversed(lines) if line.get("type") in {"result", "error"})

    async def serve(self, store: Storage) -> None:
        """Replaces a storage server by this build's."""
        store.kill()
        command = ["-c", _MAIN, "storage", "serve", "--data", store.data, "--listen", f"127.0.0.1:{store.port}"]
        secrets = {ENV_KEY: store.name, ENV_SECRET: f"the secret of {store.name}"}
        store.process = Process(command, store.log, secrets | self._path, forked=not self._path)
        await store.process.wait_for_output(str(store.port))

    async def status_becomes(self, protection: str, *texts: str) -> None:
        seen = [""]

        async def matches() -> bool:
            status = await self.run("status", code=None)
            seen[0] = json.dumps({name: status.get(name) for name in ("protection", "reasons", "error")})
            return status.get("protection") == protection and all(text in seen[0] for text in texts)

        await until(matches, f"status {protection}", 60, lambda: seen[0])


async def empty_cluster(here: Site, *, waits: bool = True, major: int = 18) -> Cluster:
    """A new, stopped cluster with the primary's port. ``waits``: commits wait for the stores."""
    home = folder("tf-upgraded-")
    server = Server(binaries(major), home / "data", here.primary.server.port)
    here.servers.append(server)
    await server.initdb(superuser=SUPERUSER, password=PASSWORD, sync=False)
    write_settings(server, QUICK | ({"synchronous_standby_names": SYNC} if waits else {}))
    return Cluster(server, home)


def write_settings(server: Server, settings: dict[str, str]) -> None:
    with (server.data_dir / "postgresql.conf").open("a") as file:
        file.writelines(f"{name} = '{value}'\n" for name, value in settings.items())


async def pg_upgrade(old: Cluster, new: Cluster, *options: str) -> None:
    """Both clusters must be stopped."""
    source, target = old.server, new.server
    command = [target.binaries.program("pg_upgrade"), "-U", SUPERUSER, "--no-sync", *options]
    command += ["-b", source.binaries.bin_dir, "-d", source.data_dir, "-D", target.data_dir]
    done = await asyncio.to_thread(
        subprocess.run,
        command,
        cwd=target.data_dir,
        env={"PGPASSWORD": PASSWORD},
        capture_output=True,
        text=True,
        **target.account.popen(),
    )
    assert done.returncode == 0, done.stdout + done.stderr
