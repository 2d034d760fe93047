"""A complete deployment on this machine. Each part is a process that can be killed, stopped or erased.

    async with site(18) as here:
        await here.protect()
        ...
        here.stores["S1"].kill()

PostgreSQL, three storage servers and the DRaaS server are started by the command line, with a threefold.toml. The
output of each process goes to a file in the folder of the site. `CommitClients` writes and records what was
acknowledged.
"""

from __future__ import annotations

import json
import os
import shutil
import signal
from base64 import b64encode
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

from tests.support.invariant import check_invariant
from tests.support.postgres.cluster import PASSWORD, SUPERUSER, Cluster, cluster, folder
from tests.support.postgres.commit_clients import CommitClients, commit_clients
from tests.support.processes import VERB, Process, Storage
from tests.support.waiting import HANG_S, Failed, Polls, TimedOut, delay, next_poll, until
from threefold.kernel.lsn import Lsn
from threefold.postgres.server.process import Server
from threefold.postgres.wal.layout import parse_size, segment_name
from threefold.protect.components import Components, open_parts
from threefold.protect.leader.idle_leader import awake_leader
from threefold.protect.reports.leader_beacon import LeaderStatus, find_leader
from threefold.recover.folder.marker import MARKER
from threefold.settings.sections.sections import load
from threefold.storage.quorum import object_keys
from threefold.storage.quorum.recovery_reader import read_extent, read_wal
from threefold.storage.stores.store import Page

# Tests import all names for a site from this module.
__all__ = [
    "HANG_S",
    "MASTER",
    "NAMES",
    "PASSPHRASE",
    "SYNC",
    "VERB",
    "CommitClients",
    "Failed",
    "Process",
    "Site",
    "Storage",
    "commit_clients",
    "site",
    "until",
]

NAMES = ("S1", "S2", "S3")
MASTER = bytes(range(32))
PASSPHRASE = "a passphrase of tests"
SYNC = "ANY 1 (threefold)"


