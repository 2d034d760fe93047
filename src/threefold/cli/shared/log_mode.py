"""Decides whether a command's output is a log. In log mode every line has the log's format (shared/log_capture.py)."""

from __future__ import annotations

import os
import sys
from collections.abc import Sequence
from contextlib import AbstractContextManager, nullcontext
from contextvars import ContextVar
from typing import Final

LOG_MODE: Final = ContextVar("log_mode", default=False)

SERVERS: Final = frozenset(
    {
        "protect",
        "guard",
        "files run",
        "standby",
        "sentinel",
        "storage serve",
        "crm serve",
        "records serve",
        "records watch",
        "source run",
        "plan serve",
        "console",
    }
)
JOBS: Final = frozenset({"snapshot", "prune", "store scrub", "drill run"})


def log_mode(arguments: Sequence[str]) -> AbstractContextManager[None]:
    """Return a context that turns the command's output into log records, if this command line calls for it.

    That applies to a server without a terminal or with THREEFOLD_LOG, and to a job that writes to the journal.
    """
    words = [each for each in arguments if not each.startswith("-")]
    names = {" ".join(words[:1]), " ".join(words[:2])}
    only_prints = {"-h", "--help", "--link", "--replace-link", "--now"} & {each.partition("=")[0] for each in arguments}
    if not names & (SERVERS | JOBS) or only_prints or not _has_own_streams():
        return nullcontext()

    from threefold.cli.shared.log_capture import capture_output  # noqa: PLC0415
    from threefold.kernel.process import log_format  # noqa: PLC0415 - slow to import, and help does not need it

    if names & JOBS:
        wanted = log_format.is_journal(sys.stderr) and log_format.is_journal(sys.stdout)
    else:
        wanted = not sys.stderr.isatty() or os.environ.get("THREEFOLD_LOG") in log_format.FORMATS
    if not wanted:
        return nullcontext()
    LOG_MODE.set(True)
    return capture_output()


def stdout_is_log() -> bool:
    """Whether a result is a log line too. A script that reads stdout separately gets the plain result."""
    return LOG_MODE.get() and (bool(os.environ.get("THREEFOLD_LOG")) or os.path.sameopenfile(1, sys.stderr.fileno()))


def _has_own_streams() -> bool:
    """Decide whether stdout and stderr are the process's own.

    Returns False if a stream is closed, or was replaced by a program that calls the command as a function.
    """
    return None not in (sys.stdout, sys.stderr) and sys.stderr is sys.__stderr__
