"""Measures a recovery that is mostly log: `python -m bench.replay`.

PostgreSQL 15 gets a snapshot of messages and of pgbench's tables (backrest_data.py), and then a log of small commits
and bulk updates. It has 128 MB of buffers, and a checkpoint every 30 seconds. The variants take turns. Each ends when
the server accepts writes with its own settings, and all data is on the disk.

pgBackRest's *tuned* replay has the settings that Threefold chooses, such as fsync = off and large buffers. Like
Threefold's, it is followed by a stop, a sync and a start. The timelines of Threefold's recoveries go to stderr.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import os
import shutil
import subprocess
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from statistics import median
from typing import Final

from bench import backrest_data, pgbackrest
from bench.backrest_data import DATABASE
from bench.child import run
from bench.distance import ROUND_TRIP_S, distant_stores
from bench.pgbackrest import Repository
from bench.rig import Rig
from bench.timeline import Timeline
from threefold.host.init.create import free_ports
from threefold.postgres.server.process import Server
from threefold.recover.replay.private_replay import replay_settings, sync_data_folder

_PRIMARY: Final = {"archive_mode": "on", "shared_buffers": "128MB", "max_wal_size": "1GB", "checkpoint_timeout": "30s"}
_RESTORED: Final = {"archive_mode": "off", "synchronous_standby_names": "", "max_connections": "200"}
_STATE: Final = """SELECT sum(abalance), (SELECT count(*) FROM pgbench_history),
    (SELECT sum(hashtext(subject)) FROM interactions) FROM pgbench_accounts"""
_LOG_FOR_A_BYTE: Final = 4  # the database has a quarter of the log's size
_AWAY: Final = f"{ROUND_TRIP_S * 1000:g} ms away"
_NAMES: Final = {
    "untuned": "pgBackRest, local folder, the server's own settings",
    "tuned": "pgBackRest, local folder, tuned replay",
    "threefold": "Threefold, three storage servers on this machine",
    "tuned_distant": f"pgBackRest, one storage server {_AWAY}, tuned replay",
    "threefold_distant": f"Threefold, three storage servers {_AWAY}",
    "bound": "the tuned replay alone, with all files in place",
}
_RATIOS: Final = (("untuned", "threefold"), ("tuned", "threefold"), ("tuned_distant", "threefold_distant"))


@dataclass(frozen=True, slots=True)
class Comparison:
    """The median seconds of each variant, and what was measured."""

    seconds: dict[str, float]
    peer: str
    log_mb: float
    snapshot_mb: float


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.replay", description=__doc__.splitlines()[0])
    parser.add_argument("--megabytes", type=int, default=2000, help="the size of the log")
    parser.add_argument("--rounds", type=int, default=2)
    parser.add_argument("--near-only", action="store_true", help="only the tuned peer and Threefold, without distance")
    parser.add_argument("--dir", type=Path, help="a folder on the disk to measure")
    given = parser.parse_args()
    found = compare(given.dir, given.megabytes, given.rounds, near_only=given.near_only)
    print(f"{found.log_mb:.0f} MB of log after a snapshot of {found.snapshot_mb:.0f} MB; {found.peer}\n")
    print("| | seconds |\n|---|--:|")
    print(*(f"| {_NAMES[name]} | {seconds:.1f} |" for name, seconds in found.seconds.items()), sep="\n", end="\n\n")
    for theirs, ours in _RATIOS:
        if theirs in found.seconds:
            print(f"{found.seconds[theirs] / found.seconds[ours]:.2f} times as fast as {_NAMES[theirs]}")


def compare(folder: Path | None, megabytes: int, rounds: int, *, near_only: bool = False) -> Comparison:
    """Write a history with this much log, and recover it in each way. ``near_only`` is as ``--near-only``."""
    program = pgbackrest.find()
    with Rig(folder, major=pgbackrest.MAJOR, secure=(pgbackrest.STORE,), settings=_PRIMARY) as rig:
        local = Repository(rig, program, encrypted=True, local=True)
        on_store = None if near_only else Repository(rig, program, encrypted=True)
        log_mb, snapshot_mb = _write_history(rig, [local, on_store] if on_store else [local], megabytes)
        trial = _Trial(rig, rig.sql(_STATE, DATABASE), int((log_mb + snapshot_mb) * 1e6))
        asyncio.run(rig.server.stop("immediate"))
        shutil.rmtree(rig.home.primary)
        runs = [trial.round(local, on_store) for _ in range(rounds)]
        seconds = {name: median(each[name] for each in runs) for name in _NAMES if name in runs[0]}
        return Comparison(seconds, local.described(), log_mb, snapshot_mb)


def _write_history(rig: Rig, repositories: Sequence[Repository], megabytes: int) -> tuple[float, float]:
    """Fill the database, back it up with both tools, and write the log. Returns the MB of the log and the snapshot."""
    pgbackrest.archive_by(rig, "/bin/true")
    with backrest_data.without_wal(rig):
        backrest_data.fill(rig, megabytes // _LOG_FOR_A_BYTE)
    pgbackrest.archive_by(rig, " && ".join(each.create() for each in repositories))
    with rig.ours():
        snapshot = rig.json("snapshot", "--from", "primary")
        for repository in repositories:
            repository.backup()
        log_mb = _write_log(rig, megabytes)
        ((last,),) = rig.sql("SELECT pg_walfile_name(pg_switch_wal())")
        archived = f"SELECT 1 FROM pg_stat_archiver WHERE last_archived_wal >= '{last}'"
        rig.until(lambda: bool(rig.sql(archived)), "the archive", within=3600)
        rig.until_streaming(("threefold",))
    return log_mb, snapshot["bytes"] / 1e6


def _write_log(rig: Rig, megabytes: int) -> float:
    """Alternate small commits with updates of a thirtieth of both tables, and return the MB of log written."""
    login = ("-h", rig.conninfo["host"], "-p", rig.conninfo["port"], "-U", rig.conninfo["user"], DATABASE)
    pgbench = [rig.program("pgbench"), "-n", "-N", "-M", "prepared", "-c", "4", "-t", "4000", *login]
    environment = {**os.environ, "PGOPTIONS": "-c synchronous_commit=off"}
    ((start,),) = rig.sql("SELECT pg_current_wal_lsn()")
    written, turn = 0.0, 0
    while written < megabytes:
        subprocess.run(pgbench, check=True, capture_output=True, env=environment)
        rig.sql(f"UPDATE pgbench_accounts SET abalance = abalance + 1 WHERE aid % 30 = {turn % 30}", DATABASE)
        rig.sql(f"UPDATE interactions SET subject = 'Re: ' || subject WHERE id / 1000 % 30 = {turn % 30}", DATABASE)
        written = float(str(rig.sql(f"SELECT (pg_current_wal_lsn() - '{start}') / 1e6")[0][0]))
        turn += 1
    return written


class _Trial:
    """Recovers into one folder in each way, and checks that the result has the ``expected`` sums."""

    def __init__(self, rig: Rig, expected: object, data_bytes: int) -> None:
        self._rig, self._expected, self._data_bytes = rig, expected, data_bytes
        self._folder, (self._port,) = rig.base / "recovered", free_ports(1)

    def round(self, local: Repository, on_store: Repository | None) -> dict[str, float]:
        """Time each variant once. Without ``on_store``, only the tuned peer and Threefold run."""
        found = {"tuned": self._timed(partial(self._tuned, local)), "threefold": self._timed(self._ours)}
        if on_store:
            with distant_stores(self._rig, ROUND_TRIP_S / 2) as ports, on_store.through(ports[pgbackrest.STORE]):
                found["tuned_distant"] = self._timed(partial(self._tuned, on_store))
                found["threefold_distant"] = self._timed(self._ours)
            found["untuned"] = self._timed(partial(self._untuned, local))
            self._recover()
            found["bound"] = self._timed(self._tuned_replay)
        print(f"... {json.dumps({name: round(seconds, 1) for name, seconds in found.items()})}", flush=True)
        return found

    def _timed(self, recover: Callable[[], object]) -> float:
        os.sync()
        began = time.monotonic()
        try:
            recover()
            seconds = time.monotonic() - began
            found = self._rig.sql(_STATE, DATABASE, port=self._port)
        finally:
            asyncio.run(self._server({}).stop("immediate"))
        if found != self._expected:
            raise RuntimeError(f"the recovered database has {found}, not {self._expected}")
        shutil.rmtree(self._folder)
        return seconds

    def _ours(self) -> None:
        sockets = f"unix_socket_directories={self._rig.conninfo['host']}"
        start = ("--start", "--no-service", "--port", str(self._port), "--set", sockets, "--set", "archive_mode=off")
        print(f"{self._recover(*start).table()}\n", file=sys.stderr)

    def _recover(self, *options: str) -> Timeline:
        options += ("--production", "--json", "--config", str(self._rig.config))
        timeline = Timeline()
        run(self._rig.threefold("recover", "--into", str(self._folder), *options), on_line=timeline.add_line)
        return timeline

    def _untuned(self, repository: Repository) -> None:
        repository.restore(self._folder)
        self._start(_RESTORED)

    def _tuned(self, repository: Repository) -> None:
        repository.restore(self._folder)
        self._tuned_replay()

    def _tuned_replay(self) -> None:
        server = self._start(_RESTORED | replay_settings(self._data_bytes, {}, restartpoints=False))
        asyncio.run(server.stop("fast", timeout=3600))
        sync_data_folder(self._folder)
        self._start(_RESTORED)

    def _server(self, settings: Mapping[str, str]) -> Server:
        rig = self._rig
        return Server(rig.binaries, self._folder, self._port, socket_dir=rig.base / "sockets", settings=settings)

    def _start(self, settings: Mapping[str, str]) -> Server:
        """Start PostgreSQL on the folder, and wait until it accepts writes."""
        server = self._server(settings)
        asyncio.run(server.start(wait=False))
        self._rig.until(lambda: server.ready() and server.in_production(), "the replay", within=3600)
        return server


if __name__ == "__main__":
    main()
