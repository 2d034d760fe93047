"""Compares snapshot and recovery with pgBackRest. Threefold writes encrypted data to three stores, pgBackRest to one.

All variants use the same PostgreSQL 15 database. They alternate within every round and start with empty stores, so that
no earlier data is reused. The medians of the rounds are reported. Dirty pages are written to the disk before each
measurement, so that they do not slow down the next variant. Each recovery uses a new folder on the same disk and ends
when the server accepts writes. Like pgBackRest's, it replaces the primary (``--production``). A copy beside the running
primary is measured too: it is also stopped, disconnected from other servers and started again.

A round of Threefold: a first snapshot; a recovery; a recovery during which one store is stopped (SIGSTOP); an update of
1 % of the rows, all adjacent; a second snapshot. The last round also updates 1 % of the rows across the tables.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import shutil
import signal
import sys
import time
from collections.abc import Mapping
from pathlib import Path
from statistics import median
from typing import Any, Final

import psutil

from bench import backrest_data, pgbackrest
from bench.child import ProcessResult, run
from bench.rig import SERVER_SETTINGS, STORES, Rig
from bench.timeline import Timeline
from threefold.host.init.create import free_ports
from threefold.postgres.server.process import Server

_VICTIM: Final = "S3"
_SETTINGS: Final = {"archive_mode": "on"}
# Keep the rig's settings: a recovery fails if limits such as max_connections are lower than on the primary.
_NO_ARCHIVE: Final = SERVER_SETTINGS | {"archive_mode": "off", "synchronous_standby_names": ""}
_UP_S: Final = 120.0

Figures = dict[str, float]


def compare(folder: Path | None, megabytes: int, rounds: int, *, full_only: bool = False) -> dict[str, Any]:
    """Medians by variant. Raises NotFound if a program is missing.

    ``full_only``: only the full backup and its recovery, and pgBackRest only with encryption.
    """
    program = pgbackrest.find()
    with Rig(folder, major=pgbackrest.MAJOR, secure=(pgbackrest.STORE,), settings=_SETTINGS) as rig:
        plain, encrypted = (pgbackrest.Repository(rig, program, encrypted=each) for each in (False, True))
        plain.end()
        with backrest_data.without_wal(rig):
            backrest_data.fill(rig, megabytes)
        runs: dict[str, list[Figures]] = {"ours": [], "plain": [], "encrypted": []}
        more: dict[str, Figures] = {}
        for number in range(rounds):
            last = number == rounds - 1 and not full_only
            if not full_only:
                runs["plain"].append(_pgbackrest_round(rig, plain))
            runs["ours"].append(_ours(rig, number, more if last else None, full_only=full_only))
            runs["encrypted"].append(_pgbackrest_round(rig, encrypted, number, more if last else None))
        return {
            "postgresql": rig.binaries.version,
            "pgbackrest": plain.version(),
            "peer": encrypted.described(),
            "rounds": rounds,
            "cores": os.cpu_count(),
            **{name: _medians(each) for name, each in runs.items() if each},
            **more,
        }


def _medians(runs: list[Figures]) -> Figures:
    return {name: round(median(run[name] for run in runs), 2) for name in runs[0]}


# --- ours ---


def _ours(rig: Rig, number: int, more: dict[str, Figures] | None, *, full_only: bool) -> Figures:
    rig.empty_stores()
    with rig.ours():
        _cache_database(rig)
        figures = time_snapshot(rig, "first")
        figures |= time_recovery(rig, "healthy", figures["first_mb"], "--production", "--no-service")
        figures |= time_recovery(rig, "copy", figures["first_mb"])
        if full_only:
            return figures
        figures |= time_recovery(rig, "stopped", figures["first_mb"], "--production", "--no-service", victim=_VICTIM)
        backrest_data.update_adjacent_rows(rig, number)
        figures |= time_snapshot(rig, "second")
        if more is not None:
            backrest_data.update_scattered_rows(rig)
            more["scattered"] = time_snapshot(rig, "scattered")
    return figures


def time_snapshot(rig: Rig, name: str) -> Figures:
    _checkpoint_and_sync(rig)
    before = rig.cpu()
    ran = run(_verb(rig, "snapshot", "--from", "primary", "--quiet"))
    taken = _result(ran.out)
    return {
        f"{name}_s": ran.seconds,
        f"{name}_mb": float(taken["bytes"]) / 1e6,
        f"{name}_stored_mb": float(taken["bytes_sent"]) / 1e6,
        f"{name}_missing": float(sum(taken["missing"].values())),
        f"{name}_peak_mb": ran.peak_mb,
        **_cpu(name, ran, before, rig.cpu()),
    }


def time_recovery(rig: Rig, name: str, megabytes: float, *options: str, victim: str = "") -> Figures:
    """Time a recovery. ``victim``: the store that is stopped when half of the data is restored.

    The timeline of the recovery goes to stderr.
    """
    folder = rig.base / "recovered"
    (port,) = free_ports(1)
    stopped: list[float] = []

    def on_line(line: str) -> None:
        timeline.add_line(line)
        event = json.loads(line)
        half = event.get("step") == "restore" and event["total"] and event["done"] * 2 >= event["total"]
        if victim and half and not stopped:
            stopped.append(event["done"] / event["total"])
            os.kill(rig.processes[victim].pid, signal.SIGSTOP)

    _checkpoint_and_sync(rig)
    before = rig.cpu()
    timeline = Timeline()
    try:
        ran = run(
            _verb(rig, "recover", "--into", str(folder), "--start", "--port", str(port), *options), on_line=on_line
        )
    finally:
        if stopped:
            os.kill(rig.processes[victim].pid, signal.SIGCONT)
    after = rig.cpu()
    print(f"{name}:\n{timeline.table()}\n", file=sys.stderr)
    done = _result(ran.out)
    with contextlib.suppress(psutil.NoSuchProcess):
        postmaster = psutil.Process(done["pid"])
        postmaster.send_signal(signal.SIGQUIT)
        psutil.wait_procs([postmaster], timeout=30)
    shutil.rmtree(folder)
    phases = {phase: float(seconds) for phase, seconds in done["seconds"].items()}
    return {
        f"{name}_s": ran.seconds,
        f"{name}_files_s": ran.seconds - phases.get("replay", 0.0),
        f"{name}_restoring_mb_per_s": megabytes / phases["restore"],
        f"{name}_peak_mb": ran.peak_mb,
        **({f"{name}_at": stopped[0]} if stopped else {}),
        **_cpu(name, ran, before, after),
    }


def _verb(rig: Rig, *arguments: str) -> list[str]:
    return rig.threefold(*arguments, "--json", "--config", str(rig.home.config))


def _result(out: str) -> dict[str, Any]:
    found: dict[str, Any] = next(
        facts for line in reversed(out.splitlines()) if (facts := json.loads(line))["type"] == "result"
    )
    return found


# --- theirs ---


def _pgbackrest_round(
    rig: Rig, repository: pgbackrest.Repository, number: int = 0, more: dict[str, Figures] | None = None
) -> Figures:
    rig.empty_stores()
    repository.begin()
    _cache_database(rig)
    try:
        figures = _backup(rig, repository, "first", "full")
        figures |= _restore(rig, repository)
        if more is not None:
            backrest_data.update_adjacent_rows(rig, number + 1)
            more["incremental"] = _backup(rig, repository, "second", "incr")
    finally:
        repository.end()
    return figures


def _backup(rig: Rig, repository: pgbackrest.Repository, name: str, kind: str) -> Figures:
    _checkpoint_and_sync(rig)
    before = rig.cpu()
    ran = repository.backup(kind)
    after = rig.cpu()
    sizes = repository.sizes()
    return {
        f"{name}_s": ran.seconds,
        f"{name}_mb": sizes["mb"],
        f"{name}_read_mb": sizes["read_mb"],
        f"{name}_stored_mb": sizes["stored_mb"],
        **_cpu(name, ran, before, after),
    }


def _restore(rig: Rig, repository: pgbackrest.Repository) -> Figures:
    folder = rig.base / "restored"
    (port,) = free_ports(1)
    _checkpoint_and_sync(rig)
    before = rig.cpu()
    began = time.monotonic()
    ran = repository.restore(folder)
    server = Server(
        rig.binaries,
        folder,
        port,
        socket_dir=rig.base / "sockets",
        settings=_NO_ARCHIVE,
        log_file=rig.base / "restored.log",
    )
    try:
        asyncio.run(_writable(server))
        seconds = time.monotonic() - began
    finally:
        asyncio.run(server.stop("immediate"))
    after = rig.cpu()
    shutil.rmtree(folder)
    return {"healthy_s": seconds, "healthy_files_s": ran.seconds, **_cpu("healthy", ran, before, after)}


async def _writable(server: Server) -> None:
    await server.start(timeout=_UP_S)
    until = time.monotonic() + _UP_S
    while not (server.in_production() and server.ready()):
        if time.monotonic() > until:
            raise TimeoutError(f"the server that pgBackRest restored does not accept writes: see {server.log_file}")
        await asyncio.sleep(0.02)


# --- both ---


def _cache_database(rig: Rig) -> None:
    """Read the database's files, so that each full backup finds the same page cache."""
    for path in rig.home.primary.glob("base/*/*"):
        with contextlib.suppress(FileNotFoundError), path.open("rb") as file:
            while file.read(2**20):
                pass


def _checkpoint_and_sync(rig: Rig) -> None:
    if rig.server.pid is not None:
        rig.sql("CHECKPOINT")
    os.sync()


def _cpu(name: str, ran: ProcessResult, before: Mapping[str, float], after: Mapping[str, float]) -> Figures:
    """Seconds of processor time used by the command, the stores, the primary and the DRaaS server."""
    used = {process: after[process] - before.get(process, 0.0) for process in after}
    return {
        f"{name}_cpu_s": ran.cpu_s,
        f"{name}_stores_cpu_s": sum(used.get(store, 0.0) for store in STORES),
        f"{name}_postgres_cpu_s": used.get("postgres", 0.0),
        f"{name}_protect_cpu_s": used.get("protect", 0.0),
    }
