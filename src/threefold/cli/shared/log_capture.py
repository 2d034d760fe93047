"""Turns the output that does not come from a logger into log lines.

These are Python's warnings, uncaught exceptions, and what C libraries (libpq) and child processes write to descriptor
2. That descriptor becomes a pipe, which a thread reads; `sys.stderr` keeps the original destination. Only the stack
dump of a crashing interpreter bypasses the log, because no Python code can run then.
"""

from __future__ import annotations

import faulthandler
import io
import logging
import os
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Any, Final

from threefold.kernel.machine.malloc import share_one_heap
from threefold.kernel.process import log_format
from threefold.kernel.report import log_event

_DRAIN_TIMEOUT_S: Final = 0.5  # a child process that outlives this one keeps the pipe open
_MAX_LINE_BYTES: Final = 16384


@contextmanager
def capture_output() -> Iterator[None]:
    """Send all output to the log for the rest of the process. The end of the block logs what is still in the pipe."""
    original = os.dup(2)
    sys.stderr = _unbuffered(original)
    sys.stdout = _unbuffered(1)
    log_format.configure()
    logging.captureWarnings(True)
    sys.excepthook = lambda *error: log_event("uncaught exception", level="error", exc_info=error)
    threading.excepthook = sys.unraisablehook = _log_uncaught
    faulthandler.enable(original)  # shows where a process hung when the watchdog aborts it
    share_one_heap()  # the reader is the first thread
    reader = _redirect_descriptor()
    try:
        yield
    finally:
        os.dup2(original, 2)
        reader.join(_DRAIN_TIMEOUT_S)


class _LossyFile(io.FileIO):
    """Drops what a full disk or a closed pipe refuses: a server must not end because of its log."""

    def write(self, data: Any, /) -> int:
        rest = memoryview(data)
        with suppress(OSError):
            while rest:
                rest = rest[os.write(self.fileno(), rest) :]
        return len(data)


def _unbuffered(descriptor: int) -> io.TextIOWrapper:
    file = _LossyFile(descriptor, "w", closefd=False)
    return io.TextIOWrapper(file, encoding="utf-8", errors="backslashreplace", write_through=True)


def _log_uncaught(failure: Any) -> None:
    if failure.exc_type is not SystemExit:
        log_event(
            "uncaught exception", level="error", exc_info=(failure.exc_type, failure.exc_value, failure.exc_traceback)
        )


def _redirect_descriptor() -> threading.Thread:
    reading, writing = os.pipe()
    os.set_blocking(writing, False)  # a library that holds the interpreter's lock must not wait for the reader
    os.dup2(writing, 2)
    os.close(writing)
    reader = threading.Thread(target=_log_lines, args=(reading,), name="stderr", daemon=True)
    reader.start()
    return reader


def _log_lines(descriptor: int) -> None:
    with os.fdopen(descriptor, "rb") as pipe:
        while line := pipe.readline(_MAX_LINE_BYTES):
            if text := line.decode(errors="replace").strip():
                log_event(text, level="warning", source="stderr")
