"""Snapshots of what changed, on PostgreSQL 18 with summarize_wal, against the first one and against pg_basebackup.

A round starts with empty stores: a first snapshot; one after an update of 1 % of the rows, all adjacent; one after an
update of one row in 1 % of the tables' blocks. The first and the last snapshot are recovered. pg_basebackup reads the
same changes with --incremental into a local folder, without compression or encryption. The medians are reported.
"""

from __future__ import annotations

import json
import os
import shutil
import signal
from pathlib import Path
from statistics import median
from typing import Any, Final

import psutil

from bench import backrest_data
from bench.child import ProcessResult, run
from bench.rig import STORES, Rig
from threefold.host.init.create import free_ports
from threefold.settings.home import REPLICATION_USER

_SETTINGS: Final = {"summarize_wal": "on", "max_wal_size": "1GB"}
_CHANGES: Final = ("adjacent", "scattered")
_COLUMNS: Final = {
    "seconds": "seconds",
    "read_mb": "read, MB",
    "stored_mb": "stored, MB",
    "peak_mb": "memory, MB",
    "cpu_s": "processor s: command",
    "stores_cpu_s": "stores",
    "postgres_cpu_s": "PostgreSQL",
    "protect_cpu_s": "protect",
}

Figures = dict[str, float]


def compare(folder: Path | None, megabytes: int, rounds: int) -> dict[str, Figures]:
    with Rig(folder, settings=_SETTINGS) as rig:
        backrest_data.fill(rig, megabytes)
        runs = [_round(rig, number) for number in range(rounds)]
    return {
        step: {name: round(median(each[step][name] for each in runs), 2) for name in figures}
        for step, figures in runs[0].items()
    }


def ratios(found: dict[str, Figures]) -> Figures:
    first = found["snapshot, first"]
    answer = {"recovery_time_with_patches": found["recovery, last"]["seconds"] / found["recovery, first"]["seconds"]}
    for change in _CHANGES:
        ours = found[f"snapshot, {change}"]
        answer[f"{change}_snapshot_percent_of_bytes"] = 100 * ours["stored_mb"] / first["stored_mb"]
        answer[f"{change}_snapshot_percent_of_time"] = 100 * ours["seconds"] / first["seconds"]
    return answer


def show(found: dict[str, Figures]) -> None:
    print(f"\n| with WAL summaries | {' | '.join(_COLUMNS.values())} |\n|---|{'--:|' * len(_COLUMNS)}")
    for step, figures in found.items():
        print(f"| {step} | {' | '.join(str(figures.get(name, '')) for name in _COLUMNS)} |")


def _round(rig: Rig, number: int) -> dict[str, Figures]:
    rig.empty_stores()
    found = {"pg_basebackup, first": _pg_basebackup(rig, incremental=False)}
    with rig.ours():
        found["snapshot, first"] = _snapshot(rig)
        found["recovery, first"] = _recovery(rig)
        for change, update in zip(_CHANGES, (backrest_data.update_adjacent_rows, _update_blocks), strict=True):
            update(rig, number)
            found[f"snapshot, {change}"] = _snapshot(rig)
            found[f"pg_basebackup, {change}"] = _pg_basebackup(rig, incremental=True)
        found["recovery, last"] = _recovery(rig)
    return found


def _update_blocks(rig: Rig, number: int) -> None:
    """Update the first row in 1 % of the blocks of both large tables. Their indexes change too."""
    for table, change in (("pgbench_accounts", "abalance = abalance + 1"), ("interactions", "channel = 'chat'")):
        rows = (
            f"SELECT format('(%s,1)', block)::tid FROM generate_series(0, pg_relation_size('{table}') / 8192) block"
            f" WHERE hashint8extended(block, {number}) % 100 = 0"
        )
        rig.sql(f"UPDATE {table} SET {change} WHERE ctid = ANY (ARRAY({rows}))", backrest_data.DATABASE)


def _snapshot(rig: Rig) -> Figures:
    taken, figures = _threefold(rig, "snapshot")
    return figures | {"read_mb": taken["bytes_read"] / 1e6, "stored_mb": taken["bytes_sent"] / 1e6}


def _recovery(rig: Rig) -> Figures:
    folder = rig.base / "recovered"
    done, figures = _threefold(rig, "recover", "--into", str(folder), "--start", "--port", str(free_ports(1)[0]))
    postmaster = psutil.Process(done["pid"])
    postmaster.send_signal(signal.SIGQUIT)
    psutil.wait_procs([postmaster], timeout=30)
    shutil.rmtree(folder)
    return figures


def _pg_basebackup(rig: Rig, *, incremental: bool) -> Figures:
    folder, manifest = rig.base / "basebackup", rig.base / "backup_manifest"
    dsn = f"host=127.0.0.1 port={rig.home.primary_port} user={REPLICATION_USER}"
    command = [rig.program("pg_basebackup"), "-D", str(folder), "-F", "tar", "-c", "fast", "-X", "none", "-d", dsn]
    command += ["--incremental", str(manifest)] if incremental else []
    _, figures = _measure(rig, command, PGPASSWORD=rig.home.secret(f"{REPLICATION_USER}.password"))
    megabytes = (folder / "base.tar").stat().st_size / 1e6
    (folder / "backup_manifest").replace(manifest)
    shutil.rmtree(folder)
    return figures | {"read_mb": megabytes, "stored_mb": megabytes}


def _threefold(rig: Rig, *arguments: str) -> tuple[dict[str, Any], Figures]:
    ran, figures = _measure(rig, rig.threefold(*arguments, "--json", "--quiet", "--config", str(rig.config)))
    return json.loads(ran.out.splitlines()[-1]), figures


def _measure(rig: Rig, command: list[str], **environment: str) -> tuple[ProcessResult, Figures]:
    rig.sql("CHECKPOINT")
    os.sync()
    before = rig.cpu()
    ran = run(command, environment=environment)
    used = {name: seconds - before.get(name, 0.0) for name, seconds in rig.cpu().items()}
    return ran, {
        "seconds": ran.seconds,
        "peak_mb": ran.peak_mb,
        "cpu_s": ran.cpu_s,
        "stores_cpu_s": sum(used[store] for store in STORES),
        "postgres_cpu_s": used["postgres"],
        "protect_cpu_s": used.get("protect", 0.0),
    }
