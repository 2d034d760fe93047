"""Asks the questions of `threefold init` on a terminal, and wraps its text."""

from __future__ import annotations

import signal
import sys
import textwrap
import threading
from getpass import getpass
from typing import Final

from threefold.host.init.dialogue import Dialogue

_WIDTH: Final = 79
_LABEL: Final = 13


class TerminalDialogue(Dialogue):
    """Asks on stderr, so that stdout has only the result."""

    interactive = True

    def ask(self, question: str, *, secret: bool = False) -> str:
        # An event loop's handler only cancels its task at Ctrl-C, which a blocked read would not notice.
        is_main = threading.current_thread() is threading.main_thread()
        handler = signal.signal(signal.SIGINT, signal.default_int_handler) if is_main else None
        try:
            if secret:
                return getpass(f"{question}: ", sys.stderr)
            sys.stderr.write(f"{question}: ")
            sys.stderr.flush()
            return input().strip()
        except EOFError:
            raise KeyboardInterrupt from None
        finally:
            if handler is not None:
                signal.signal(signal.SIGINT, handler)

    def say(self, text: str) -> None:
        for line in text.split("\n"):  # an indented line is a command or a path, to be copied as it is
            sys.stderr.write(f"{line if line.startswith('  ') else wrapped(line)}\n")


def dialogue_of_process() -> Dialogue:
    return TerminalDialogue() if sys.stdin.isatty() and sys.stderr.isatty() else Dialogue()


def wrapped(text: str, label: str | None = None, indent: int = _LABEL) -> str:
    """A path or an address stays in one piece."""
    first = "" if label is None else label.ljust(indent)
    return textwrap.fill(
        text,
        _WIDTH,
        initial_indent=first,
        subsequent_indent=" " * len(first),
        break_long_words=False,
        break_on_hyphens=False,
    )
