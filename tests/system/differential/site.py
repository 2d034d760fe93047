"""A primary, three storage servers and `threefold protect` in one folder, run by the command line only."""

from __future__ import annotations

import json
import os
import shlex
import shutil
import signal
import sys
from base64 import b64encode
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Any

import psutil
import psycopg

from tests.support.ports import free_port
from tests.support.postgres.cluster import PASSWORD, SUPERUSER, folder
from tests.support.postgres.other_locale import LOGINS, locale_folder
from tests.support.processes import Process, TimedOut, until
from tests.system.differential.generator import LIMITS, STORES
from tests.system.differential.history import History, Layout
from tests.system.differential.postgres import Postgres, Wrong, send, stop_servers
from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.crypto.wrapped_keys import Passphrase, wrap
from threefold.postgres.binaries import account
from threefold.storage.vault.server_record import grant_rules

_THIS_BUILD = "from threefold.cli.main import run; run()"
_OTHER_BUILD = "import os, sys; os.execv(sys.argv[1], sys.argv[1:])"
_STORED = "settings stored"
_SECRET = "secret-of-the-differential-test"
_PASSPHRASE = "the passphrase of the differential test"
_IN_NAMESPACE = 'mount --bind "$0" /usr/lib/locale && exec "$@"'
_ROLE = (
    f"CREATE ROLE threefold LOGIN REPLICATION PASSWORD '{_SECRET}' IN ROLE pg_monitor",
    grant_rules("threefold"),
)
_SETTINGS = """\
[system]
name = "crm"
site = "office"
dsn = "host=127.0.0.1 port={primary.port} user=threefold dbname=postgres"
password = "env:SECRET"
[keys]
master = "file:master.key"
wrapped = "file:wrapped.key"
[recovery]
site = "cloud"
standby = "{kind}"
data_dir = "{standby.data}"
listen = "127.0.0.1:{standby.port}"
binaries = "{standby.programs}"
[failover]
policy = "manual"
[retention]
pitr = "1s"
daily = 0
weekly = 0
monthly = 0
grace = "0s"
"""
_STORE = """\
[[store]]
name = "{name}"
url = "s3://crm-dr/t"
endpoint = "http://127.0.0.1:{port}"
access_key_id = "env:THREEFOLD_STORAGE_ACCESS_KEY_ID"
secret_access_key = "env:SECRET"
provider = "{name}"
"""


