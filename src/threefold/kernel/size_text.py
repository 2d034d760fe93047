"""Formats a number of bytes for messages. Pure."""

from __future__ import annotations


def size(count: float) -> str:
    """``1.4 MB``: powers of 1000, as disks and providers count."""
    for unit in ("B", "kB", "MB", "GB", "TB"):
        if count < 1000 or unit == "TB":
            return f"{count:.0f} {unit}" if unit == "B" or count >= 100 else f"{count:.1f} {unit}"
        count /= 1000
    raise AssertionError
