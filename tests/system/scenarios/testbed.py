"""A testbed with two sites and three stores. Each host is a network namespace, each part a process that can be killed.

    async with running_testbed() as testbed:
        testbed.net.isolate("primary")
        ...

The hosts: *primary* runs PostgreSQL, a sentinel and clients; *recovery* the DRaaS server and the agent with the
standby; *s1*, *s2* and *s3* a storage server each; *third* a sentinel and clients; *observer* the observer of the
tests. All processes are started by the command line, with a threefold.toml in the folder of the host.

The first testbed of a test run is set up completely (a cluster, its first snapshot, and the standby restored from it),
and then stopped. The others are copies of its disks and start in a few seconds.
"""

from __future__ import annotations

import asyncio
import atexit
import os
import shutil
import signal
import subprocess
import time
from base64 import b64encode
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from contextlib import asynccontextmanager, contextmanager, suppress
from pathlib import Path
from typing import Any

import psycopg
from psycopg.conninfo import make_conninfo

from tests.support import ROOT
from tests.support.invariant import InvariantViolation
from tests.support.postgres.cluster import PASSWORD, QUICK, SUPERUSER, folder
from tests.support.sites.protect_process import MASTER, SYNC, VERB, Failed, Process, until
from tests.support.waiting import TimedOut
from tests.system.scenarios import clients
from tests.system.scenarios.checker import Content, Ledger, check
from tests.system.scenarios.host_clock import HostClock
from tests.system.scenarios.netns import entered
from tests.system.scenarios.network import ADDRESS, STORES, Network
from tests.system.scenarios.observations import Observations
from threefold.postgres.binaries import find_binaries
from threefold.postgres.server.process import Server
from threefold.storage.server.access_key_file import ENV_KEY, ENV_SECRET

PORT = 5432
STORE_PORT = 9000
USER = "clerk"
# A factor for all time limits, for a machine with other load.
TIMEOUT_FACTOR = float(os.environ.get("TIMEOUT_FACTOR", "1"))

_SERVE = """
import sys
from pathlib import Path
from threefold.storage.server.engine import EngineOptions
from threefold.storage.server.server_process import ServeConfig, create_bucket, serve
folder, host, port = Path(sys.argv[1]), sys.argv[2], int(sys.argv[3])
engine = EngineOptions(min_free_bytes=2**26)
create_bucket(folder, "crm-dr", options=engine)
serve(ServeConfig(data_dir=folder, host=host, port=port, engine=engine, allow_http=True),
      on_ready=lambda *_: print("serving", flush=True))
"""


