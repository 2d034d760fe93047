"""Finds and stops the guard of a system."""

from __future__ import annotations

import asyncio
from concurrent.futures import ThreadPoolExecutor

from threefold.kernel.clock import SystemClock
from threefold.protect.guard import process_lock
from threefold.protect.guard.guard_wiring import guard_files
from threefold.settings.sections.sections import Settings


def guard_pid(settings: Settings) -> int | None:
    return process_lock.running_pid(guard_files(settings))


def stop_guard(settings: Settings) -> bool:
    """Stop the guard, and return whether one has ended. It blocks, also in an event loop's thread."""
    with ThreadPoolExecutor(1) as pool:
        return pool.submit(asyncio.run, process_lock.stop_running(guard_files(settings), SystemClock())).result()
