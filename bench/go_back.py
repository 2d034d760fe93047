"""Takes a database back to the moment before 1 % of its rows changed: `python -m bench.go_back`.

Compares `recover --reuse` with a full recovery and with pgBackRest's `restore --delta`. Both get a copy of the stopped
server's folder that is in the page cache, and each variant ends when the server accepts writes. Also counts the log
that a recovery to that time reads from the stores, while much more log follows it.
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
from pathlib import Path
from statistics import median

from bench import backrest_data, pgbackrest
from bench.child import run
from bench.rig import SERVER_SETTINGS, Rig
from threefold.host.init.create import free_ports
from threefold.postgres.server.process import Server

_MB = 1e6
_COUNTING = str(Path(__file__).with_name("counting_command.py"))
_SETTINGS = {"archive_mode": "on", "autovacuum": "off"}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--mb", type=int, default=2000, help="the size of the database")
    parser.add_argument("--later-mb", type=int, default=200, help="the log after the target, besides the change")
    parser.add_argument("--rounds", type=int, default=2)
    parser.add_argument("--scattered", action="store_true", help="change rows across the tables, not adjacent ones")
    parser.add_argument("--folder", type=Path, help="for the temporary files")
    given = parser.parse_args()
    program = pgbackrest.find()
    with Rig(given.folder, major=pgbackrest.MAJOR, secure=(pgbackrest.STORE,), settings=_SETTINGS) as rig:
        repository = pgbackrest.Repository(rig, program, encrypted=True)
        repository.end()
        with backrest_data.without_wal(rig):
            backrest_data.fill(rig, given.mb)
        moment = _history(rig, repository, given.later_mb, scattered=given.scattered)
        rounds = [
            (_ours(rig, moment, reuse=False), _ours(rig, moment, reuse=True), _theirs(rig, repository, moment))
            for _ in range(given.rounds)
        ]
    full, reuse, delta = (median(each["s"] for each in variant) for variant in zip(*rounds, strict=True))
    for name, figures in zip(("full recovery", "--reuse", "pgBackRest --delta"), rounds[-1], strict=True):
        print(f"{name}, last round: {', '.join(f'{key} {value:.2f}' for key, value in figures.items())}")
    print(f"--reuse takes {reuse:.1f} s: {reuse / full:.2f} of a full recovery, {reuse / delta:.2f} of --delta")
    last = rounds[-1][0]
    print(f"with {given.later_mb} MB of log after the target, it reads {last['wal_mb']:.0f} MB of segments,")
    print(f"and {last['log_mb'] + last['bundles_mb']:.0f} MB of the newest entries from all stores together")


def _history(rig: Rig, repository: pgbackrest.Repository, later_mb: int, *, scattered: bool) -> str:
    """Leaves a stopped server. Returns the time before the change."""
    repository.begin()
    repository.backup()
    with rig.ours():
        rig.json("snapshot", "--from", "primary")
        rig.sql("CREATE TABLE before_the_change ()")
        ((moment,),) = rig.sql("SELECT clock_timestamp()::text")
        rig.sql("DROP TABLE before_the_change")
        if scattered:
            backrest_data.update_scattered_rows(rig)
        else:
            backrest_data.update_adjacent_rows(rig, 0)
        with rig.connect() as connection:
            for _ in range(later_mb):  # random, so that stored bytes count as bytes of WAL
                connection.execute("SELECT pg_logical_emit_message(true, '', %b)", [os.urandom(int(_MB))])
    asyncio.run(rig.server.stop("fast"))
    return str(moment)


def _old_folder(rig: Rig, folder: Path) -> None:
    subprocess.run(["cp", "-a", rig.home.primary, folder], check=True)


def _ours(rig: Rig, moment: str, *, reuse: bool) -> dict[str, float]:
    folder, (port,) = rig.base / "recovered", free_ports(1)
    if reuse:
        _old_folder(rig, folder)
    os.sync()
    options = [
        "--into",
        str(folder),
        "--to",
        moment,
        "--production",
        "--no-service",
        "--start",
        "--port",
        str(port),
        "--json",
    ]
    command = [sys.executable, "-P", _COUNTING, "recover", "--config", str(rig.config)]
    try:
        ran = run([*command, *options, *["--reuse"] * reuse])
    finally:
        asyncio.run(Server(rig.binaries, folder, port).stop("immediate"))
    shutil.rmtree(folder)
    done, received = map(json.loads, ran.out.splitlines()[-2:])
    phases = {f"{name}_s": seconds for name, seconds in done["seconds"].items()}
    sizes = {f"{name}_mb": received.get(name, 0) / _MB for name in ("packs", "wal", "log", "bundles")}
    return {"s": ran.seconds, "cpu_s": ran.cpu_s, **phases, **sizes}


def _theirs(rig: Rig, repository: pgbackrest.Repository, moment: str) -> dict[str, float]:
    folder, (port,) = rig.base / "restored", free_ports(1)
    _old_folder(rig, folder)
    os.sync()
    server = Server(rig.binaries, folder, port, socket_dir=rig.base / "sockets", settings=SERVER_SETTINGS)
    began = time.monotonic()
    ran = repository.restore_delta(folder, moment)
    try:
        asyncio.run(server.start())
        rig.until(lambda: server.in_production() and server.ready(), "the server that pgBackRest has restored")
        seconds = time.monotonic() - began
    finally:
        asyncio.run(server.stop("immediate"))
    shutil.rmtree(folder)
    return {"s": seconds, "cpu_s": ran.cpu_s, "restore_s": ran.seconds}


if __name__ == "__main__":
    main()