class Site:
    """``old`` holds everything on the old server's disks. ``program``: the `threefold` of another build."""

    def __init__(self, home: Path, history: History, programs: Path, program: Path | None) -> None:
        self.home, self.history, self._program = home, history, program
        self.logs, self.stores, self.sockets = (self.folder(home / name) for name in ("logs", "stores", "sockets"))
        self.old = self.folder(home / "old")
        self.primary = Postgres(programs, self.old / "data", free_port(), self.logs / "primary.log")
        self.standby = Postgres(programs, self.folder(home / "cloud") / "data", free_port(), self.logs / "standby.log")
        self.settings = self.primary.data if history.layout is Layout.PLAIN else self.old / "etc"
        self._processes: list[Process] = []
        self._running: dict[str, Process] = {}
        self._addresses: dict[str, str] = {}

    @staticmethod
    def folder(path: Path) -> Path:
        """Creates a folder in which PostgreSQL's user can write."""
        path.mkdir(exist_ok=True)
        os.chown(path, account().uid, account().gid)
        return path

    def spawn(self, *arguments: str | Path) -> Process:
        environment = {
            "THREEFOLD_CONFIG": str(self.home / "threefold.toml"),
            "THREEFOLD_STORAGE_ACCESS_KEY_ID": "test",
            "THREEFOLD_STORAGE_SECRET_ACCESS_KEY": _SECRET,
            "SECRET": _SECRET,
        }
        code = [_OTHER_BUILD, self._program] if self._program else [_THIS_BUILD]
        log = self.logs / f"{len(self._processes):02}-{arguments[0]}.log"
        self._processes.append(Process(["-c", *code, *arguments], log, environment))
        return self._processes[-1]

    async def output(self, *arguments: str | Path) -> str:
        """Raises Wrong if the command fails."""
        process = self.spawn(*arguments)
        if await process.ended():
            raise failure(process, arguments)
        return process.output

    async def recover_on_other_machine(self, server: Postgres) -> None:
        """Recovers with the passphrase and two stores alone. As root, the machine also sorts differently."""
        machine, left = server.data.parent, [name for name in STORES if name != self.history.lost_store]
        own = {"S1_KEY": "test", "S2_KEY": "test", "S1_SECRET": _SECRET, "S2_SECRET": _SECRET}
        program = [self._program] if self._program else [sys.executable, "-m", "threefold"]
        if os.geteuid() == 0:
            program = ["/usr/bin/unshare", "-m", "/bin/sh", "-c", _IN_NAMESPACE, locale_folder(machine), *program]
        stores = [part for name in left for part in ("--store", self._addresses[name])]
        into = ["--into", server.data, "--start", "--port", str(server.port), "--production"]
        for arguments, environment in (
            (["init", machine / "dr", "--from-stores", *stores], {**own, "THREEFOLD_PASSPHRASE": _PASSPHRASE}),
            (["recover", "--config", machine / "dr/threefold.toml", *into], {}),
        ):
            log = self.logs / f"{len(self._processes):02}-{arguments[0]}.log"
            self._processes.append(process := Process(["-c", _OTHER_BUILD, *program, *arguments], log, environment))
            if await process.ended():
                raise failure(process, arguments)
        if os.geteuid() == 0 and "rebuilt for this machine" not in process.output:
            raise Wrong(f"no index was rebuilt on the other machine: {process.output[-600:]}")

    async def result(self, *arguments: str | Path) -> dict[str, Any]:
        return events(await self.output(*arguments, "--json"), "result")[-1]

    async def start(self) -> None:
        ports = {name: free_port() for name in STORES}
        for name, port in ports.items():
            where = ("--data", self.stores / name, "--listen", f"127.0.0.1:{port}")
            self._running[name] = self.spawn("storage", "serve", *where, "--bucket", "crm-dr")
        kind = "warm" if self.history.warm else "cold"
        sections = [_SETTINGS.format(primary=self.primary, standby=self.standby, kind=kind)]
        sections += [_STORE.format(name=name, port=port) for name, port in ports.items()]
        (self.home / "threefold.toml").write_text("".join(sections))
        master = os.urandom(32)
        wrapped = wrap(Keyring(master), Passphrase(_PASSPHRASE), salt=bytes(16))
        for name, content in {"master.key": b64encode(master), "wrapped.key": wrapped}.items():
            (self.home / name).touch(0o600)
            (self.home / name).write_bytes(content)
        self._addresses = {name: f"s3://crm-dr/t?endpoint=http://127.0.0.1:{port}" for name, port in ports.items()}
        await self._create_primary()
        await self.start_primary()
        await self.primary.sql(*_ROLE, f"CREATE TABLE users AS {LOGINS}; CREATE UNIQUE INDEX ON users (login)")
        await self.primary.sql("ALTER SYSTEM SET synchronous_standby_names = 'ANY 1 (threefold)'")
        for name in STORES:
            await self._running[name].wait_for_output("serving")
        await self.primary.sql("SELECT pg_reload_conf()")
        self.protect()
        await self.protected()

    def protect(self) -> None:
        if "protect" not in self._running:
            self._running["protect"] = self.spawn("protect", "--json")

    def protect_output(self) -> str:
        return self._running["protect"].output

    async def start_primary(self) -> None:
        outside = ["-o", f"-c config_file={self.settings}/postgresql.conf"] * (self.history.layout is Layout.DEBIAN)
        await self.primary.pg_ctl("start", *outside)

    @asynccontextmanager
    async def new_settings(self) -> AsyncIterator[None]:
        """Around a reload or a restart. Settings are not in the WAL: this waits until the DRaaS server has stored them.

        An earlier build stores them only with a snapshot, and never logs the line.
        """
        before = self.protect_output().count(_STORED)
        yield
        await self.protected()
        if before:
            await until(lambda: self.protect_output().count(_STORED) > before, _STORED, output=self.protect_output)

    async def protected(self) -> None:
        async def commits_wait() -> bool:
            if self._running["protect"].code is not None:
                raise Wrong(f"protect has ended: {self.protect_output()[-900:]}")
            streams = "SELECT 1 FROM pg_stat_replication WHERE state = 'streaming' AND sync_state = 'quorum'"
            return bool(await self.primary.sql(streams))

        await until(commits_wait, "protection", output=self.protect_output, raises=TimedOut)

    async def standby_opens(self) -> None:
        async def opened() -> bool:
            if "agent ended" in self.protect_output():
                raise Wrong(f"the agent has ended: {Path(f'{self.standby.data}.agent.log').read_text()[-900:]}")
            return await self.standby.role() == "standby"

        await until(opened, "standby", output=self.protect_output)

    async def standby_replays(self, lsn: str) -> None:
        """Does not wait if no standby was built."""

        async def replayed() -> bool:
            with suppress(psycopg.Error):
                return bool(await self.standby.value(f"pg_last_wal_replay_lsn() >= '{lsn}'"))
            return not any(self.standby.data.glob("*"))  # the agent creates the folder before a snapshot exists

        await until(replayed, f"replay up to {lsn}", output=self.protect_output)

    async def disaster(self) -> None:
        """The primary and a store are lost. Without a standby, so is the DRaaS server."""

        async def complete() -> bool:  # `eject` reads one store
            leader = (await self.result("status"))["leader"]
            return leader is not None and all(
                each["state"] == "voting" and not each["missing"] + each["waiting_bytes"] for each in leader["stores"]
            )

        await until(complete, "three complete stores", output=self.protect_output)
        await self.primary.pg_ctl("stop", "-m", "immediate")
        for name in [self.history.lost_store, *["protect"] * (not self.history.warm)]:
            kill(self._running.pop(name))
        shutil.rmtree(self.stores / self.history.lost_store)

    async def stop(self) -> None:
        for process in reversed(self._processes):
            kill(process, spared="postgres")
        await stop_servers(self.home, signal.SIGQUIT)

    async def _create_primary(self) -> None:
        data, layout = self.primary.data, self.history.layout
        (self.home / "password").write_text(PASSWORD)
        options = ["-U", SUPERUSER, f"--pwfile={self.home}/password", "-A", "scram-sha-256", "-k", "-N"]
        options += [
            f"--wal-segsize={self.history.segment_mib}",
            *[f"--waldir={self.old}/wal"] * (layout is Layout.LINKED),
        ]
        await self.primary.run("initdb", "-D", data, *options)
        settings = {
            **LIMITS,
            "port": self.primary.port,
            "listen_addresses": "127.0.0.1",
            "unix_socket_directories": self.sockets,
            "shared_buffers": "16MB",
            "fsync": "off",
        }
        if int((data / "PG_VERSION").read_text()) >= 17:
            settings["summarize_wal"] = "on"
        if layout is not Layout.PLAIN:
            self.folder(self.settings)
            for name in ("postgresql.conf", "pg_hba.conf", "pg_ident.conf"):
                (data / name).rename(self.settings / name)
                if layout is Layout.LINKED:
                    (data / name).symlink_to(self.settings / name)
        if layout is Layout.DEBIAN:
            files = {"hba_file": self.settings / "pg_hba.conf", "ident_file": self.settings / "pg_ident.conf"}
            settings |= {"data_directory": data, **files}
        with (self.settings / "postgresql.conf").open("a") as file:
            file.writelines(setting_line(name, value) for name, value in settings.items())


