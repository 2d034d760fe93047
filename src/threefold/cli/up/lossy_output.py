"""Keeps `threefold up` running when its output goes to a file on a full disk. Commits may be waiting for it."""

from __future__ import annotations

import io
import os
import stat
import sys
from typing import Any, TextIO

from threefold.kernel.disk.spare_files import NO_ROOM


def drop_output_without_room() -> None:
    """Let this process's stdout and stderr discard what their disk has no room for."""
    for name in ("stdout", "stderr"):
        stream = getattr(sys, name)
        if stream is not None and stream is getattr(sys, f"__{name}__"):
            setattr(sys, name, _lossy(stream))


def _lossy(stream: TextIO) -> TextIO:
    """Return a replacement for a stream into a file, and any other stream as it is."""
    if not stat.S_ISREG(os.fstat(stream.fileno()).st_mode):
        return stream
    file = io.BufferedWriter(_LossyFile(stream.fileno(), "w", closefd=False))
    return io.TextIOWrapper(file, stream.encoding, stream.errors, line_buffering=True)


class _LossyFile(io.FileIO):
    """A file that reports a write as done if the disk is full."""

    def write(self, data: Any, /) -> int:
        try:
            return super().write(data)
        except OSError as error:
            if error.errno not in NO_ROOM:
                raise
            return len(data)
