"""The first copy and the restore of a folder, compared with restic.

Threefold writes to three storage servers, and restic to one of them. The variants alternate, and files and packs are
read from the disk. Each time includes the start of the program, and a restore ends when its files are on the disk.
`restic init` is not counted. The memory is that of the main process.
"""

from __future__ import annotations

import os
import sys
import tempfile
import time
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Final

import pytest
from tests.support import conda

from bench import files_seed
from bench.backrest import Figures
from bench.child import run
from bench.files_agent import SET, Agent, medians
from bench.files_bounds import bare_restore
from bench.machine import drop_page_cache
from bench.rig import STORES, Rig
from threefold.host.init.create import BUCKET
from threefold.kernel.errors import NotFound

_RESTORED: Final = "restored-"  # the names of the targets begin with it
_RESTIC_PACKAGE: Final = "restic=0.18.1"
_CONNECTIONS: Final = ("--option", "s3.connections=8")  # as many as a restore of Threefold uses; restic's default is 5
RESTORE_OPTIONS: Final = (*_CONNECTIONS, "--no-lock")
# Where only the restore is measured. Random content does not shrink, and restic restores it faster without zstd.
_PREPARING_OPTIONS: Final = ("--compression", "off", "--no-extra-verify")


def peer(*, only_restore: bool) -> str:
    """Describe restic's version, settings and store. Raises NotFound if restic cannot be installed."""
    version = " ".join(run([restic_program(), "version"]).out.split()[:2])
    backup = " ".join((*_CONNECTIONS, *(_PREPARING_OPTIONS if only_restore else ())))
    return (
        f"{version}; backup {backup}; restore {' '.join(RESTORE_OPTIONS)}, with the cache of its backup; "
        "its store is one of the three `threefold storage serve` on this machine that Threefold uses, by S3 without TLS"
    )


def compare(folder: Path | None, files: int, megabytes: float, rounds: int) -> dict[str, Figures]:
    """Medians by variant. Raises NotFound if restic is missing."""
    runs: dict[str, list[Figures]] = {"restic": [], "ours": []}
    with Rig(folder) as rig:
        agent = Agent(rig)
        agent.fill(files, megabytes * 1e6)
        for _ in range(rounds):
            for name, measure in (("restic", _restic), ("ours", _ours)):
                rig.empty_stores()
                _free_space(rig)
                os.sync()
                drop_page_cache(agent.folder)
                runs[name].append(measure(rig, agent))
    return {name: medians(of) for name, of in runs.items()}


def restores(folder: Path | None, files: int, megabytes: float, rounds: int) -> dict[str, Figures]:
    """Measure only restores, from first copies that are made once and at the same time. Raises as `compare` does."""
    runs: dict[str, list[Figures]] = {"restic": [], "ours": []}
    with Rig(folder) as rig:
        agent, environment = Agent(rig), restic_environment(rig)
        with rig.ours():
            files_seed.begin_set(agent)
        agent.fill(files, megabytes * 1e6)
        with ThreadPoolExecutor() as thread:
            backup = thread.submit(_restic_backup, agent, environment, *_PREPARING_OPTIONS)
            files_seed.store_folder(rig, agent)
            backup.result()
        for _ in range(rounds):
            _free_space(rig)
            runs["restic"].append(_restic_restore(rig, agent, environment))
            runs["ours"].append(_our_restore(rig, agent))
        bare = dict.fromkeys(runs["ours"][0], 0.0) | {"restore_s": bare_restore(agent.folder, rig.base / "bare")}
        print(f"... bare writes: {bare['restore_s']:.1f} s", file=sys.stderr, flush=True)
    return {name: medians(of) for name, of in runs.items()} | {"bare writes": bare}


def restic_program() -> str:
    """Return the path of restic. Raises NotFound if it cannot be installed."""
    try:
        return str(conda.installed(_RESTIC_PACKAGE) / "restic")
    except pytest.skip.Exception as error:
        raise NotFound(f"restic is not installed: {error}", hint="micromamba installs it from conda-forge") from None


def _ours(rig: Rig, agent: Agent) -> Figures:
    with rig.ours():
        began = time.monotonic()
        with agent.running():
            agent.until_stored()
            copy = {"copy_s": time.monotonic() - began, "copy_cpu_s": agent.cpu_s(), "copy_mb": agent.peak_mb()}
    return copy | _our_restore(rig, agent)


def _our_restore(rig: Rig, agent: Agent) -> Figures:
    into = Path(tempfile.mkdtemp(prefix=_RESTORED, dir=rig.base))
    command = rig.threefold("files", "restore", SET, "--into", str(into), "--quiet", "--config", str(rig.config))
    return _restore(rig, command, {}, into, agent.folder)


def _restic(rig: Rig, agent: Agent) -> Figures:
    environment = restic_environment(rig)
    return _restic_backup(agent, environment) | _restic_restore(rig, agent, environment)


def restic_environment(rig: Rig) -> dict[str, str]:
    """Return the variables for a repository on the rig's first store."""
    store = STORES[0]
    return {
        "RESTIC_REPOSITORY": f"s3:http://{rig.address(store)}/{BUCKET}/restic",
        "RESTIC_PASSWORD": "only for a benchmark",
        "RESTIC_CACHE_DIR": str(rig.base / "restic-cache"),
        "AWS_ACCESS_KEY_ID": rig.home.secret(f"{store}.key"),
        "AWS_SECRET_ACCESS_KEY": rig.home.secret(f"{store}.secret"),
        "AWS_DEFAULT_REGION": "us-east-1",
    }


def _restic_backup(agent: Agent, environment: Mapping[str, str], *options: str) -> Figures:
    run([restic_program(), "init"], environment=environment)
    ran = run(
        [restic_program(), "backup", "--quiet", *_CONNECTIONS, *options, str(agent.folder)], environment=environment
    )
    return {"copy_s": ran.seconds, "copy_cpu_s": ran.cpu_s, "copy_mb": ran.peak_mb}


def _restic_restore(rig: Rig, agent: Agent, environment: Mapping[str, str]) -> Figures:
    into = Path(tempfile.mkdtemp(prefix=_RESTORED, dir=rig.base))
    command = [restic_program(), "restore", "latest", "--quiet", *RESTORE_OPTIONS, "--target", str(into)]
    return _restore(rig, command, environment, into, agent.folder)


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
    # Already now, because removing the files at the end can take minutes.
    print(f"... {Path(command[0]).name}: {seconds:.1f} s, {ran.cpu_s:.1f} CPU s", file=sys.stderr, flush=True)
    return {"restore_s": seconds, "restore_cpu_s": ran.cpu_s, "restore_mb": ran.peak_mb}


def _free_space(rig: Rig) -> None:
    """Empty the files of the earlier restores. After deleting them, ext4 without a journal is slow to find an inode."""
    for path in filter(Path.is_file, rig.base.glob(f"{_RESTORED}*/**/*")):
        if path.stat().st_size:
            os.truncate(path, 0)


def _sizes(folder: Path) -> dict[str, int]:
    return {name: Path(parent, name).stat().st_size for parent, _, names in os.walk(folder) for name in names}
