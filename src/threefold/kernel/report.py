"""The log of a process: events in a few words, with their data as fields. process/log_format.py formats the lines.

All code logs with `log_event`. A component whose events a test or a command has to see takes a `Report` instead.
"""

from __future__ import annotations

import logging
from typing import Any, Literal, Protocol

Level = Literal["debug", "info", "warning", "error"]


class Report(Protocol):
    """A function that logs an event, as in ``report("segment written", number=7)``.

    The level ``error`` means that an administrator has to act.
    """

    def __call__(self, event: str, *, level: Level = "info", **facts: Any) -> None: ...


def log_event(event: str, *, level: Level = "info", **facts: Any) -> None:
    """Write an event with its facts to the log of this process. This is the usual `Report`.

    The fact ``exc_info``, an exception or True, adds a traceback.
    """
    exc_info = facts.pop("exc_info", None)
    number = logging.getLevelNamesMapping()[level.upper()]
    logging.getLogger("threefold").log(number, event, exc_info=exc_info, extra={"facts": facts})  # noqa: TID251


def discard_event(event: str, *, level: Level = "info", **facts: Any) -> None:
    """Ignore an event. This is the `Report` for a caller that wants no log."""
