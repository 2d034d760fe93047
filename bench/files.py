"""`python -m bench.files`: measures the protection of an application's files, and compares each ratio with its target.

The methods are in files_commits.py, files_burden.py, files_copy.py, files_restart.py and files_later.py.
"""

from __future__ import annotations

import argparse
import compileall
import json
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import threefold
from bench import files_burden, files_commits, files_copy, files_later, files_restart
from bench.machine import machine
from threefold.kernel.errors import NotFound

_PARTS: dict[str, Callable[[argparse.Namespace], dict[Any, Any]]] = {
    "throughput": lambda given: files_commits.throughput(given.dir, given.clients, given.rounds, given.seconds),
    "latency": lambda given: files_commits.latency(given.dir, given.rounds * given.seconds),
    "idle": lambda given: files_commits.idle(given.dir, given.idle),
    "log": lambda given: files_burden.busy_log(given.dir, given.log, given.rounds * given.seconds),
    "folders": lambda given: files_burden.many_folders(given.dir, given.files, given.rounds * given.seconds),
    "copy": lambda given: files_copy.compare(given.dir, given.files, given.megabytes, given.rounds),
    "restore": lambda given: files_copy.restores(given.dir, given.files, given.megabytes, given.rounds),
    "first": lambda given: files_restart.first_start(given.dir, given.many),
    "restart": lambda given: files_restart.restarts(given.dir, given.many, given.rounds),
    "later": lambda given: files_later.until_start(given.dir, given.files, given.megabytes, given.scale, given.rounds),
}
_HEADS = {
    "throughput": "clients | TPS without the agent | with it",
    "latency": "| p50 ms of a plain commit | with a file of 100 kB",
    "idle": "| seconds | requests | % of a core | peak MB",
    "log": "| p50 ms of a commit without the log | with it | peak MB",
    "folders": "| p50 ms of a commit without the attachments | with them | peak MB",
    "copy": "| first copy: seconds | CPU s | peak MB | restore: seconds | CPU s | peak MB",
    "restore": "| restore: seconds | CPU s | peak MB",
    "later": "| seconds until the application can start | of those for files | until the command ends",
    "first": "| seconds until it confirms | CPU s until then | seconds until all is stored | peak MB",
    "restart": "| seconds until it confirms | CPU s until then | seconds until all is stored | peak MB",
}


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.files", description="Measure the protection of files.")
    parser.add_argument("--only", choices=tuple(_PARTS), action="append", help="run only this part; can be repeated")
    parser.add_argument("--rounds", type=int, default=3, help="each measures every variant once; default: 3")
    parser.add_argument("--seconds", type=float, default=5, help="length of a measurement of commits; default: 5")
    parser.add_argument("--clients", type=int, nargs="+", default=[1, 8, 32], help="for throughput; default: 1 8 32")
    parser.add_argument("--idle", type=float, default=120, help="seconds for idle; default: 120")
    parser.add_argument("--files", type=int, default=100_000, help="for copy, restore, later, folders; default: 100000")
    parser.add_argument("--log", type=float, default=50, help="megabytes of the file for log; default: 50")
    parser.add_argument("--megabytes", type=float, default=5000, help="their total size; default: 5000")
    parser.add_argument("--scale", type=int, default=20, help="of pgbench, for later; default: 20 (300 MB)")
    parser.add_argument("--many", type=int, default=1_000_000, help="files for first, restart; default: 1000000")
    parser.add_argument("--dir", type=Path, help="a folder on the disk to measure, with 8 times the files' size free")
    parser.add_argument("--json", action="store_true", help="print only one JSON object to stdout")
    options = parser.parse_args()
    found: dict[str, Any] = {"machine": machine(), "peers": {}}
    # An installed package has its bytecode, whatever PYTHONDONTWRITEBYTECODE says.
    compileall.compile_dir(Path(threefold.__file__).parent, quiet=1)
    for part in options.only or _PARTS:
        print(f"... {part}", file=sys.stderr, flush=True)
        try:
            if part in {"copy", "restore"}:
                found["peers"][part] = files_copy.peer(only_restore=part == "restore")
            found[part] = _PARTS[part](options)
        except NotFound as error:
            print(f"not measured: {error.message}\nhint: {error.hint}", file=sys.stderr, flush=True)
    if options.json:
        print(json.dumps(found | {"ratios": {name: round(value, 2) for name, value, _ in _results(found)}}))
    else:
        _show(found)


def _results(found: dict[str, Any]) -> Iterator[tuple[str, float, str]]:
    """The name, the value and the target of each result."""
    for clients, tps in found.get("throughput", {}).items():
        yield f"tps_with_agent_{clients}_clients", tps["with"] / tps["without"], "at least 0.9"
    if times := found.get("latency"):
        yield "time_of_commit_with_file", times["file"] / times["plain"], "at most 2"
    for part in ("log", "folders"):
        if times := found.get(part):
            yield f"time_of_commit_with_{part}", times["with"] / times["without"], "at most 1.5"
    if idle := found.get("idle"):
        yield "idle_requests", idle["requests"], "0"
    if copy := found.get("copy"):
        yield "copy_speed_against_restic", copy["restic"]["copy_s"] / copy["ours"]["copy_s"], "at least 1"
    if runs := found.get("restore") or found.get("copy"):
        yield "restore_speed_against_restic", runs["restic"]["restore_s"] / runs["ours"]["restore_s"], "at least 1.5"
    if later := found.get("later"):
        ratio = later["files later"]["start_s"] / later["database alone"]["start_s"]
        yield "time_until_start_against_database_alone", ratio, "at most 1.2"
    yield from _results_of_starts(found)


def _results_of_starts(found: dict[str, Any]) -> Iterator[tuple[str, float, str]]:
    if starts := found.get("first", {}) | found.get("restart", {}):
        yield "peak_memory_mb", max(start["peak_mb"] for start in starts.values()), "at most 300"
    if starts := found.get("restart"):
        ratio = starts["restart after kill -9"]["confirms_s"] / starts["bare scan"]["confirms_s"]
        yield "time_of_restart_against_bare_scan", ratio, "at most 2.5"


def _show(found: dict[str, Any]) -> None:
    print("; ".join(f"{name}: {value}" for name, value in found["machine"].items()))
    for part in (part for part in _HEADS if part in found):
        rows = {part: found[part]} if part in {"latency", "idle", "log", "folders"} else found[part]
        print(f"\n| {_HEADS[part]} |\n|---|{'--:|' * _HEADS[part].count('|')}")
        for name, figures in rows.items():
            print(f"| {name} | {' | '.join(f'{value:.1f}' for value in figures.values())} |")
        if part in found["peers"]:
            print(f"\npeer: {found['peers'][part]}")
    print("\n| result | | target |\n|---|--:|---|")
    for name, value, target in _results(found):
        print(f"| {name.replace('_', ' ')} | {value:.2f} | {target} |")


if __name__ == "__main__":
    main()
