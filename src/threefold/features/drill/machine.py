"""Keeps a drill from taking the machine away from production and from the drills of other systems."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Final

from threefold.kernel.clock import Clock
from threefold.recover.folder.running_mark import present

_SCHEDULED: Final = "scheduled"  # no system has this id
_POLL_S: Final = 1.0
_MAX_WAIT_S: Final = 20 * 3600.0  # a drill that hangs must not hold up the others for good


@asynccontextmanager
async def turn(clock: Clock, note: Callable[[str], None], name: str = _SCHEDULED) -> AsyncIterator[bool]:
    """Scheduled drills run one at a time: systems that were set up together are due together. Yields if it waited."""
    until, waited = clock.monotonic() + _MAX_WAIT_S, False
    while True:
        with present("drill", name) as first:
            if first or clock.monotonic() > until:
                yield waited
                return
        if not waited:
            note("waiting for the end of another scheduled drill on this machine")
        waited = True
        await clock.sleep(_POLL_S)


def give_way_for_memory() -> None:
    """Ask Linux to kill this process and its children before any other if memory runs out."""
    with suppress(OSError):
        Path("/proc/self/oom_score_adj").write_text("1000")
