"""`python -m bench.memory`: measures the memory of a whole life beside PostgreSQL, on a machine with 1 GB.

PostgreSQL, with its default settings, and all of Threefold run in one cgroup without swap (small_machine.py). The
stores are outside it, and the third takes 10 MB/s. `threefold up` runs with files, the guard and alerts. The data does
not compress. Run it as root, on a quiet machine.

Exits with 1 if a step fails, if the recovered data differs, or if the kernel ends a process for lack of memory.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import os
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from hashlib import sha256
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from threading import Thread
from typing import Any, Final

import httpx
import psycopg

from bench.machine import machine
from bench.small_machine import NoCgroupError, Peaks, SmallMachine
from threefold.host.init.create import free_ports
from threefold.kernel.machine.snapshot_memory import MIN_LIMIT_BYTES
from threefold.kernel.process.child_process import python_command
from threefold.postgres.binaries import find_binaries
from threefold.postgres.server.process import Server

_SECRET: Final = "a passphrase only for a benchmark"
_STORES: Final = ("S1", "S2", "S3")
_SLOW_BYTES_PER_S: Final = 10e6
_TIMEOUT_S: Final = 900
_MB: Final = 10**6


class _Webhook(BaseHTTPRequestHandler):
    """Accepts every alert."""

    def do_POST(self) -> None:
        self.rfile.read(int(self.headers["Content-Length"]))
        self.send_response_only(204)
        self.end_headers()


class _Site:
    """An application on the small machine, and the steps of its life. ``stack`` ends what they start."""

    def __init__(self, base: Path, small: SmallMachine, stack: ExitStack) -> None:
        self._base = base
        self._small = small
        self._stack = stack
        self._home = base / "dr"
        self._uploads = base / "uploads"
        self._port, self._own_port, console, *self._store_ports = free_ports(7)
        self._access = ["--passphrase-file", str(base / "passphrase")]
        self._variables = os.environ | {
            "PGPASSWORD": _SECRET,
            "THREEFOLD_CONSOLE__LISTEN": f"127.0.0.1:{console}",
            "TMPDIR": str(base.parent),  # the tests' own is in memory, where a drill's copy would count
            "TZ": f"Etc/GMT{time.gmtime().tm_hour - 14:+d}",  # an afternoon, when no job is due
        }

    def start_stores(self) -> None:
        """Start three storage servers outside the machine, and the relay that slows the last one down."""
        *ports, slow = self._store_ports
        for name, port in zip(_STORES, ports, strict=True):
            secret = os.urandom(16).hex()
            self._variables |= {f"{name}_KEY": name, f"{name}_SECRET": secret}
            place = ("--data", str(self._base / name), "--listen", f"127.0.0.1:{port}", "--bucket", "copies")
            keys = {"THREEFOLD_STORAGE_ACCESS_KEY_ID": name, "THREEFOLD_STORAGE_SECRET_ACCESS_KEY": secret}
            self._start(name, list(python_command("threefold", "storage", "serve", *place)), "serving", **keys)
        relay = self._start("relay", list(python_command("bench.relay", f"{slow}:{ports[-1]}")), "\n")
        assert relay.stdin is not None
        relay.stdin.write(json.dumps({"rate": _SLOW_BYTES_PER_S}).encode() + b"\n")
        relay.stdin.flush()
        for port in (*ports[:-1], slow):
            self._access += ["--store", f"s3://copies/dr?endpoint=http://127.0.0.1:{port}"]

    def start_application(self) -> None:
        binaries, folder = find_binaries(None), self._base / "primary"
        asyncio.run(Server(binaries, folder, self._port).initdb(password=_SECRET, sync=False))
        user = ("setpriv", f"--reuid={folder.stat().st_uid}", f"--regid={folder.stat().st_gid}", "--clear-groups")
        server = (binaries.program("postgres"), "-D", folder, "-p", self._port, "-k", "")
        self._start("postgres", self._small.command(*user, *server), "ready to accept")
        self._sql("CREATE TABLE notes (id int PRIMARY KEY, text text); CREATE TABLE scans (data bytea)")
        self._sql("INSERT INTO notes SELECT n, md5(n::text) FROM generate_series(1, 20000) n")
        self._uploads.mkdir()
        self.upload(100, 100)

    def init(self) -> None:
        (self._base / "passphrase").touch(mode=0o600)
        (self._base / "passphrase").write_text(_SECRET)
        hook = self._stack.enter_context(HTTPServer(("127.0.0.1", 0), _Webhook))
        Thread(target=hook.serve_forever, daemon=True).start()
        self._stack.callback(hook.shutdown)
        protected = ("--database", self._dsn, "--files", f"uploads={self._uploads}", "--port", self._own_port)
        # The guard must not stand in on a busy machine: the disaster would then lose commits.
        watched = ("--max-wait", "10m", "--alert-webhook", f"http://127.0.0.1:{hook.server_port}/")
        self._threefold("init", self._home, *protected, *watched, *self._access)

    def up(self) -> None:
        command = python_command("threefold", "up", str(self._home), "--admin", "postgres")
        self._start("up", self._small.command(*command), "Threefold is running")
        self._sql("UPDATE notes SET text = md5(text) WHERE id = 1")

    def load(self, megabytes: int) -> None:
        """Insert random bytes as fast as they are confirmed, 10 MB in each transaction."""
        for _ in range(megabytes // 10):
            self._sql("INSERT INTO scans SELECT unnest(%b::bytea[])", [os.urandom(_MB // 10) for _ in range(100)])

    def vacuum(self) -> None:
        """Do autovacuum's work now. After a snapshot's checkpoint, it would write the whole import to the WAL again."""
        self._sql("VACUUM ANALYZE")

    def snapshot_during_import(self, megabytes: int) -> None:
        with ThreadPoolExecutor(1) as pool:
            loading = pool.submit(self.load, megabytes)
            self.run("snapshot")
            loading.result()

    def upload(self, count: int, size: int) -> None:
        for number in range(count):
            (self._uploads / f"{size}-{number}").write_bytes(os.urandom(size))
            if size > _MB or number == count - 1:
                self._sql("UPDATE notes SET text = md5(text) WHERE id = 1")

    def undo(self) -> None:
        transaction = self._sql("DELETE FROM notes WHERE id <= 5000 RETURNING txid_current()")
        self.run("records", "undo", transaction, "--apply", "--role", "postgres")
        if self._sql("SELECT count(*) FROM notes") != 20000:
            raise RuntimeError("the undo has not brought the rows back")

    def open_console(self) -> None:
        link = json.loads(self.run("console", "--link", "--json").splitlines()[-1])["operator_link"]
        httpx.get(link, follow_redirects=True, timeout=_TIMEOUT_S, trust_env=False).raise_for_status()

    def content(self) -> set[tuple[str, object]]:
        """Return the name and the checksum of each table and file."""
        query = "SELECT count(*) || ' ' || sum(hashtext(whole::text)) FROM {} whole"
        tables = {(name, self._sql(query.format(name))) for name in ("notes", "scans")}
        return tables | {(each.name, sha256(each.read_bytes()).hexdigest()) for each in self._uploads.iterdir()}

    def lose_machine(self) -> None:
        self._small.cut_power()
        for folder in (self._base / "primary", self._home, self._uploads):
            shutil.rmtree(folder)

    def recover(self) -> None:
        self._threefold("init", self._home, "--from-stores", *self._access)
        self.run("recover", "--into", self._base / "recovered", "--start", "--port", self._port, "--production")

    def run(self, *words: object, **variables: str) -> str:
        """Run a command with the site's settings, and return its output."""
        return self._threefold(*words, "--config", self._home / "threefold.toml", **variables)

    def _threefold(self, *words: object, **variables: str) -> str:
        command = self._small.command(*python_command("threefold"), *words)
        environment = self._variables | variables
        done = subprocess.run(
            command, env=environment, input="", capture_output=True, text=True, timeout=_TIMEOUT_S, check=False
        )
        if done.returncode:
            raise RuntimeError(f"threefold {words[0]} ended with {done.returncode}:\n{done.stdout}{done.stderr}")
        return done.stdout

    def _start(self, name: str, command: list[str], ready: str, **variables: str) -> subprocess.Popen[bytes]:
        """Start a server, and wait until it has printed ``ready``."""
        log = self._base / f"{name}.log"
        with log.open("wb") as output:
            process = subprocess.Popen(
                command, env=self._variables | variables, stdin=subprocess.PIPE, stdout=output, stderr=output
            )
        self._stack.enter_context(process)
        self._stack.callback(process.kill)
        deadline = time.monotonic() + _TIMEOUT_S
        while ready.encode() not in log.read_bytes():
            if process.poll() is not None or time.monotonic() > deadline:
                raise RuntimeError(f"{name} does not start:\n{log.read_text()}")
            time.sleep(0.2)
        return process

    @property
    def _dsn(self) -> str:
        return f"postgresql://postgres@127.0.0.1:{self._port}/postgres"

    def _sql(self, statement: str, *values: object) -> Any:
        """Commit a statement, and return its first value, if it has one."""
        with psycopg.connect(self._dsn, password=_SECRET, autocommit=True) as session:
            result = session.execute(statement.encode(), values or None)
            return result.fetchall()[0][0] if result.description else None


