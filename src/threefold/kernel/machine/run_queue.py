"""Measures how long this thread has waited for a processor, to tell an overloaded machine from a slow server."""

from __future__ import annotations

from pathlib import Path


def run_queue_wait_s() -> float:
    """Return how many seconds this thread has waited for a processor since its start, or 0 if that is unknown."""
    try:
        return int(Path("/proc/thread-self/schedstat").read_text().split()[1]) / 1e9
    except (OSError, ValueError, IndexError):
        return 0.0
