"""Draws the timeline of a recovery: each step with its start, its length, and how many cores were busy."""

from __future__ import annotations

import json
import time
from dataclasses import dataclass, field
from itertools import pairwise

import psutil


def _busy_seconds() -> float:
    """The processor time that this machine has spent on any work so far."""
    times = psutil.cpu_times()
    return float(times.user + times.nice + times.system + times.irq + times.softirq)


@dataclass(frozen=True, slots=True)
class _Mark:
    step: str
    at: float = field(default_factory=time.monotonic)
    busy: float = field(default_factory=_busy_seconds)


class Timeline:
    """Collects the steps that `threefold recover --json` reports. Create it just before the command starts."""

    def __init__(self) -> None:
        self._marks = [_Mark("start of the program")]

    def add_line(self, line: str) -> None:
        """Take one line of the command's output."""
        event = json.loads(line)
        step = "end of the program" if event["type"] == "result" else event.get("step")
        if step and step != self._marks[-1].step:
            self._marks.append(_Mark(step))

    def table(self) -> str:
        """Return the steps as a table. Call this when the command has ended."""
        rows = ["| step | begins, s | lasts, s | busy cores |", "|---|--:|--:|--:|"]
        for mark, following in pairwise([*self._marks, _Mark("")]):
            seconds = following.at - mark.at
            cores = (following.busy - mark.busy) / seconds
            rows.append(f"| {mark.step} | {mark.at - self._marks[0].at:.1f} | {seconds:.1f} | {cores:.1f} |")
        return "\n".join(rows)