def _steps(site: _Site, megabytes: int, rest_s: float) -> Iterator[tuple[str, Callable[[], object]]]:
    """Yield each step that is measured, with its name. What happens between them is not."""
    site.start_stores()
    site.start_application()
    yield "init", site.init
    yield "up", site.up
    time.sleep(rest_s)
    yield "at rest", lambda: None
    yield "import", lambda: site.load(megabytes)
    site.vacuum()
    yield "small files", lambda: site.upload(3000, 10_000)
    yield "large files", lambda: site.upload(3, 50 * _MB)
    time.sleep(rest_s)
    yield "at rest again", lambda: None
    yield "snapshot", lambda: site.run("snapshot")
    yield "second import", lambda: site.load(megabytes // 3)
    site.vacuum()
    yield "drill", lambda: site.run("drill", "run")
    yield "limited snapshot", lambda: site.run("snapshot", THREEFOLD_SNAPSHOT__MAX_MEMORY=str(MIN_LIMIT_BYTES))
    yield "scrub", lambda: site.run("store", "scrub")
    yield "prune", lambda: site.run("prune")
    yield "undo", site.undo
    yield "console", site.open_console
    yield "busy snapshot", lambda: site.snapshot_during_import(megabytes)
    yield "last import", lambda: site.load(megabytes // 3)  # a log that is long enough for the replay's own buffers
    saved = site.content()
    site.lose_machine()
    yield "recover", site.recover
    if different := site.content() ^ saved:
        raise RuntimeError(f"the recovered rows or files differ: {list(different)[:10]}")
    yield "up again", site.up


@contextmanager
def _folder_on_disk() -> Iterator[Path]:
    """Create a temporary folder outside /tmp, whose files may count as memory."""
    with tempfile.TemporaryDirectory(prefix="threefold-memory-", dir="/var/tmp") as folder:
        Path(folder).chmod(0o755)  # PostgreSQL runs as another user
        yield Path(folder)


def run_life(*, machine_mb: int, database_mb: int, rest_s: float) -> dict[str, Peaks]:
    """Print and return the peaks of each step. Raises RuntimeError if one fails, and NoCgroupError."""
    found = {}
    with _folder_on_disk() as base, closing(SmallMachine(machine_mb * _MB)) as small, ExitStack() as stack:
        print(f"{'MB':17}{'Threefold':>10}{'with PG':>8}{'private':>8}{'seconds':>8}  private, by process")
        for name, step in _steps(_Site(base, small, stack), database_mb, rest_s):
            began = time.monotonic()
            try:
                with small.measuring() as found[name]:
                    step()
            finally:
                _show(name, found[name], time.monotonic() - began)
            if small.kills():
                raise RuntimeError(f"the kernel has ended a process for lack of memory, at the step: {name}")
    return found


def _show(name: str, peaks: Peaks, seconds: float) -> None:
    each = ", ".join(f"{process} {mb}" for process, mb in peaks.by_process.most_common())
    print(f"{name:17}{peaks.threefold:10}{peaks.total:8}{peaks.private:8}{seconds:8.0f}  {each}", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.memory", description="Measure the memory of a whole life.")
    parser.add_argument("--machine", type=int, default=1000, metavar="MB", help="the memory of the machine")
    parser.add_argument("--database", type=int, default=900, metavar="MB", help="the size of the first import")
    parser.add_argument("--rest", type=float, default=90, metavar="SECONDS", help="the wait before each figure at rest")
    options = parser.parse_args()
    print(machine())
    try:
        found = run_life(machine_mb=options.machine, database_mb=options.database, rest_s=options.rest)
    except (NoCgroupError, RuntimeError) as error:
        sys.exit(str(error))
    print(f"at rest {found['at rest'].threefold} MB; during a snapshot {found['snapshot'].threefold} MB")
    print(f"the whole life, with PostgreSQL: {max(each.total for each in found.values())} MB")


if __name__ == "__main__":
    main()
