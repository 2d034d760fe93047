"""`python -m bench.whole_time`: the time from an empty machine until people work, protected. Needs root and `tc`.

PostgreSQL 15 has a database (backrest_data.py), and the application a third as much in files that do not compress.
Threefold protects both on the recommended stores: two OpenSSH servers with threefold-sftp, and a bucket that charges.
pgBackRest backs up the database and archives its WAL, and restic backs up the files, both to that bucket. Then 2 % of
the rows change, and the machine is lost with all its folders. One of the two servers stops answering.

Each recovers over the same line, encrypted. The line has no delay, and is fast only while the stores are filled. The
programs are already installed, and the peers already have their configuration. whole_time_peers.py has their steps.

Threefold's time begins with `threefold recover FILE`, without systemd, and ends when a save with a new file has
returned from two stores. It does not include a snapshot that `up` may take after that. It is compared with the estimate
that `threefold status` gave before the disaster, without a drill. The timeline of its steps goes to stderr.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import os
import shutil
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass
from hashlib import sha256
from itertools import groupby
from operator import itemgetter
from pathlib import Path
from typing import Any, Final
from urllib.parse import quote

import psutil
import psycopg
from tests.support.line import Line, missing_requirement, office_line
from tests.support.storage.sftp_servers import SftpServer, openssh

from bench import backrest_data, pgbackrest
from bench.backrest_data import DATABASE
from bench.child import run
from bench.files_agent import SET, Agent
from bench.machine import machine
from bench.rig import Rig
from bench.whole_time_peers import Peers, WayBack
from threefold.host.init.create import BUCKET, free_ports
from threefold.kernel.errors import NotFound
from threefold.postgres.server.process import Server
from threefold.settings.home import REPLICATION_USER, SUPERUSER

QUICK_MB: Final = 30
_PASSPHRASE: Final = "a passphrase only for a benchmark"
_PRIMARY: Final = {"archive_mode": "on", "shared_buffers": "128MB"}
_FILES_SHARE: Final = 1 / 3
_FILE_BYTES: Final = 100_000  # on average
_FILLING_MBIT: Final = 10_000
_MAX_WAIT_S: Final = 3600.0
_STATE: Final = "SELECT sum(abalance), (SELECT sum(hashtext(subject)) FROM interactions) FROM pgbench_accounts"
_WAITED_FOR: Final = "SELECT count(*) FROM pg_stat_replication WHERE sync_state IN ('sync', 'quorum')"
_COLUMNS: Final = (
    *("database, files", "recovered by", "database and files back, s", "people work, protected, s"),
    *("of that after the replay, s", "estimate, s", "measured to estimate"),
)

_Events = list[tuple[float, dict[str, Any]]]  # the JSON lines of a command, each with its second


@dataclass(frozen=True, slots=True)
class WholeTimes:
    """What was measured for one size. ``estimate`` is the field `recovery_estimate` of the last status."""

    ours: WayBack
    theirs: WayBack
    peers: str
    estimate: dict[str, Any]

    def rows(self) -> Iterator[str]:
        """Yield the lines of the table."""
        sizes, estimated_s = self.estimate["sizes"], self.estimate["seconds"]["total"]
        data = f"{sizes['snapshot_bytes'] / 1e9:.2f} GB, {sizes['file_bytes'] / 1e9:.2f} GB"
        compared = f"{estimated_s:.0f} | {self.ours.protected_s / estimated_s:.2f}"
        for name, way, last in (("Threefold", self.ours, compared), ("pgBackRest and restic", self.theirs, "|")):
            times = (way.restored_s, way.protected_s, way.protected_s - way.replayed_s)
            yield f"| {data} | {name} | {' | '.join(f'{each:.1f}' for each in times)} | {last} |"


class _Office:
    """The machine of the application, with Threefold's folder, and its line to the rented servers and the bucket."""

    def __init__(self, rig: Rig, line: Line, rented: Sequence[SftpServer], files: Path) -> None:
        self._rig, self._line, self._files = rig, line, files
        self._rented = rented
        self._folder, self._recovered = rig.base / "dr", rig.base / "recovered"
        self._recovery_file = rig.base / "kept.recovery"
        self._config = ("--config", str(self._folder / "threefold.toml"))
        self._password = rig.home.secret("postgres.password")
        self._dsn = f"postgresql://{SUPERUSER}@127.0.0.1:{rig.home.primary_port}/{DATABASE}"
        self._variables = {
            "PGPASSWORD": self._password,
            "THREEFOLD_PASSPHRASE": _PASSPHRASE,
            "THREEFOLD_CONSOLE__LISTEN": f"127.0.0.1:{free_ports(1)[0]}",
            "TZ": f"Etc/GMT{time.gmtime().tm_hour - 14:+d}",  # an afternoon, when no job is due
        }

    def init(self) -> None:
        """Write Threefold's folder. This measures the line."""
        assert self._rig.tls is not None
        self._rig.sql(f"DROP ROLE {REPLICATION_USER}")  # `up --admin` creates it, with this folder's password
        stores = [
            f"--store={self._line.through(each.url)}/office?at_site=false&host_key={quote(each.host_key)}"
            for each in self._rented
        ]
        keys = {f"S{number}_KEY": str(each.key_file) for number, each in enumerate(self._rented, 1)}

        endpoint = self._line.through(f"https://{self._rig.address(pgbackrest.STORE)}")
        query = f"at_site=false&provider=aws&ca_file={self._rig.tls.authority}&endpoint={endpoint}"
        stores.append(f"--store=s3://{BUCKET}/office?{query}")
        keys["S3_KEY"] = self._rig.home.secret(f"{pgbackrest.STORE}.key")
        keys["S3_SECRET"] = self._rig.home.secret(f"{pgbackrest.STORE}.secret")

        protected = ("--database", self._dsn, "--files", f"{SET}={self._files}")
        self._threefold("init", str(self._folder), *protected, *stores, **keys)

    def protect(self) -> None:
        """Start `threefold up`, and keep the recovery file away from the machine."""
        self._start_until(lambda: True, "up", str(self._folder), "--admin", SUPERUSER)
        shutil.copy(next(self._folder.glob("*.recovery")), self._recovery_file)

    def save(self) -> None:
        """Save a file and commit, as the application does. Raises RuntimeError unless that waits for the stores."""
        (self._files / f"saved-{time.time_ns()}").write_bytes(os.urandom(_FILE_BYTES))
        self._sql("INSERT INTO pgbench_history (mtime) VALUES (now())")
        if not self._saves_wait():
            raise RuntimeError("commits do not wait for the DRaaS server and the files agent")

    def estimate(self) -> dict[str, Any]:
        """Wait until all is stored, and return the estimate of `threefold status`."""
        count = sum(each.is_file() for each in self._files.rglob("*"))
        status: dict[str, Any] = {}

        def is_stored() -> bool:
            with suppress(RuntimeError):  # the exit code of another state
                status.update(json.loads(self._threefold("status", "--json", *self._config).splitlines()[-1]))
            # The agent's beacon may not count the last save yet.
            return (status.get("recovery_estimate") or {}).get("sizes", {}).get("files", 0) >= count - 1

        self._rig.until(is_stored, "the first copy of the files", _MAX_WAIT_S)
        return dict(status["recovery_estimate"])

    def content(self) -> tuple[object, dict[Path, str]]:
        """Return sums over the tables, and the checksum of each file."""
        files = filter(Path.is_file, self._files.rglob("*"))
        return self._sql(_STATE), {each: sha256(each.read_bytes()).hexdigest() for each in files}

    def destroy(self) -> None:
        """End all processes of the machine at once, and delete its folders."""
        self.close()
        for folder in (self._rig.home.primary, self._folder, self._files):
            shutil.rmtree(folder, ignore_errors=True)
        os.sync()

    def close(self) -> None:
        """End `threefold up` with its servers, and PostgreSQL."""
        if "up" in self._rig.processes:
            with suppress(psutil.NoSuchProcess):
                up = psutil.Process(self._rig.processes["up"].pid)
                up.suspend()  # it would start its servers again
                for each in (*up.children(recursive=True), up):
                    with suppress(psutil.NoSuchProcess):
                        each.kill()
            self._rig.stop("up", hard=True)
        for folder in (self._rig.home.primary, self._recovered):
            asyncio.run(Server(self._rig.binaries, folder, self._rig.home.primary_port).stop("immediate"))

    def recover(self) -> WayBack:
        """Bring the database, the files and the protection back, from two stores."""
        self._line.set_silent(self._rented[1].port)
        places = ("--folder", str(self._folder), "--into", str(self._recovered))
        # Without services, the command goes on as `threefold up`.
        options = ("--yes", "--no-service", "--set", "archive_mode=off")  # the archive is pgBackRest's
        began = time.monotonic()
        events = self._start_until(self._saves_wait, "recover", str(self._recovery_file), *places, *options)
        self.save()
        protected_s = time.monotonic() - began
        _show_timeline(events)
        replayed_s = max(second for second, event in events if event.get("step") == "replay")
        restored_s = min(second for second, event in events if event["type"] == "result")
        return WayBack(replayed_s, restored_s, protected_s)

    def _saves_wait(self) -> bool:
        return self._sql(_WAITED_FOR) == [(2,)]

    def _start_until(self, is_ready: Callable[[], bool], *arguments: str) -> _Events:
        """Start a command that keeps running. Return its events once it has printed a result and ``is_ready`` holds."""
        log = self._rig.base / "up.log"
        log.write_text("")
        began = time.monotonic()
        events: _Events = []
        self._rig.start("up", *self._rig.threefold(*arguments, "--json"), environment=self._variables)

        def is_done() -> bool:
            lines = [each for each in log.read_text().split("\n")[:-1] if each.startswith("{")]
            events.extend((time.monotonic() - began, json.loads(each)) for each in lines[len(events) :])
            return any(event["type"] == "result" for _, event in events) and is_ready()

        self._rig.until(is_done, f"`threefold {arguments[0]}`", _MAX_WAIT_S)
        return events

    def _threefold(self, *arguments: str, **variables: str) -> str:
        return run(self._rig.threefold(*arguments), environment=self._variables | variables).out

    def _sql(self, statement: str) -> list[tuple[Any, ...]]:
        with psycopg.connect(self._dsn, password=self._password, autocommit=True) as session:
            result = session.execute(statement.encode())
            return result.fetchall() if result.description else []


