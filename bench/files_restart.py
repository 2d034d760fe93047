"""The agent's first start and its restart with many small files, and a bare scan of the same files.

Each time includes the start of the program. Before a restart, the agent has ended by kill -9.
"""

from __future__ import annotations

import time
from pathlib import Path

from bench import files_seed
from bench.backrest import Figures
from bench.files_agent import Agent, medians
from bench.files_bounds import bare_scan
from bench.rig import Rig

_BYTES_OF_SMALL_FILE = 200


def first_start(folder: Path | None, files: int) -> dict[str, Figures]:
    """Measure a start with empty stores, which includes the first copy."""
    with Rig(folder) as rig:
        agent = Agent(rig)
        agent.fill(files, files * _BYTES_OF_SMALL_FILE)
        with rig.ours():
            return {"first start": _start(agent)}


def restarts(folder: Path | None, files: int, rounds: int) -> dict[str, Figures]:
    """Return the medians of ``rounds`` restarts and bare scans, which alternate."""
    starts, scans = [], []
    with Rig(folder) as rig:
        agent = Agent(rig)
        with rig.ours():
            files_seed.begin_set(agent)
            agent.fill(files, files * _BYTES_OF_SMALL_FILE)
            files_seed.store_folder(rig, agent)
            for _ in range(rounds):
                starts.append(_start(agent))
                scans.append(dict.fromkeys(starts[0], 0.0) | {"confirms_s": bare_scan(agent.folder)})
    return {"restart after kill -9": medians(starts), "bare scan": medians(scans)}


def _start(agent: Agent) -> Figures:
    """Return the seconds until the agent confirms and until all is stored, its processor time and its memory."""
    began = time.monotonic()
    with agent.running():
        agent.until_confirming()
        confirms_s = time.monotonic() - began
        confirms_cpu_s = agent.cpu_s()
        agent.until_stored()
        stored_s = time.monotonic() - began
        return {"confirms_s": confirms_s, "cpu_s": confirms_cpu_s, "stored_s": stored_s, "peak_mb": agent.peak_mb()}
