"""Keeps the log of the servers of `threefold up` in log/up.log, and prints what a person should read of it."""

from __future__ import annotations

import os
import sys
from contextlib import suppress
from dataclasses import dataclass
from typing import Final

from rich.markup import escape

from threefold.cli.shared.output import Output
from threefold.cli.shared.terminal import Terminal
from threefold.cli.up.news import News
from threefold.kernel.clock import SystemClock
from threefold.kernel.process.log_format import is_journal
from threefold.settings.home_folder import HomeFolder

_COLOURS: Final = {"S1": "cyan", "S2": "magenta", "S3": "yellow", "protect": "green", "crm": "blue"}


@dataclass(slots=True)
class LogPrinter:
    """Receives each line of each server. It is pickled for the resident process, so it holds only data."""

    output: Output
    home: HomeFolder
    news: News

    def __call__(self, process: str, line: str) -> None:
        if self.output.as_json:
            self.output.line("log", {"process": process, "line": line})
            return
        is_log = _is_read_as_log()
        if not is_log:
            append_to_log(self.home, process, line)
        if (is_log or self.output.verbose) and not self.output.quiet:
            text = f"[{_COLOURS.get(process, 'bold')}]{process:>8}[/] {escape(line)}"
            Terminal(stderr=True).print(text, soft_wrap=True)
        elif message := self.news.of(process, line, SystemClock().monotonic()):
            if message.is_fault:
                self.output.warn(escape(message.text))
            else:
                self.output.note(message.text)


def append_to_log(home: HomeFolder, process: str, line: str) -> None:
    """Add a line to log/up.log, which only its owner may read. A line that cannot be written is dropped."""
    flags = os.O_WRONLY | os.O_APPEND | os.O_CREAT | os.O_NOFOLLOW
    with suppress(OSError), os.fdopen(os.open(home.log_file("up"), flags, 0o600), "ab") as log:
        log.write(f"{SystemClock().now().astimezone():%Y-%m-%d} {process:>8} {line}\n".encode(errors="replace"))


def _is_read_as_log() -> bool:
    """Decide whether the output is itself the log: in the journal, or with THREEFOLD_LOG, which the image sets."""
    return is_journal(sys.stderr) or (bool(os.environ.get("THREEFOLD_LOG")) and not sys.stderr.isatty())
