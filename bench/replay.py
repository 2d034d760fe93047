"""Measures a recovery that is mostly log: `python -m bench.replay`.

PostgreSQL 15 gets a snapshot of pgbench's tables, and then a log of small commits and bulk updates. It has 128 MB of
buffers, and a checkpoint every 30 seconds. The variants take turns, and each ends when the server accepts writes:

- pgBackRest, from an encrypted repository in a local folder, with asynchronous prefetch
- Threefold, from three storage servers on this machine, and from the same stores at a distance
- the download: `threefold recover` without a start, at that distance
- PostgreSQL's own replay of the downloaded folder, with the server's settings, and with those of Threefold's replay
"""

from __future__ import annotations

import argparse
import asyncio
import json
import math
import os
import shutil
import subprocess
import time
from collections.abc import Callable, Mapping
from pathlib import Path
from statistics import median
from typing import Final

from bench import pgbackrest
from bench.child import run
from bench.distance import ROUND_TRIP_S, distant_stores
from bench.rig import Rig
from threefold.engine.recover.replay.fast_replay import replay_settings, sync_data_folder
from threefold.postgres.server.process import Server
from threefold.setup.create import free_ports

_RATE: Final = 100e6  # bytes a second to each distant store
_PRIMARY: Final = {"archive_mode": "on", "shared_buffers": "128MB", "max_wal_size": "1GB", "checkpoint_timeout": "30s"}
_RESTORED: Final = {"archive_mode": "off", "synchronous_standby_names": "", "max_connections": "200"}
_STATE: Final = "SELECT sum(abalance), (SELECT count(*) FROM pgbench_history) FROM pgbench_accounts"
_SCALE_FOR_A_GB: Final = 15  # the database has a quarter of the log's size
_NAMES: Final = {
    "pgbackrest": "pgBackRest",
    "threefold": "Threefold",
    "own_replay": "PostgreSQL's replay of local files",
    "fast_replay": "the same with the settings of Threefold's replay, and a sync",
    "distant": f"Threefold, stores {ROUND_TRIP_S * 1000:g} ms away with {_RATE / 1e6:g} MB/s each",
    "download": "its download alone",
}


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.replay", description=__doc__.splitlines()[0])
    parser.add_argument("--megabytes", type=int, default=2000, help="the size of the log")
    parser.add_argument("--rounds", type=int, default=2)
    parser.add_argument("--dir", type=Path, help="a folder on the disk to measure")
    given = parser.parse_args()
    found = compare(given.dir, given.megabytes, given.rounds)
    print(f"{found['log_mb']:.0f} MB of log after a snapshot of {found['snapshot_mb']:.0f} MB\n")
    print("| | seconds |\n|---|--:|")
    print(*(f"| {text} | {found[name]:.1f} |" for name, text in _NAMES.items()), sep="\n")
    print(f"\nThreefold is {found['pgbackrest'] / found['threefold']:.2f} times as fast as pgBackRest.")
    for name in ("own_replay", "fast_replay"):
        near, far = found["threefold"] / found[name], found["distant"] / max(found[name], found["download"])
        print(
            f"Against {name}, it takes {near:.2f} times as long; at a distance, {far:.2f} times that or the download."
        )


def compare(folder: Path | None, megabytes: int, rounds: int, *, peer_only: bool = False) -> dict[str, float]:
    """The median seconds of each variant, and the sizes. ``peer_only``: just pgBackRest and the near stores."""
    program = pgbackrest.find()
    with Rig(folder, major=pgbackrest.MAJOR, settings=_PRIMARY) as rig:
        repository = pgbackrest.Repository(rig, program, encrypted=True, local=True)
        sizes = _write_history(rig, repository, megabytes)
        trial = _Trial(rig, rig.sql(_STATE), int((sizes["log_mb"] + sizes["snapshot_mb"]) * 1e6))
        asyncio.run(rig.server.stop("immediate"))
        runs = [trial.round(repository, peer_only=peer_only) for _ in range(rounds)]
    return sizes | {name: median(each[name] for each in runs) for name in runs[0]}


