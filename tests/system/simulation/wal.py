"""Simulated PostgreSQL: timelines with known bytes and records, and primaries that write them.

The bytes of a timeline are derived from the seed, so everything that a reader finds can be compared. If two servers
both begin timeline 2, there are two `Timeline` objects with the same number and different bytes.
"""

from __future__ import annotations

import random
from bisect import bisect_right

from threefold.kernel.lsn import Lsn

ORIGIN = 1000  # the first byte of the log, deliberately inside a segment


class Timeline:
    """The WAL of one timeline: the parent's bytes up to ``fork``, then its own, which ``name`` seeds."""

    def __init__(self, name: str, number: int, parent: Timeline | None = None, fork: int = ORIGIN) -> None:
        self.name = name
        self.number = number
        self.parent = parent
        self.fork = fork
        self._rng = random.Random(name)
        self._data = bytearray(parent.bytes(ORIGIN, fork)) if parent else bytearray()
        self.record_ends = [end for end in parent.record_ends if end <= fork] if parent else [ORIGIN]

    def __repr__(self) -> str:
        return self.name

    @property
    def end(self) -> int:
        return ORIGIN + len(self._data)

    def grow(self) -> None:
        """Appends a record."""
        self._data += self._rng.randbytes(self._rng.choice((4, 8, 12, 20, 60)))
        self.record_ends.append(self.end)

    def bytes(self, start: int, end: int) -> bytes:
        if end > self.end:
            raise AssertionError(f"{self.name} ends at {self.end}, before {end}")
        return bytes(self._data[start - ORIGIN : end - ORIGIN])

    def last_record_end(self, lsn: int) -> int:
        """Returns the end of the last whole record up to ``lsn``."""
        return self.record_ends[bisect_right(self.record_ends, lsn) - 1]

    def fork_from(self, ancestor: Timeline) -> int | None:
        """Returns the LSN at which this timeline forks from ``ancestor``, or None if that is not an ancestor."""
        timeline, fork = self, 1 << 62
        while timeline is not ancestor:
            if timeline.parent is None:
                return None
            timeline, fork = timeline.parent, min(fork, timeline.fork)
        return fork

    def ancestor(self, number: int) -> Timeline | None:
        """Returns this timeline or its ancestor with that number."""
        timeline: Timeline | None = self
        while timeline is not None and timeline.number != number:
            timeline = timeline.parent
        return timeline


class Primary:
    """A PostgreSQL server: the WAL that it has flushed, and how much was acknowledged."""

    def __init__(self, timeline: Timeline, flushed: int) -> None:
        self.timeline = timeline
        self.flushed = flushed
        self.acked = ORIGIN
        self.alive = True
        self.obsolete = False  # the log continues without it
        self.switch = 0  # the number of the switch that made its site active

    def write(self, rng: random.Random) -> None:
        """Flushes one record, or a part of it, as PostgreSQL does when a page is full."""
        if self.flushed == self.timeline.end:
            self.timeline.grow()
        end = self.timeline.end
        self.flushed = rng.randint(self.flushed + 1, end) if rng.random() < 0.3 else end

    def continues(self, timeline: Timeline, end: Lsn) -> bool:
        """Whether this primary continues the log from its end.

        The simulation knows which timeline a number means. Production compares the history files and bytes of
        PostgreSQL.
        """
        fork = self.timeline.fork_from(timeline)
        if fork is None:
            return False
        if timeline is self.timeline:
            return self.flushed >= end
        return fork >= end or timeline.last_record_end(end) <= fork
