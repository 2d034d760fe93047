"""Tells Linux which process to kill if memory runs out. Otherwise it takes the largest, which saves may need."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path


def give_way_for_memory() -> None:
    """Ask Linux to kill this process and its children before any other if memory runs out.

    Call it before the keys are opened. Opening them turns core dumps off, and after that only root can make this call.
    """
    with suppress(OSError):
        Path("/proc/self/oom_score_adj").write_text("1000")
