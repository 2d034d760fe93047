"""Shortens the day of each Python process that imports it. bench/month.py installs it as `sitecustomize`.

The product has no settings for these values. Each is replaced when its module is imported, so this module imports
nothing of the product, and adds nothing to the memory of a process.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Sequence
from datetime import UTC, datetime
from importlib.machinery import ModuleSpec, PathFinder
from types import ModuleType
from typing import Any, Final

VARIABLE: Final = "BENCH_DAYS"  # "START LENGTH": the first midnight as a Unix time, and the seconds of a day
_TIME_OF_DAY: Final = {"snapshot": 0.0, "drill run": 0.1, "prune": 0.45, "store scrub": 0.6}
_SCRUB_DAYS: Final = 7
_FORK_BYTES: Final = 16 << 20  # prune always keeps 1 GiB of log, which is more than the light load writes in a run


def _days() -> tuple[float, float]:
    start, length = map(float, os.environ[VARIABLE].split())
    return start, length


def _next_after(job: Any, moment: datetime, _system: str) -> datetime:
    start, day_s = _days()
    period_s = day_s * (_SCRUB_DAYS if job.monthly else 1)
    first = start + period_s - day_s + _TIME_OF_DAY[job.verb] * day_s
    periods = max((moment.timestamp() - first) // period_s + 1, 0)
    return datetime.fromtimestamp(first + periods * period_s, UTC)


def _replace(owner: object, name: str, value: object) -> None:
    getattr(owner, name)  # fails if the product has renamed it
    setattr(owner, name, value)


def _shorten_margin(module: ModuleType) -> None:
    """Limit the margin of a minute between a file and its row to half a short day.

    Prune keeps the versions of files that much longer, which would delay their levelling off by several short days.
    """
    _replace(module, "SHORTLY_US", min(module.SHORTLY_US, int(_days()[1] / 2 * 10**6)))


_CHANGES: Final[dict[str, Callable[[ModuleType], None]]] = {
    "threefold.host.process_table": lambda module: _replace(module.RegularJob, "next_after", _next_after),
    "threefold.protect.leader.epoch_leader": lambda module: _replace(module, "_MAX_EPOCH_S", _days()[1]),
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