class TwoSiteTestbed:
    """The hosts and processes. Created by `running_testbed`."""

    def __init__(self, home: Path, net: Network, *, failover: str = "", system: str = "", recovery: str = "") -> None:
        self.home = home
        self.net = net
        self.processes: dict[str, Process] = {}  # by part: "protect", "agent-recovery", "sentinel-third", ...
        self.primary = self._server("primary")
        self.ledger_file = home / "ledger.jsonl"
        self._ledger, self._ledger_read = Ledger(), 0
        self.observations = Observations(home / "observer" / f"seen-{os.urandom(4).hex()}.jsonl")
        self._sections = {"failover": failover, "system": system, "recovery": recovery}
        self.clocks: dict[str, HostClock] = {}  # of the hosts whose clock can be shifted
        self._started: dict[str, Callable[[], Process]] = {}

    # --- settings ---

    def configure(self, host: str, *, recovery_site: str = "recovery") -> Path:
        """Writes threefold.toml for a host. ``recovery_site`` names the host that it uses as its recovery site."""
        host_dir = self.home / host
        host_dir.mkdir(parents=True, exist_ok=True)
        host_dir.chmod(0o755)
        key = host_dir / "master.key"
        key.touch(mode=0o600)
        key.write_text(b64encode(MASTER).decode())
        text = f"""
[system]
name = "crm"
dsn = "host={ADDRESS["primary"]} port={PORT} user={SUPERUSER} dbname=postgres"
password = "env:PRIMARY_PASSWORD"
site = "primary"
data_dir = "../primary/data"
listen = "{ADDRESS["primary"]}:{PORT}"
{self._sections["system"]}
[keys]
master = "file:master.key"

[recovery]
site = "{recovery_site}"
data_dir = "../{recovery_site}/data"
listen = "{ADDRESS[recovery_site]}:{PORT}"
{self._sections["recovery"]}
[failover]
policy = "automatic"
{self._sections["failover"]}
"""
        for store in STORES:
            text += f"""
[[store]]
name = "{store.upper()}"
url = "s3://crm-dr/threefold"
endpoint = "http://{ADDRESS[store]}:{STORE_PORT}"
access_key_id = "env:{store.upper()}_KEY"
secret_access_key = "env:{store.upper()}_SECRET"
provider = "own-{store}"
allow_http = true
"""
        (host_dir / "threefold.toml").write_text(text)
        return host_dir / "threefold.toml"

    def environment(self, host: str) -> dict[str, str]:
        secrets = {f"{store.upper()}_SECRET": f"the secret of {store}" for store in STORES}
        keys = {f"{store.upper()}_KEY": store for store in STORES}
        clock = self.clocks[host].environment if host in self.clocks else {}
        return {"PRIMARY_PASSWORD": PASSWORD, "PGPASSWORD": PASSWORD, **keys, **secrets, **clock}

    # --- processes ---

    def start(self, part: str, host: str, arguments: Sequence[str | Path], **environment: str) -> Process:
        """Starts a Python process on a host."""
        space, log = self.net.namespaces[host], self.home / host / f"{part}.log"
        log.parent.mkdir(exist_ok=True)
        variables = {**self.environment(host), "PYTHONPATH": f"{ROOT}:{ROOT / 'src'}", **environment}
        if host in self.clocks:  # only a new interpreter loads the clock's library
            with space.inside():
                process = Process(arguments, log, variables, forked=False)
        else:
            process = Process(arguments, log, variables, prepare=space.join)
        self.processes[part] = process
        self._started[part] = lambda: self.start(part, host, arguments, **environment)
        return process

    def restart(self, part: str) -> None:
        """Starts a part again with the same arguments."""
        self._started[part]()

    def start_command(self, part: str, host: str, *arguments: str | Path) -> Process:
        """Starts a command of threefold with the configuration of that host."""
        config = self.home / host / "threefold.toml"
        return self.start(part, host, ["-c", VERB, *arguments, "--config", config])

    async def run_command(self, host: str, *arguments: str | Path) -> str:
        """Runs a command that must succeed. Returns its output."""
        part = f"{arguments[0]}-{len(self.processes)}"
        process = self.start_command(part, host, *arguments, "--json")
        code = await process.ended()
        assert code == 0, f"{arguments} ended with {code}: {process.output}"
        return process.output

    def start_store(self, store: str) -> None:
        environment = {ENV_KEY: store, ENV_SECRET: f"the secret of {store}"}
        where = [self.home / store / "disk", ADDRESS[store], str(STORE_PORT)]
        self.start(store, store, ["-c", _SERVE, *where], **environment)

    def start_protect(self, host: str = "recovery", *options: str, part: str = "protect") -> Process:
        return self.start_command(part, host, "protect", *options)

    def start_agent(self, site: str = "recovery", *options: str) -> Process:
        return self.start_command(f"agent-{site}", site, "standby", "--site", site, *options)

    def start_sentinel(self, host: str) -> Process:
        return self.start_command(f"sentinel-{host}", host, "sentinel", "--name", host, "--site", host)

    def start_primary(self) -> None:
        with self._on("primary"):
            run_without_waiting(self.primary.start(wait=False))

    def start_clients(self, host: str, connections: int = 3, seed: int = 1, pause: float = 0.03) -> Process:
        dsn = make_conninfo(user=USER, dbname="postgres", port=PORT)
        arguments = ["-m", "tests.system.scenarios.clients", "--name", f"{host}{len(self.processes)}-", "--dsn", dsn]
        arguments += ["--ledger", str(self.ledger_file), "--hosts", ",".join(self.client_hosts())]
        arguments += ["--connections", str(connections), "--seed", str(seed), "--pause", str(pause)]
        return self.start(f"clients-{host}", host, arguments)

    def client_hosts(self) -> list[str]:
        return [ADDRESS[host] for host in ("primary", "recovery", "third")]

    def kill(self, *parts: str) -> None:
        for part in parts:
            self.processes[part].signal(signal.SIGCONT)
            self.processes[part].kill()

    @contextmanager
    def _on(self, host: str) -> Iterator[None]:
        """Runs the context on a host, with its environment and clock."""
        before = dict(os.environ)
        os.environ.update(self.environment(host))
        try:
            with self.net.namespaces[host].inside():
                yield
        finally:
            os.environ.clear()
            os.environ.update(before)

    def _server(self, host: str) -> Server:
        host_dir = self.home / host
        return Server(find_binaries(18), host_dir / "data", PORT, ADDRESS[host], socket_dir=host_dir / "socket")

    # --- observations ---

    async def sql(self, host: str, query: str, *, within: float = 10) -> list[tuple[Any, ...]]:
        """Runs a query on that host's PostgreSQL, over links that never fail."""
        return await asyncio.to_thread(self._sql, host, query, within)

    def _sql(self, host: str, query: str, within: float) -> list[tuple[Any, ...]]:
        with entered(self.net.namespaces["observer"].name):
            conninfo = make_conninfo(
                host=ADDRESS[host], port=PORT, user=SUPERUSER, password=PASSWORD, dbname="postgres", connect_timeout="3"
            )
            conninfo = make_conninfo(conninfo, tcp_user_timeout=str(int(within * 1000)))
            with psycopg.connect(conninfo, autocommit=True) as connection:
                cursor = connection.execute(query.encode())
                return cursor.fetchall() if cursor.description else []

    def ledger(self) -> Ledger:
        """The records of all clients so far. Only new lines are parsed."""
        if self.ledger_file.exists():
            added = self.ledger_file.read_text()[self._ledger_read :]
            self._ledger.add(added)
            self._ledger_read += added.rfind("\n") + 1
        return self._ledger

    async def wait_for_acks(self, more: int = 20, *, site: str | None = None, since: float | None = None) -> float:
        """Waits for more acknowledged changes. Returns when the first one was acknowledged, as CLOCK_MONOTONIC."""
        since = time.monotonic() if since is None else since
        address = ADDRESS[site] if site else None
        await self.until(
            lambda: len(self.ledger().acks_since(since, address)) >= more,
            f"{more} more acknowledged changes" + (f" at {site}" if site else ""),
        )
        return self.ledger().acks_since(since, address)[0].at

    async def until(self, done: Callable[[], bool], what: str) -> None:
        """Waits for a state of the sites, never for data. Raises TimedOut with the last output of all parts."""
        try:
            await until(done, what, raises=TimedOut)
        except Failed as failed:
            raise type(failed)(f"{failed}\n{self.output()}") from None

    def output(self) -> str:
        """Returns the last output of all parts, and the observations."""
        parts = {name: process.output[-1500:] for name, process in self.processes.items()}
        text = "\n".join(f"--- {name}\n{said}" for name, said in parts.items() if said)
        return f"{text}\n--- observations\n{self.observations.summary()}"

    async def check_ledger(self, site: str) -> Ledger:
        """Stops the clients and compares their ledgers with the content of a site. Raises InvariantViolation."""
        for part in [name for name in self.processes if name.startswith("clients-")]:
            self.processes[part].signal(signal.SIGCONT)
            self.processes[part].signal(signal.SIGTERM)
            with suppress(AssertionError):
                await self.processes[part].ended(3)
            self.kill(part)
            del self.processes[part]
        ledger = self.ledger()
        errors = check(ledger, await self.read_content(site), balance=clients.BALANCE)
        if errors:
            raise InvariantViolation("\n".join([*errors, self.output()]))
        return ledger

    async def read_content(self, site: str) -> Content:
        return Content(
            entries=await self.sql(site, "SELECT key, position, item FROM entries"),  # type: ignore[arg-type]
            transfers=await self.sql(site, "SELECT item, debtor, creditor, amount FROM transfers"),  # type: ignore[arg-type]
            balances=dict(await self.sql(site, "SELECT id, balance FROM accounts")),  # type: ignore[arg-type]
        )

    # --- start and end ---

    async def create_cluster(self) -> None:
        """Creates the cluster of the primary."""
        server = self.primary
        await server.initdb(superuser=SUPERUSER, password=PASSWORD, sync=False)
        with (server.data_dir / "postgresql.conf").open("a") as file:
            # The standby is restored with this configuration.
            file.writelines(f"{name} = '{value}'\n" for name, value in QUICK.items())
            file.write("wal_keep_size = '128MB'\nwal_sender_timeout = '10s'\n")
        with (server.data_dir / "pg_hba.conf").open("a") as file:
            file.write("host all all 10.77.0.0/24 scram-sha-256\nhost replication all 10.77.0.0/24 scram-sha-256\n")

    async def start_all(self) -> None:
        """Starts all processes, and waits until the standby is ready and commits wait for two stores."""
        for host in ("primary", "recovery", "third", "observer"):
            self.configure(host)
        for store in STORES:
            self.start_store(store)
        self.start_primary()
        self.start_protect()
        config = self.home / "observer" / "threefold.toml"
        self.observations.process = self.start(
            "observer",
            "observer",
            ["-m", "tests.system.scenarios.observer", "--config", config, "--into", self.observations.file],
        )
        new = not (self.home / "initialized").exists()
        if new:
            await self.until(self.primary.ready, "primary")
            await self.sql("primary", clients.SCHEMA)
            await self.sql("primary", f"CREATE ROLE {USER} LOGIN PASSWORD '{PASSWORD}'")
            await self.sql("primary", f"GRANT ALL ON ALL TABLES IN SCHEMA public TO {USER}")
            await self.processes["protect"].wait_for_output('"streaming"')
            await self.sql("primary", f"ALTER SYSTEM SET synchronous_standby_names = '{SYNC}'")
            await self.sql("primary", "SELECT pg_reload_conf()")
            await self.until(lambda: bool(self.observations.beacon("beacons/leader")), "beacon of the leader")
            await self.run_command("recovery", "snapshot")
        self.start_monitors()
        await self.processes["protect"].wait_for_output('"streaming"')
        await self.wait_for_standby()
        (self.home / "initialized").touch()

    def start_monitors(self) -> None:
        self.start_agent()
        self.start_sentinel("primary")
        self.start_sentinel("third")

    async def wait_for_standby(self) -> None:
        await self.until(self._standby_ready, "a ready standby")

    def active_site(self) -> str:
        """Returns the active site according to the newest observed journal."""
        won = {"promoting", "serving", "protected"}
        active = [each["to"] for each in self.observations.switches() if each["steps"][-1]["kind"] in won]
        return str(active[-1]) if active else "primary"

    async def wait_for_switch_end(self) -> None:
        """Waits until no switch is in progress."""

        def settled() -> bool:
            switches = self.observations.switches()
            return not switches or switches[-1]["steps"][-1]["kind"] in {"serving", "protected", "abandoned"}

        await self.until(settled, "end of the switch in progress")

    async def wait_for_protection(self, number: int = 1) -> None:
        """Waits until a switch is complete: the new site is protected like the old one was."""
        done = lambda: self.observations.step(number, "protected") is not None  # noqa: E731
        await self.until(done, f"protection after switch {number}")

    def _standby_ready(self) -> bool:
        for name, process in self.processes.items():
            assert process.code is None or name.startswith("snapshot"), f"{name} has ended: {process.output}"
        return self.observations.standby_ready("recovery")

    async def stop_all(self) -> None:
        """Stops all processes, so that the disks can be copied."""
        for part in ("protect", *(name for name in self.processes if name.startswith(("agent", "sentinel")))):
            self.processes[part].signal(signal.SIGTERM)
        for part in ("protect", *(name for name in self.processes if name.startswith(("agent", "sentinel")))):
            await self.processes[part].ended()
        await self.primary.stop("fast")
        await self._server("recovery").stop("fast")
        for store in STORES:
            self.processes[store].signal(signal.SIGTERM)
            await self.processes[store].ended()

    def close(self) -> None:
        for process in self.processes.values():
            process.signal(signal.SIGCONT)
            process.kill()
        self.net.close()
        for host in ("primary", "recovery", "third"):
            free_shared_memory(self.home / host / "data" / "postmaster.pid")