def setting_line(name: str, value: object) -> str:
    text = str(value).replace("\\", "\\\\").replace("'", "''")
    return f"{name} = '{text}'\n"


def events(output: str, kind: str) -> list[dict[str, Any]]:
    """The complete JSON lines of one type."""
    lines = [json.loads(line) for line in output.split("\n")[:-1] if line.startswith("{")]
    return [line for line in lines if line.get("type") == kind]


def failure(process: Process, arguments: Sequence[str | Path]) -> Wrong:
    errors = [f"{each['error']}\nhint: {each.get('hint')}" for each in events(process.output, "error")]
    reason = errors[-1] if errors else process.output[-900:]
    return Wrong(f"threefold {shlex.join(map(str, arguments))} ends with {process.code}:\n{reason}")


def kill(process: Process, spared: str = "") -> None:
    """Kills a command with its children, except those of that name."""
    children: list[psutil.Process] = []
    process.signal(signal.SIGSTOP)
    if process.code is None:
        with suppress(psutil.NoSuchProcess):
            children = [each for each in psutil.Process(process.pid).children(recursive=True) if each.name() != spared]
    process.kill()
    send(children, signal.SIGKILL)


@asynccontextmanager
async def site(history: History, programs: Path, program: Path | None, *, keep: bool) -> AsyncIterator[Site]:
    here = Site(Site.folder(folder("tf-history-")), history, programs, program)
    try:
        await here.start()
        yield here
    finally:
        await here.stop()
        if not keep:
            shutil.rmtree(here.home)
