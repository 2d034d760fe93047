"""Asks the person at the terminal of `threefold up`, without blocking the event loop that keeps the servers running."""

from __future__ import annotations

import asyncio
import os
import sys
import termios
from contextlib import suppress

from threefold.cli.shared.output import Output
from threefold.host.systemd.sudo import is_in_foreground


def may_ask(output: Output) -> bool:
    """Decide whether a person can answer. A process in the background would be suspended when it reads the terminal."""
    is_for_people = not (output.as_json or output.quiet)
    return is_for_people and os.isatty(0) and os.isatty(2) and is_in_foreground()


async def answer_to(question: str) -> str | None:
    """Show a question, and return the typed line in lower case. Returns None if the terminal gives none."""
    loop, typed = asyncio.get_running_loop(), asyncio.Event()
    termios.tcflush(0, termios.TCIFLUSH)  # an Enter during the long start is no answer
    sys.stderr.write(question)
    sys.stderr.flush()
    loop.add_reader(0, typed.set)
    try:
        await typed.wait()
    finally:
        loop.remove_reader(0)
    with suppress(OSError):
        if is_in_foreground() and (line := os.read(0, 1024)).endswith(b"\n"):
            return line.decode(errors="replace").strip().lower()
    return None
