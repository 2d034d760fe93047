"""Configures logging: readable lines on a terminal, JSON otherwise, always on stderr.

stdout is for the output of the command. A log line names an event in the past tense (``segment written``) and has its
facts as fields. Secrets are never logged: the settings hold only references to them (settings/sections/sections.py).
Messages that libraries write through `logging` have the same format; shared/log_mode.py adds all other output of a
server.
"""

from __future__ import annotations

import ast
import json
import logging
import os
import re
import sys
from collections.abc import Mapping
from contextlib import suppress
from typing import Any, Final, TextIO

from threefold.kernel.process.lean_import import import_lean

FORMATS: Final = ("json", "text", "pretty")

_SYSLOG_PRIORITY: Final = {logging.DEBUG: 7, logging.INFO: 6, logging.WARNING: 4, logging.ERROR: 3, logging.CRITICAL: 2}
_CONTROL_CHARACTER: Final = re.compile(r"[\x00-\x1f\x7f-\x9f\u2028\u2029]")
_READABLE_ERROR: Final = re.compile(r"\S+ \[error\] (.*) hint=(.*) kind=\S+ exit_code=\d+")


def configure(*, quiet: bool = False, lazy: bool = False, formatter: logging.Formatter | None = None) -> None:
    """Send the log to stderr, in the format that THREEFOLD_LOG names. ``quiet``: only warnings and errors.

    ``lazy``: import the formatter for the first line. Not for a server, which by then may be unable to open a file.
    ``formatter``: for a process that must not import structlog.
    """
    root = logging.getLogger()  # noqa: TID251
    handler = LineHandler(sys.stderr, lazy=lazy or formatter is not None)
    handler.formatter = formatter or handler.formatter
    root.handlers = [handler]
    root.setLevel(logging.WARNING if quiet else logging.INFO)


def is_journal(stream: TextIO) -> bool:
    """Whether systemd has connected the stream to the journal (JOURNAL_STREAM in systemd.exec(5))."""
    try:
        status = os.fstat(stream.fileno())
    except (OSError, ValueError):
        return False
    return os.environ.get("JOURNAL_STREAM") == f"{status.st_dev}:{status.st_ino}"


def read_error(line: str) -> tuple[str, str] | None:
    """The message and the hint, if this log line is the error that ended a process."""
    with suppress(ValueError, SyntaxError, KeyError, TypeError):
        if match := _READABLE_ERROR.fullmatch(line):
            return match[1], ast.literal_eval(match[2]) if match[2].startswith(("'", '"')) else match[2]
        record = json.loads(line)
        if "exit_code" in record:
            return record["event"], record["hint"]
    return None


class LineHandler(logging.Handler):
    """Writes a record as one line. A line that cannot be written, as on a full disk, is dropped."""

    def __init__(self, stream: TextIO, *, lazy: bool = False) -> None:
        super().__init__()
        self._stream = stream
        self._terminal = stream.isatty()
        self._journal = is_journal(stream)
        self.formatter = None if lazy else _formatter(terminal=self._terminal)

    def format(self, record: logging.LogRecord) -> str:
        with suppress(ImportError, OSError):  # the line then has only the message
            self.formatter = self.formatter or _formatter(terminal=self._terminal)
        return super().format(record)

    def emit(self, record: logging.LogRecord) -> None:
        try:
            line = self.format(record)
        except Exception:  # noqa: BLE001 - a wrong log call must not end its caller
            line = self.format(logging.makeLogRecord({"msg": "invalid log record", "levelname": record.levelname}))
        if not self._terminal:
            line = _CONTROL_CHARACTER.sub(lambda match: json.dumps(match[0])[1:-1], line)
        if self._journal:  # the journal removes the prefix, and keeps it for `journalctl --priority`
            line = f"<{_SYSLOG_PRIORITY.get(record.levelno, 6)}>{line}"
        with suppress(OSError, ValueError):
            self._stream.write(f"{line}\n")
            self._stream.flush()


def _formatter(*, terminal: bool) -> logging.Formatter:
    import_lean("structlog")
    import structlog  # noqa: PLC0415 - a sixth of the start of a command, and most commands log nothing

    name = os.environ.get("THREEFOLD_LOG", "")
    if name not in FORMATS:
        name = "pretty" if terminal else "json"
    stamp = structlog.processors.TimeStamper(fmt="%H:%M:%S" if name == "pretty" else "iso", utc=name != "pretty")
    renderer: structlog.typing.Processor = (
        structlog.processors.JSONRenderer()
        if name == "json"
        else structlog.dev.ConsoleRenderer(
            colors=terminal,
            pad_event_to=0,
            pad_level=False,
            sort_keys=False,
            exception_formatter=structlog.dev.plain_traceback,  # the default prints local variables, such as keys
        )
    )
    return structlog.stdlib.ProcessorFormatter(
        foreign_pre_chain=[
            structlog.contextvars.merge_contextvars,
            _add_facts,
            structlog.stdlib.add_log_level,
            structlog.processors.StackInfoRenderer(),
            structlog.processors.format_exc_info,
        ],
        processors=[structlog.stdlib.ProcessorFormatter.remove_processors_meta, stamp, renderer],
    )


def _add_facts(_logger: object, _level: str, line: Mapping[str, Any]) -> dict[str, Any]:
    """The facts of `log_event` (kernel/report.py). A record of a library has none."""
    return {**line, **getattr(line["_record"], "facts", {})}
