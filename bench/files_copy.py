"""The first copy and the restore of a folder compared with restic, and the agent's restart with many files.

Threefold writes to three storage servers, and restic with its default settings to one of them. The variants alternate
and start with empty stores; files and packs are read from the disk. Each time includes the start of the program, and a
restore ends when its files are on the disk. `restic init` is not counted.
"""

from __future__ import annotations

import os
import shutil
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from statistics import median

from bench.backrest import Figures
from bench.child import run
from bench.files_agent import SET, Agent
from bench.machine import drop_page_cache
from bench.rig import STORES, Rig
from threefold.assembly.local.create import BUCKET
from threefold.kernel.errors import NotFound

_BYTES_OF_SMALL_FILE = 200


def compare(folder: Path | None, files: int, megabytes: float, rounds: int) -> dict[str, Figures]:
    """Medians by variant. Raises NotFound if restic is missing."""
    if shutil.which("restic") is None:
        raise NotFound("restic is not installed", hint="on Debian and Ubuntu: apt-get install restic")
    runs: dict[str, list[Figures]] = {"restic": [], "ours": []}
    with Rig(folder) as rig:
        agent = Agent(rig)
        agent.fill(files, megabytes * 1e6)
        for _ in range(rounds):
            for name, measure in (("restic", _restic), ("ours", _ours)):
                rig.empty_stores()
                os.sync()
                drop_page_cache(agent.folder)
                runs[name].append(measure(rig, agent))
    return {name: {key: median(each[key] for each in of) for key in of[0]} for name, of in runs.items()}


def _ours(rig: Rig, agent: Agent) -> Figures:
    with rig.ours():
        began = time.monotonic()
        with agent.running():
            agent.until_stored()
            copy = {"copy_s": time.monotonic() - began, "copy_cpu_s": agent.cpu_s(), "copy_mb": agent.peak_mb()}
    into = rig.base / "restored"
    command = rig.threefold("files", "restore", SET, "--into", str(into), "--quiet", "--config", str(rig.config))
    return copy | _restore(rig, command, {}, into, agent.folder)


def _restic(rig: Rig, agent: Agent) -> Figures:
    store, into = STORES[0], rig.base / "restored"
    environment = {
        "RESTIC_REPOSITORY": f"s3:http://{rig.address(store)}/{BUCKET}/restic",
        "RESTIC_PASSWORD": "only for a benchmark",
        "RESTIC_CACHE_DIR": str(rig.base / "restic-cache"),
        "AWS_ACCESS_KEY_ID": rig.home.secret(f"{store}.key"),
        "AWS_SECRET_ACCESS_KEY": rig.home.secret(f"{store}.secret"),
        "AWS_DEFAULT_REGION": "us-east-1",
    }
    run(["restic", "init"], environment=environment)
    ran = run(["restic", "backup", "--quiet", str(agent.folder)], environment=environment)
    copy = {"copy_s": ran.seconds, "copy_cpu_s": ran.cpu_s, "copy_mb": ran.peak_mb}
    return copy | _restore(rig, ["restic", "restore", "latest", "--target", str(into)], environment, into, agent.folder)


def _restore(rig: Rig, command: Sequence[str], environment: Mapping[str, str], into: Path, original: Path) -> Figures:
    os.sync()
    for store in STORES:
        drop_page_cache(rig.home.storage(store))
    began = time.monotonic()
    ran = run(command, environment=environment)
    os.sync()
    seconds = time.monotonic() - began
    if _sizes(into) != _sizes(original):
        raise RuntimeError(f"{' '.join(command)} did not restore all files")
    shutil.rmtree(into)
    return {"restore_s": seconds, "restore_cpu_s": ran.cpu_s, "restore_mb": ran.peak_mb}


def _sizes(folder: Path) -> dict[str, int]:
    return {name: Path(parent, name).stat().st_size for parent, _, names in os.walk(folder) for name in names}


def restarts(folder: Path | None, files: int) -> dict[str, Figures]:
    """For each kind of start: the seconds until the agent confirms and until all is stored, and its peak memory."""
    found = {}
    with Rig(folder) as rig:
        agent = Agent(rig)
        agent.fill(files, files * _BYTES_OF_SMALL_FILE)
        with rig.ours():
            for start in ("first start", "restart after kill -9"):
                began = time.monotonic()
                with agent.running():
                    agent.until_confirming()
                    found[start] = {"confirms_s": time.monotonic() - began}
                    agent.until_stored()
                    found[start] |= {"stored_s": time.monotonic() - began, "cpu_s": agent.cpu_s()}
                    found[start]["peak_mb"] = agent.peak_mb()
    return found