def _show_timeline(events: _Events) -> None:
    """Print when each step began, and each note."""
    texts = [(second, each.get("step") or each.get("text") or each["type"]) for second, each in events]
    for text, group in groupby(texts, key=itemgetter(1)):
        print(f"... {next(group)[0]:6.1f} s  {text.splitlines()[0]}", file=sys.stderr)


@contextmanager
def _throttled(line: Line, down_mbit: float, up_mbit: float) -> Iterator[None]:
    line.down.shape(down_mbit)
    line.up.shape(up_mbit)
    yield
    for direction in (line.down, line.up):
        direction.shape(_FILLING_MBIT)


def measure(megabytes: int, down_mbit: float = 100, up_mbit: float = 20, folder: Path | None = None) -> WholeTimes:
    """Protect a database of this size, lose it, and recover it in both ways.

    Raises NotFound if a peer is missing, and RuntimeError if a step fails or the recovered data differs.
    """
    bucket = (pgbackrest.STORE,)
    with (
        office_line() as line,
        Rig(folder, major=pgbackrest.MAJOR, secure=bucket, also_at=(line.address,), settings=_PRIMARY) as rig,
        openssh(folder=rig.base / "one", keeps=True) as one,
        openssh(folder=rig.base / "two", keeps=True) as two,
    ):
        files = Agent(rig)
        peers = Peers(rig, line.address, files.folder)
        with backrest_data.without_wal(rig):
            backrest_data.fill(rig, megabytes)
        file_bytes = megabytes * 1e6 * _FILES_SHARE
        files.fill(round(file_bytes / _FILE_BYTES), file_bytes)
        with closing(_Office(rig, line, (one, two), files.folder)) as office:
            with _throttled(line, down_mbit, up_mbit):
                office.init()
            estimate = _protect_and_work(rig, office, peers)
            rows, saved = office.content()
            ways = []
            for recover in (peers.recover, office.recover):
                office.destroy()
                with _throttled(line, down_mbit, up_mbit):
                    ways.append(recover())
                recovered_rows, recovered = office.content()
                if recovered_rows != rows or not saved.items() <= recovered.items():
                    raise RuntimeError(f"the rows or the files differ after {recover.__qualname__}")
        return WholeTimes(ours=ways[1], theirs=ways[0], peers=peers.described(), estimate=estimate)


