"""Keeps a regular comparison of the stores from sending a copy that its writer may still be sending. Pure.

On a narrow line, the third copy of a pack arrives minutes after the other two. So a large object is copied only if the
previous comparison has missed it too.
"""

from __future__ import annotations

from threefold.storage.line.uplink import Speed


class SecondLook:
    """Remembers the large objects that one store lacked. ``speed`` is that of the creates to this store."""

    def __init__(self, speed: Speed) -> None:
        self._speed = speed
        self._before: set[str] = set()
        self._now: set[str] = set()

    def begin(self) -> None:
        """Start the next comparison."""
        self._before = self._now
        self._now = set()

    def postpones(self, key: str, size: int) -> bool:
        """Decide whether a missing object is left to the next comparison."""
        if not (self._speed.is_measured and self._speed.is_slow_for(size)):
            return False
        self._now.add(key)
        return key not in self._before
