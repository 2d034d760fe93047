"""The WAL that the appender has received and not yet put into an entry. Pure."""

from __future__ import annotations

from collections import deque


class WalBuffer:
    """Holds the pieces in which the WAL arrived, without copying them. ``size`` is their total."""

    def __init__(self) -> None:
        self.pieces: deque[bytes | memoryview] = deque()
        self.size = 0

    def add(self, data: bytes | memoryview) -> None:
        """Append the next bytes."""
        self.pieces.append(data)
        self.size += len(data)

    def take(self, limit: int) -> bytes:
        """Remove and return the oldest bytes, at most ``limit``."""
        if self.size <= limit:
            taken = self.pieces
            self.pieces = deque()
        else:
            taken = deque()
            while len(self.pieces[0]) <= limit:
                taken.append(self.pieces.popleft())
                limit -= len(taken[-1])
            last = memoryview(self.pieces[0])
            taken.append(last[:limit])
            self.pieces[0] = last[limit:]
        data = b"".join(taken)
        self.size -= len(data)
        return data

    def give_back(self, data: bytes | memoryview) -> None:
        """Put the end of what `take` has just returned in front again."""
        self.pieces.appendleft(data)
        self.size += len(data)
