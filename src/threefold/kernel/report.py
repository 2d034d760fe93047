"""The log of a process: events in a few words, with their data as fields. assembly/telemetry.py formats the lines.

All code logs with `log_event`. A component whose events a test or a command has to see takes a `Report` instead.
"""

from __future__ import annotations

import logging
from typing import Any, Literal, Protocol

Level = Literal["debug", "info", "warning", "error"]


class Report(Protocol):
    """Log an event: ``report("segment written", number=7)``. Level ``error``: an administrator has to act."""

    def __call__(self, event: str, *, level: Level = "info", **facts: Any) -> None: ...


def log_event(event: str, *, level: Level = "info", **facts: Any) -> None:
    """The `Report` that writes to the log. The fact ``exc_info``, an exception or True, adds a traceback."""
    exc_info = facts.pop("exc_info", None)
    number = logging.getLevelNamesMapping()[level.upper()]
    logging.getLogger("threefold").log(number, event, exc_info=exc_info, extra={"facts": facts})  # noqa: TID251


def discard_event(event: str, *, level: Level = "info", **facts: Any) -> None:
    """A `Report` that discards all events."""
