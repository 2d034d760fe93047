"""`python -m bench.tenfold`: time and memory of a snapshot and a recovery, for a database and one ten times as large.

The database consists of copies of the tables of backrest_data.py. Each copy has another transaction id in every row, so
no chunk is deduplicated. Both sizes are read from the disk, because the large one would not fit into the page cache.
The primary is deleted before the recovery, which needs its disk space.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import shutil
import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Final

from bench import backrest_data
from bench.backrest import Figures, time_recovery, time_snapshot
from bench.machine import drop_page_cache, machine
from bench.rig import Rig

_FACTOR: Final = 10
_DISK_PER_BYTE: Final = 1.85  # the database, and its compressed copy on each store
_RESERVE_GB: Final = 2.0
_TEMPLATE_MB: Final = 50
_TABLES: Final = ("interactions", "pgbench_accounts")
_WRITERS: Final = 4
_ROWS: Final = {
    "snapshot_mb": "database, MB",
    "snapshot_stored_mb": "stored on each store, MB",
    "snapshot_s": "snapshot, seconds",
    "snapshot_cpu_s": "snapshot, processor seconds of the command",
    "snapshot_peak_mb": "snapshot, peak MB",
    "recovery_s": "recovery, seconds",
    "recovery_cpu_s": "recovery, processor seconds of the command",
    "recovery_peak_mb": "recovery, peak MB",
}


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.tenfold", description="Measure with ten times the data.")
    parser.add_argument("--gigabytes", type=float, default=5, help="size of the smaller database; default: 5")
    parser.add_argument("--dir", type=Path, default=tempfile.gettempdir(), help="a folder on the disk to measure")
    parser.add_argument("--json", action="store_true", help="print only one JSON object to stdout")
    options = parser.parse_args()
    _check_room(options.dir, options.gigabytes)
    described = machine()
    small = _measure(options.dir, options.gigabytes * 1e9)
    large = _measure(options.dir, small["snapshot_mb"] * 1e6 * _FACTOR)
    ratios = {name: round(large[name] / small[name], 2) for name in _ROWS}
    if options.json:
        print(json.dumps({"machine": described, "small": small, "large": large, "ratios": ratios}))
        return
    print("| | small | large | ratio |\n|---|--:|--:|--:|")
    for name, words in _ROWS.items():
        print(f"| {words} | {small[name]:.1f} | {large[name]:.1f} | {ratios[name]} |")
    if large["snapshot_missing"]:
        print(f"\nThe slowest store did not receive {large['snapshot_missing']:.0f} packs; repair copies them later.")


def _check_room(folder: Path, gigabytes: float) -> None:
    free, needed = shutil.disk_usage(folder).free / 1e9, gigabytes * _FACTOR * _DISK_PER_BYTE + _RESERVE_GB
    if free < needed:
        sys.exit(
            f"error: {folder} has {free:.0f} GB free, and the measurement needs {needed:.0f} GB\n"
            "hint: choose another disk with --dir, or less data with --gigabytes"
        )


def _measure(folder: Path, size: float) -> Figures:
    with Rig(folder) as rig:
        _say(f"creating {size / 1e9:.1f} GB")
        with backrest_data.without_wal(rig):
            _fill(rig, size)
        drop_page_cache(rig.home.primary / "base")
        with rig.ours():
            figures = time_snapshot(rig, "snapshot")
        _say(f"snapshot: {figures['snapshot_s']:.1f} s, {figures['snapshot_peak_mb']:.0f} MB")
        asyncio.run(rig.server.stop("immediate"))
        shutil.rmtree(rig.home.primary)
        figures |= time_recovery(rig, "recovery", figures["snapshot_mb"], "--production", "--no-service")
        _say(f"recovery: {figures['recovery_s']:.1f} s, {figures['recovery_peak_mb']:.0f} MB")
        return figures


def _fill(rig: Rig, size: float) -> None:
    def copy(number: int) -> None:
        rig.sql(
            "; ".join(f"CREATE TABLE {table}_{number} AS TABLE {table}" for table in _TABLES), backrest_data.DATABASE
        )

    backrest_data.fill(rig, _TEMPLATE_MB)
    before = _size(rig)
    copy(0)
    copies = round((size - before) / (_size(rig) - before))
    with ThreadPoolExecutor(_WRITERS) as threads:
        list(threads.map(copy, range(1, copies)))


def _size(rig: Rig) -> int:
    return sum(path.stat().st_size for path in rig.home.primary.glob("base/*/*"))


def _say(what: str) -> None:
    print(f"... {what}", file=sys.stderr, flush=True)


if __name__ == "__main__":
    main()