@asynccontextmanager
async def running_testbed(
    *,
    clients_at: Sequence[str] = ("primary", "third"),
    clocks_at: Sequence[str] = (),
    prepare: Callable[[Path], None] | None = None,
    **sections: str,
) -> AsyncIterator[TwoSiteTestbed]:
    """Runs a testbed. ``prepare`` changes the disks before the start. ``sections`` adds settings to these sections.

    ``clocks_at``: the hosts whose clock can be shifted.
    """
    template = await _template()
    home = folder("tf-world-")
    try:
        subprocess.run(["cp", "-a", "--reflink=auto", f"{template}/.", home], check=True)  # owners as well
        # An earlier standby may have left its socket in the template: the primary's settings name that folder.
        for left in home.glob("*/socket/.s.PGSQL.*"):
            left.unlink()
        if prepare is not None:
            prepare(home)
        with Network() as net:
            testbed = TwoSiteTestbed(home, net, **sections)
            testbed.clocks = {host: HostClock(home / host) for host in clocks_at}
            try:
                await testbed.start_all()
                for host in clients_at:
                    testbed.start_clients(host)
                if clients_at:
                    await testbed.wait_for_acks(20)
                yield testbed
            finally:
                testbed.close()
    finally:
        if not os.environ.get("TF_KEEP"):
            shutil.rmtree(home, ignore_errors=True)


_templates: list[Path] = []


async def _template() -> Path:
    if not _templates:
        home = folder("tf-world-first-")
        atexit.register(_remove, os.getpid(), home)
        with Network() as net:
            first = TwoSiteTestbed(home, net)
            try:
                await first.create_cluster()
                await first.start_all()
                await first.stop_all()
            finally:
                first.close()
        for log in home.glob("*/*.log"):
            log.unlink()
        _templates.append(home)
    return _templates[0]


def _remove(creator_pid: int, home: Path) -> None:
    if os.getpid() == creator_pid:
        shutil.rmtree(home, ignore_errors=True)


def free_shared_memory(pid_file: Path) -> None:
    """Removes the System V segment of a killed PostgreSQL, which line 7 of its postmaster.pid names."""
    with suppress(OSError, IndexError):
        segment = pid_file.read_text().splitlines()[6].split()[1]
        subprocess.run(["ipcrm", "-m", segment], capture_output=True, check=False)


def run_without_waiting(work: Any) -> None:
    """Runs a coroutine that never waits, because a namespace context must not contain an await."""
    try:
        work.send(None)
    except StopIteration:
        return
    work.close()
    raise AssertionError("the coroutine waited")
