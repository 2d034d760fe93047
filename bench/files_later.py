"""The time until an application can start: with `recover --files-later`, and with the database alone.

The database has pgbench's tables. The variants alternate, read the stores from the disk, and each time includes the
start of the program. The database alone is `recover --no-files`, until the command ends. With `--files-later`, the time
ends at the line that says that the application can start, and the command goes on until all files are there.
"""

from __future__ import annotations

import contextlib
import json
import os
import shutil
import signal
import time
from pathlib import Path
from statistics import median

import psutil

from bench.backrest import Figures
from bench.child import run
from bench.files_agent import Agent
from bench.files_copy import _sizes
from bench.machine import drop_page_cache
from bench.rig import STORES, Rig
from threefold.host.init.create import free_ports


def until_start(folder: Path | None, files: int, megabytes: float, scale: int, rounds: int) -> dict[str, Figures]:
    """Medians by variant: the seconds until the application can start, the files' part of them, and until the end."""
    runs: dict[str, list[Figures]] = {"database alone": [], "files later": []}
    with Rig(folder) as rig:
        agent = Agent(rig)
        agent.fill(files, megabytes * 1e6)
        sizes = _sizes(agent.folder)
        login = [f"--{name}={rig.conninfo[name]}" for name in ("host", "port")]
        run([rig.program("pgbench"), "-i", "-q", f"--scale={scale}", *login, "-U", rig.conninfo["user"], "postgres"])
        with rig.ours(), agent.running():
            agent.until_stored()
            rig.json("snapshot")
        for _ in range(rounds):
            shutil.rmtree(agent.folder)
            runs["database alone"].append(_recover(rig, "--no-files"))
            runs["files later"].append(_recover(rig, "--files-later"))
            if _sizes(agent.folder) != sizes:
                raise RuntimeError("recover --files-later did not restore all files")
    return {name: {key: median(each[key] for each in of) for key in of[0]} for name, of in runs.items()}


def _recover(rig: Rig, option: str) -> Figures:
    into, (port,) = rig.base / "recovered", free_ports(1)
    options = "--into", str(into), "--start", "--port", str(port), "--production", "--no-service", option
    os.sync()
    for store in STORES:
        drop_page_cache(rig.home.storage(store))
    began, start = time.monotonic(), dict[str, float]()

    def on_line(line: str) -> None:
        if (event := json.loads(line)).get("application_can_start"):
            start.update(start_s=time.monotonic() - began, files_s=event["so_far"]["seconds"]["files"])

    try:
        ran = run(rig.threefold("recover", *options, "--json", "--config", str(rig.config)), on_line=on_line)
    finally:
        _remove(into)
    if option == "--files-later" and not start:
        raise RuntimeError(f"recover did not say that the application can start: {ran.out[-2000:]}")
    return (start or {"start_s": ran.seconds, "files_s": 0.0}) | {"end_s": ran.seconds}


def _remove(data_dir: Path) -> None:
    with contextlib.suppress(FileNotFoundError, psutil.NoSuchProcess):
        postmaster = psutil.Process(int((data_dir / "postmaster.pid").read_text().split()[0]))
        postmaster.send_signal(signal.SIGQUIT)
        psutil.wait_procs([postmaster], timeout=30)
    shutil.rmtree(data_dir, ignore_errors=True)
