"""Shortens the day of each Python process that imports it. bench/month.py installs it as `sitecustomize`.

The product has no settings for these values. Each is replaced when its module is imported, so this module imports
nothing of the product, and adds nothing to the memory of a process.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Sequence
from datetime import UTC, datetime, timedelta
from importlib.machinery import ModuleSpec, PathFinder
from types import ModuleType
from typing import Any, Final

DAY_VARIABLE: Final = "BENCH_DAY_S"  # the seconds of a day
CALENDAR_VARIABLE: Final = "BENCH_CALENDAR"  # a folder with a file for each job's verb, which has its Unix time
_CALENDAR_POLL_S: Final = 0.2
_FORK_BYTES: Final = 16 << 20  # prune always keeps 1 GiB of log, which is more than the light load writes in a run

_taken: Final[dict[str, datetime]] = {}


def _day_s() -> float:
    return float(os.environ[DAY_VARIABLE])


def _next_after(job: Any, moment: datetime, _system: str) -> datetime:
    """Return the job's time in the calendar. Each time is used once; then the job waits for a new one."""
    distant = moment + timedelta(days=1)
    try:
        with open(f"{os.environ[CALENDAR_VARIABLE]}/{job.verb}") as file:  # noqa: PTH123 - pathlib would add memory
            due = datetime.fromtimestamp(float(file.read()), UTC)
    except FileNotFoundError:
        return distant
    was_used = due <= moment and _taken.get(job.verb) == due
    if was_used:
        return distant
    _taken[job.verb] = due
    return due


def _replace(owner: object, name: str, value: object) -> None:
    getattr(owner, name)  # fails if the product has renamed it
    setattr(owner, name, value)


def _shorten_margin(module: ModuleType) -> None:
    """Limit the margin of a minute between a file and its row to half a short day.

    Prune keeps the versions of files that much longer, which would delay their levelling off by several short days.
    """
    _replace(module, "SHORTLY_US", min(module.SHORTLY_US, int(_day_s() / 2 * 10**6)))


_CHANGES: Final[dict[str, Callable[[ModuleType], None]]] = {
    "threefold.host.process_table": lambda module: _replace(module.RegularJob, "next_after", _next_after),
    "threefold.host.up.job_schedule": lambda module: _replace(module, "_MAX_SLEEP_S", _CALENDAR_POLL_S),
    "threefold.protect.leader.epoch_leader": lambda module: _replace(module, "_MAX_EPOCH_S", _day_s()),
    "threefold.upkeep.prune.reachability": lambda module: _replace(module, "FORK_BYTES", _FORK_BYTES),
    "threefold.storage.files.choice": _shorten_margin,
}


class _Finder:
    def find_spec(self, name: str, path: Sequence[str] | None, _target: ModuleType | None = None) -> ModuleSpec | None:
        spec = PathFinder.find_spec(name, path) if name in _CHANGES else None
        if spec is not None and spec.loader is not None:
            execute = spec.loader.exec_module

            def execute_and_change(module: ModuleType) -> None:
                execute(module)
                _CHANGES[name](module)

            _replace(spec.loader, "exec_module", execute_and_change)
        return spec


if __name__ == "sitecustomize":
    sys.meta_path.insert(0, _Finder())