class Site:
    """The processes and settings. Created by `site`."""

    def __init__(self, home: Path, primary: Cluster) -> None:
        self.home = home
        self.primary = primary
        self.stores: dict[str, Storage] = {name: Storage(name, home / name, home / f"{name}.log") for name in NAMES}
        self.places: dict[str, str] = {}  # settings of stores that are not our storage servers
        self.secrets = {f"{name}_SECRET": f"the secret of {name}" for name in NAMES} | {
            f"{name}_KEY": name for name in NAMES
        }
        self.ports = {name: store.port for name, store in self.stores.items()}  # a test can replace them by a proxy's
        self.config = home / "threefold.toml"
        self.master = MASTER
        self.processes: list[Process] = []
        self.servers: list[Server] = []

    # --- settings ---

    def configure(
        self,
        *,
        system: str = "",
        stores: Mapping[str, str] | None = None,
        key: bytes = MASTER,
        more: str = "",
        to: str = "threefold.toml",
    ) -> Path:
        """Writes threefold.toml. ``stores``: settings that replace a store's url. ``more``: further sections.

        ``to``: another file for `run`, so that several configurations can be tested at the same time.
        """
        (self.home / "master.key").touch(mode=0o600)
        (self.home / "master.key").write_text(b64encode(key).decode())
        text = f"""
[system]
name = "crm"
dsn = "{self.login()}"
password = "env:PRIMARY_PASSWORD"
{system}
[keys]
master = "file:master.key"
"""
        if (self.home / "wrapped.key").exists():
            text += 'wrapped = "file:wrapped.key"\n'
        for name, port in self.ports.items():
            url = (self.places | dict(stores or {})).get(
                name
            ) or f'url = "s3://crm-dr/threefold"\nendpoint = "http://127.0.0.1:{port}"'
            text += f"""
[[store]]
name = "{name}"
{url}
access_key_id = "env:{name}_KEY"
secret_access_key = "env:{name}_SECRET"
provider = "own-{name}"
"""
        path = self.home / to
        path.write_text(text + more)
        return path

    def login(self) -> str:
        return f"host=127.0.0.1 port={self.primary.server.port} user={SUPERUSER} dbname=postgres"

    def environment(self) -> dict[str, str]:
        return {"PRIMARY_PASSWORD": PASSWORD, **self.secrets}

    async def add_store(self, name: str) -> Storage:
        """Starts another storage server, which is not in the settings yet."""
        store = self.stores[name] = Storage(name, self.home / name, self.home / f"{name}.log")
        self.secrets |= {f"{name}_KEY": name, f"{name}_SECRET": f"the secret of {name}"}
        store.start()
        await store.ready()
        return store

    @asynccontextmanager
    async def parts(self) -> AsyncIterator[Components]:
        os.environ.update(self.environment())
        async with open_parts(load(self.config)) as parts:
            yield parts

    # --- processes ---

    def run(
        self,
        *arguments: str | Path,
        log: str = "command",
        env: Mapping[str, str | None] | None = None,
        config: Path | None = None,
        forked: bool = True,
    ) -> Process:
        """Starts any command with the configuration of this site."""
        process = Process(
            ["-c", VERB, *arguments, "--config", config or self.config],
            self.home / f"{log}-{len(self.processes)}.log",
            {**self.environment(), **{name: value or "" for name, value in (env or {}).items()}},
            forked=forked,
        )
        self.processes.append(process)
        return process

    async def done(self, *arguments: str | Path, within: float = HANG_S) -> dict[str, Any]:
        """Runs a command that must succeed. Returns its result."""
        process = self.run(*arguments, "--json")
        code = await process.ended(within)
        if code != 0:
            raise Failed(f"{arguments} ended with {code}: {process.output}")
        lines = [json.loads(line) for line in process.output.splitlines() if line.startswith("{")]
        return next(line for line in reversed(lines) if line.get("type") == "result")

    async def refused(
        self,
        *arguments: str | Path,
        within: float = HANG_S,
        env: Mapping[str, str | None] | None = None,
        config: Path | None = None,
    ) -> dict[str, Any]:
        """Runs a command that must fail. Returns its error: kind, error, hint, exit_code."""
        process = self.run(*arguments, "--json", env=env, config=config)
        code = await process.ended(within)
        lines = [json.loads(line) for line in process.output.splitlines() if line.startswith("{")]
        error = next((line for line in reversed(lines) if line.get("type") == "error"), None)
        assert error is not None, f"{arguments} ended with {code}: {process.output}"
        assert error["exit_code"] == code
        assert error["hint"], error
        assert error["error"][0].islower() or error["error"].split()[0].isupper() or "/" in error["error"], error
        assert "only loopback" not in process.output
        assert PASSWORD not in process.output
        return error

    def begin_protecting(self, *options: str) -> Process:
        return self.run("protect", *options, log="protect")

    async def protect(self, *options: str, within: float = HANG_S) -> Process:
        """Starts the DRaaS server and waits until it streams and its beacon can be read, as other commands need it."""
        process = self.begin_protecting(*options)
        await process.wait_for_output('"streaming"', within)
        for _ in range(20):
            if (leader := await self.leader()) is not None and leader.pid == process.pid:
                break
            await next_poll(0.25)
        return process

    # --- observations ---

    async def leader(self) -> LeaderStatus | None:
        async with self.parts() as parts:
            for _ in range(5):  # a read gives the stores one second
                leader, is_certain = await find_leader(parts.stores, parts.keyring)
                if is_certain:
                    break
            return leader

    async def status_when(self, shows: Callable[[dict[str, Any]], object]) -> dict[str, Any]:
        """Repeats `threefold status` until it ``shows`` something: it gives the stores and the primary two seconds."""
        async for _ in Polls("such a status", output=lambda: self.processes[-1].output, every=0.5):
            if shows(found := await self.done("status")):
                break
        return found

    async def objects(self, name: str) -> dict[str, int]:
        """Returns all objects of a store except beacons."""
        found: dict[str, int] = {}
        async with self.parts() as parts:
            for prefix in ("format", "keys", "epochs", "log", "timelines", "wal", "snapshots", "packs"):
                after = ""
                while True:
                    page = await parts.stores[name].list(prefix, after=after)
                    assert isinstance(page, Page), page
                    found.update((each.key, each.size) for each in page.objects)
                    if page.last:
                        break
                    after = page.objects[-1].key
            if isinstance(await parts.stores[name].read(object_keys.FORMAT), bytes):
                found[object_keys.FORMAT] = 0
        return found

    async def log_end(self) -> tuple[Any, int, int]:
        """Returns (end, timeline, epoch) of the log according to two stores."""
        async with self.parts() as parts:
            extent = await read_extent(parts.stores, parts.keyring, parts.clock)
            return extent.end, extent.timeline, extent.epoch

    async def caught_up(self) -> str:
        """Waits until the DRaaS server has reported all flushed WAL of the primary as stored, and returns its end."""
        ((flushed,),) = await self.primary.sql("SELECT pg_current_wal_flush_lsn()::text")
        stored = "SELECT FROM pg_stat_replication WHERE application_name = 'threefold' AND flush_lsn >= %s::pg_lsn"
        await until(lambda: self.primary.sql(stored, (flushed,)), f"log up to {flushed}")
        return flushed

    async def same_as_primary(self) -> None:
        """Compares the log with the flushed WAL of the primary, which must have its whole pg_wal."""
        flushed = await self.caught_up()  # the primary also flushes WAL for which no client waits
        size = parse_size((await self.primary.sql("SHOW wal_segment_size"))[0][0])
        pg_wal = self.primary.server.data_dir / "pg_wal"
        async with self.parts() as parts:
            extent = await read_extent(parts.stores, parts.keyring, parts.clock)
            check_invariant(extent.end >= Lsn.parse(flushed), f"the log ends at {extent.end}, {flushed} was confirmed")
            wal = read_wal(parts.stores, parts.keyring, parts.clock, extent, start=extent.start, end=extent.end)
            async for timeline, at, data in wal:
                done = 0
                while done < len(data):
                    number, offset = divmod(at + done, size)
                    name = segment_name(timeline, number, size)
                    theirs = (pg_wal / name).read_bytes()[offset : offset + len(data) - done]
                    check_invariant(
                        theirs == data[done : done + len(theirs)], f"{name} differs from the log behind {at}"
                    )
                    done += len(theirs)

    async def whole(self, within: float = HANG_S, *, waiting_bytes: int = 2**22) -> LeaderStatus:
        """Waits until all three stores vote and lack at most ``waiting_bytes``, and the leader is alive."""
        async with self.parts() as parts:
            beats: set[tuple[int, int]] = set()
            seen: list[LeaderStatus] = []

            async def fine() -> bool:
                for store in parts.stores.values():
                    if not isinstance(await store.read(object_keys.FORMAT), bytes):
                        beats.clear()
                        return False
                leader = await awake_leader(parts)
                if leader is None or leader.state != "streaming":
                    return False
                seen.append(leader)
                if any(s.state != "voting" or s.missing or s.waiting_bytes > waiting_bytes for s in leader.stores):
                    beats.clear()
                    return False
                beats.add((leader.epoch, leader.beat))
                return len(beats) > 1

            await until(fine, "three good stores", within, lambda: f"{seen[-1:]}\n{self.processes[-1].output}")
            return seen[-1]

    # --- disaster ---

    def destroy_primary(self) -> None:
        self.primary.server.kill()
        shutil.rmtree(self.primary.server.data_dir, ignore_errors=True)

    async def recover(
        self, *options: str | Path, into: Path | None = None, kill_after: float | None = None
    ) -> dict[str, Any]:
        """Recovers with the command line to a running server that replaces the primary on the same port."""
        into = into or folder("tf-recovered-") / "data"
        old = self.primary.server
        arguments = ["recover", "--into", into, "--start", "--port", str(old.port), "--production", *options]
        server = Server(old.binaries, into, old.port, settings={"fsync": "off", "shared_buffers": "16MB"})
        self.servers.append(server)
        if kill_after is not None:
            process = self.run(*arguments, "--json", log="recover")
            await delay(kill_after)
            process.kill()
            server.kill()
            marker = into / MARKER
            if marker.exists() and json.loads(marker.read_text())["finished"]:
                # The recovery had finished before it was killed. A second one refuses to overwrite the database.
                shutil.rmtree(into)
        result = await self.done(*arguments)
        self.primary = Cluster(server, into.parent)
        return result

    async def sync(self) -> None:
        """Enables synchronous commits on a recovered primary, once its new DRaaS server streams."""
        await self.primary.set(synchronous_standby_names=SYNC)
        await until(self._is_sync, "synchronous standby", raises=TimedOut)

    async def _is_sync(self) -> bool:
        rows = await self.primary.sql("SELECT sync_state FROM pg_stat_replication WHERE application_name = 'threefold'")
        return any(state == "quorum" for (state,) in rows)

    def close(self) -> None:
        for process in self.processes:
            process.signal(signal.SIGCONT)
            process.kill()
        for store in self.stores.values():
            if store.process is not None:
                store.kill()
        for server in self.servers:
            server.kill()
            shutil.rmtree(server.data_dir.parent, ignore_errors=True)


@asynccontextmanager
async def site(
    major: int = 18,
    *,
    wal_segment_size: int = 16 * 2**20,
    settings: Mapping[str, str] | None = None,
    start: bool = True,
) -> AsyncIterator[Site]:
    """Starts three storage servers and a primary. `protect` starts the DRaaS server."""
    home = folder("tf-site-")
    waits = {"synchronous_standby_names": SYNC, "wal_keep_size": "2GB", **(settings or {})}
    async with cluster(major, wal_segment_size=wal_segment_size, settings=waits, all_databases=True) as primary:
        here = Site(home, primary)
        try:
            here.configure()
            if start:
                for store in here.stores.values():
                    store.start()
                for store in here.stores.values():
                    await store.ready()
            yield here
        finally:
            here.close()
            shutil.rmtree(home, ignore_errors=True)
