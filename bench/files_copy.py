"""The first copy and the restore of a folder compared with restic, and the agent's restart with many files.

Threefold writes to three storage servers, and restic with its default settings to one of them. The variants alternate
and start with empty stores; files and packs are read from the disk. Each time includes the start of the program, and a
restore ends when its files are on the disk. `restic init` is not counted. The memory is that of the main process.
"""

from __future__ import annotations

import os
import shutil
import tempfile
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from statistics import median

from bench.backrest import Figures
from bench.child import run
from bench.files_agent import SET, Agent
from bench.files_bounds import bare_restore, bare_scan
from bench.machine import drop_page_cache
from bench.rig import STORES, Rig
from threefold.kernel.errors import NotFound
from threefold.setup.create import BUCKET

_BYTES_OF_SMALL_FILE = 200


def compare(folder: Path | None, files: int, megabytes: float, rounds: int) -> dict[str, Figures]:
    """Medians by variant. Raises NotFound if restic is missing."""
    _require_restic()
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
    return {name: _medians(of) for name, of in runs.items()}


def restores(folder: Path | None, files: int, megabytes: float, rounds: int) -> dict[str, Figures]:
    """Measure only restores, from first copies that are made once and at the same time. Raises as `compare` does."""
    _require_restic()
    runs: dict[str, list[Figures]] = {"restic": [], "ours": []}
    with Rig(folder) as rig:
        agent, environment = Agent(rig), _restic_environment(rig)
        agent.fill(files, megabytes * 1e6)
        with rig.ours(), agent.running():
            _restic_backup(agent, environment)
            agent.until_stored()
        for _ in range(rounds):
            runs["restic"].append(_restic_restore(rig, agent, environment))
            runs["ours"].append(_our_restore(rig, agent))
        bare = dict.fromkeys(runs["ours"][0], 0.0) | {"restore_s": bare_restore(agent.folder, rig.base / "bare")}
    return {name: _medians(of) for name, of in runs.items()} | {"bare writes": bare}


def _require_restic() -> None:
    if shutil.which("restic") is None:
        raise NotFound("restic is not installed", hint="on Debian and Ubuntu: apt-get install restic")


def _medians(runs: Sequence[Figures]) -> Figures:
    return {key: median(each[key] for each in runs) for key in runs[0]}


def _ours(rig: Rig, agent: Agent) -> Figures:
    with rig.ours():
        began = time.monotonic()
        with agent.running():
            agent.until_stored()
            copy = {"copy_s": time.monotonic() - began, "copy_cpu_s": agent.cpu_s(), "copy_mb": agent.peak_mb()}
    return copy | _our_restore(rig, agent)


def _our_restore(rig: Rig, agent: Agent) -> Figures:
    into = Path(tempfile.mkdtemp(dir=rig.base))
    command = rig.threefold("files", "restore", SET, "--into", str(into), "--quiet", "--config", str(rig.config))
    return _restore(rig, command, {}, into, agent.folder)


def _restic(rig: Rig, agent: Agent) -> Figures:
    environment = _restic_environment(rig)
    return _restic_backup(agent, environment) | _restic_restore(rig, agent, environment)


def _restic_environment(rig: Rig) -> dict[str, str]:
    store = STORES[0]
    return {
        "RESTIC_REPOSITORY": f"s3:http://{rig.address(store)}/{BUCKET}/restic",
        "RESTIC_PASSWORD": "only for a benchmark",
        "RESTIC_CACHE_DIR": str(rig.base / "restic-cache"),
        "AWS_ACCESS_KEY_ID": rig.home.secret(f"{store}.key"),
        "AWS_SECRET_ACCESS_KEY": rig.home.secret(f"{store}.secret"),
        "AWS_DEFAULT_REGION": "us-east-1",
    }


def _restic_backup(agent: Agent, environment: Mapping[str, str]) -> Figures:
    run(["restic", "init"], environment=environment)
    ran = run(["restic", "backup", "--quiet", str(agent.folder)], environment=environment)
    return {"copy_s": ran.seconds, "copy_cpu_s": ran.cpu_s, "copy_mb": ran.peak_mb}


def _restic_restore(rig: Rig, agent: Agent, environment: Mapping[str, str]) -> Figures:
    into = Path(tempfile.mkdtemp(dir=rig.base))
    return _restore(rig, ["restic", "restore", "latest", "--target", str(into)], environment, into, agent.folder)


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
    for path in filter(Path.is_file, into.rglob("*")):
        os.truncate(path, 0)  # after many deletions, ext4 without a journal is slow to find a free inode
    return {"restore_s": seconds, "restore_cpu_s": ran.cpu_s, "restore_mb": ran.peak_mb}


def _sizes(folder: Path) -> dict[str, int]:
    return {name: Path(parent, name).stat().st_size for parent, _, names in os.walk(folder) for name in names}


def restarts(folder: Path | None, files: int, rounds: int) -> dict[str, Figures]:
    """Measure the first start, ``rounds`` restarts, and a bare scan.

    The figures are the seconds until the agent confirms and until all is stored, its processor time and its memory.
    """
    with Rig(folder) as rig:
        agent = Agent(rig)
        agent.fill(files, files * _BYTES_OF_SMALL_FILE)
        with rig.ours():
            first, again = _start(agent), [_start(agent) for _ in range(rounds)]
        bare = dict.fromkeys(first, 0.0) | {"confirms_s": bare_scan(agent.folder)}
    return {"first start": first, "restart after kill -9": _medians(again), "bare scan": bare}


def _start(agent: Agent) -> Figures:
    began = time.monotonic()
    with agent.running():
        agent.until_confirming()
        confirms_s = time.monotonic() - began
        agent.until_stored()
        stored_s = time.monotonic() - began
        return {"confirms_s": confirms_s, "stored_s": stored_s, "cpu_s": agent.cpu_s(), "peak_mb": agent.peak_mb()}