def _write_history(rig: Rig, repository: pgbackrest.Repository, megabytes: int) -> dict[str, float]:
    def pgbench(*options: str) -> None:
        login = ("-h", rig.conninfo["host"], "-p", rig.conninfo["port"], "-U", rig.conninfo["user"], "postgres")
        environment = {**os.environ, "PGOPTIONS": "-c synchronous_commit=off"}
        subprocess.run([rig.program("pgbench"), *options, *login], check=True, capture_output=True, env=environment)

    def written() -> float:
        return float(str(rig.sql(f"SELECT (pg_current_wal_lsn() - '{start}') / 1e6")[0][0]))

    repository.end()
    pgbench("-i", "-s", str(math.ceil(megabytes / 1000 * _SCALE_FOR_A_GB)))
    repository.begin()
    with rig.ours():
        snapshot = rig.json("snapshot", "--from", "primary")
        repository.backup()
        ((start,),), turn = rig.sql("SELECT pg_current_wal_lsn()"), 0
        while written() < megabytes:
            pgbench("-n", "-N", "-M", "prepared", "-c", "4", "-t", str(2 * megabytes))
            rig.sql(f"UPDATE pgbench_accounts SET abalance = abalance + 1 WHERE aid % 30 = {(turn := turn + 1) % 30}")
        log_mb, ((last,),) = written(), rig.sql("SELECT pg_walfile_name(pg_switch_wal())")
        archived = f"SELECT 1 FROM pg_stat_archiver WHERE last_archived_wal >= '{last}'"
        rig.until(lambda: bool(rig.sql(archived)), "the archive", within=600)
        rig.until_streaming(("threefold",))
    return {"log_mb": log_mb, "snapshot_mb": snapshot["bytes"] / 1e6}


class _Trial:
    """Recovers into one folder in each way, and checks that the result has the ``expected`` sums."""

    def __init__(self, rig: Rig, expected: object, data_bytes: int) -> None:
        self._rig, self._expected, self._data_bytes = rig, expected, data_bytes
        self._folder, (self._port,) = rig.base / "recovered", free_ports(1)

    def round(self, repository: pgbackrest.Repository, *, peer_only: bool) -> dict[str, float]:
        def theirs() -> None:
            repository.restore(self._folder)
            self._replay(_RESTORED)

        found = {"pgbackrest": self._timed(theirs), "threefold": self._timed(self._ours)}
        if not peer_only:
            with distant_stores(self._rig, ROUND_TRIP_S / 2, _RATE):
                found["distant"] = self._timed(self._ours)
                found["download"] = self._recover()
            found["own_replay"] = self._timed(lambda: self._replay(_RESTORED))
            self._recover()
            found["fast_replay"] = self._timed(self._fast_replay)
        print(f"... {json.dumps({name: round(seconds, 1) for name, seconds in found.items()})}", flush=True)
        return found

    def _timed(self, recover: Callable[[], object]) -> float:
        os.sync()
        began = time.monotonic()
        try:
            recover()
            seconds = time.monotonic() - began
            found = self._rig.sql(_STATE, port=self._port)
        finally:
            asyncio.run(self._server({}).stop("immediate"))
        if found != self._expected:
            raise RuntimeError(f"the recovered database has {found}, not {self._expected}")
        shutil.rmtree(self._folder)
        return seconds

    def _ours(self) -> None:
        sockets = f"unix_socket_directories={self._rig.conninfo['host']}"
        self._recover(
            "--start", "--no-service", "--port", str(self._port), "--set", sockets, "--set", "archive_mode=off"
        )

    def _recover(self, *options: str) -> float:
        os.sync()
        options += ("--production", "--config", str(self._rig.config))
        return run(self._rig.threefold("recover", "--into", str(self._folder), *options)).seconds

    def _server(self, settings: Mapping[str, str]) -> Server:
        rig = self._rig
        return Server(rig.binaries, self._folder, self._port, socket_dir=rig.base / "sockets", settings=settings)

    def _replay(self, settings: Mapping[str, str]) -> None:
        server = self._server(settings)
        asyncio.run(server.start(wait=False))
        self._rig.until(lambda: server.ready() and server.in_production(), "the replay", within=3600)

    def _fast_replay(self) -> None:
        self._replay(_RESTORED | replay_settings(self._data_bytes, {}, restartpoints=False))
        sync_data_folder(self._folder)


if __name__ == "__main__":
    main()
