"""Prints the log lines of the servers of `threefold up`."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from rich.markup import escape

from threefold.cli.shared.output import Output, Terminal

_COLOURS: Final = {"S1": "cyan", "S2": "magenta", "S3": "yellow", "protect": "green", "crm": "blue"}


@dataclass(slots=True)
class LogPrinter:
    """Receives each line of each server. It is pickled for the resident process, so it holds only data."""

    output: Output

    def __call__(self, process: str, line: str) -> None:
        if self.output.as_json:
            self.output.line("log", {"process": process, "line": line})
        elif not self.output.quiet:
            text = f"[{_COLOURS.get(process, 'bold')}]{process:>8}[/] {escape(line)}"
            Terminal(stderr=True).print(text, soft_wrap=True)