def _protect_and_work(rig: Rig, office: _Office, peers: Peers) -> dict[str, Any]:
    """Take the first copies, change some rows, and return the estimate once both tools have everything."""
    office.protect()
    peers.back_up_database()
    backrest_data.update_adjacent_rows(rig, 0)
    backrest_data.update_scattered_rows(rig)
    office.save()
    peers.back_up_the_rest()
    return office.estimate()


def main() -> None:
    parser = argparse.ArgumentParser(
        prog="python -m bench.whole_time", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--megabytes", type=int, nargs="+", default=[300, 3000], help="the sizes of the database")
    parser.add_argument("--quick", action="store_true", help=f"only a database of {QUICK_MB} MB")
    parser.add_argument("--down", type=float, default=100, metavar="MBIT", help="the rate from the stores")
    parser.add_argument("--up", type=float, default=20, metavar="MBIT", help="the rate to the stores")
    parser.add_argument("--dir", type=Path, help="where all data is kept")
    options = parser.parse_args()
    if reason := missing_requirement():
        parser.error(reason)
    print(machine())
    print(f"| {' | '.join(_COLUMNS)} |\n|---|---|" + "--:|" * (len(_COLUMNS) - 2), flush=True)
    for megabytes in [QUICK_MB] if options.quick else options.megabytes:
        try:
            found = measure(megabytes, options.down, options.up, options.dir)
        except (NotFound, RuntimeError) as error:
            sys.exit(str(error))
        print(*found.rows(), sep="\n", flush=True)
        print(f"... the estimate: {json.dumps(found.estimate)}", file=sys.stderr)
    print(f"\n{found.peers}")


if __name__ == "__main__":
    main()
