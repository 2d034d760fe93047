"""Measures how far PostgreSQL has replayed, for the display of the progress.

The server admits no client yet. But the title of its startup process names the segment that it is replaying.
"""

from __future__ import annotations

import re
from contextlib import suppress
from typing import Final

import psutil

from threefold.postgres.server.process import Server
from threefold.postgres.wal.layout import parse_segment_name

_SEGMENT: Final = re.compile(r"\b[0-9A-F]{24}\b")
_CALLS_PER_SEARCH: Final = 10  # a search reads the status of every process of this machine


class ReplayMeter:
    """Counts the bytes that a server has replayed, in whole segments."""

    def __init__(self, server: Server, segment_size: int) -> None:
        self._server = server
        self._segment_size = segment_size
        self._startup: psutil.Process | None = None
        self._segment: int | None = None  # the highest number that was seen
        self._calls = 0

    def newly_replayed(self) -> int:
        """Return the bytes that were replayed since the last call, or 0 if that is unknown."""
        self._calls += 1
        if self._startup is None and self._calls % _CALLS_PER_SEARCH == 0:
            self._startup = self._find_startup()
        segment = self._segment_of(self._startup) if self._startup else None
        if segment is None:
            return 0
        previous = segment if self._segment is None else self._segment
        self._segment = max(segment, previous)
        return (self._segment - previous) * self._segment_size

    def _find_startup(self) -> psutil.Process | None:
        """Search the server's processes for the one whose title names a segment."""
        pid = self._server.pid
        with suppress(psutil.Error):
            for child in psutil.Process(pid).children() if pid else ():
                if self._segment_of(child) is not None:
                    return child
        return None

    def _segment_of(self, process: psutil.Process) -> int | None:
        """Return the number of the segment in the title of a process, or None if it names none or has ended."""
        try:
            name = _SEGMENT.search(" ".join(process.cmdline()))
        except psutil.Error:
            return None
        return parse_segment_name(name[0], self._segment_size)[1] if name else None
