"""Asks on a terminal which history `threefold recover` is to restore."""

from __future__ import annotations

import asyncio
import os
import sys
from textwrap import fill
from typing import Final

from threefold.kernel.errors import Refused
from threefold.kernel.output.words import sentence
from threefold.recover.plan.log_histories import HistoryChoice
from threefold.recover.point.history_question import UndecidedHistories

_MAX_LINE_BYTES: Final = 4096
_WIDTH: Final = 80


async def ask_for_history(question: UndecidedHistories) -> HistoryChoice:
    """List the histories, and ask until the answer is one of them. Raises Refused at the end of the input."""
    numbers = [str(each.number) for each in question.histories]
    sys.stderr.write("\n".join([fill(sentence(question.message), _WIDTH), *map(str, question.histories), ""]))
    while True:
        sys.stderr.write(f"Which history has the real work? Type {' or '.join(numbers)}: ")
        sys.stderr.flush()
        line = await _read_line()
        if not line:
            sys.stderr.write("\n")
            raise Refused("no history was chosen", hint="run the same command again, or add --history NUMBER")
        if line.strip() in numbers:
            return question.choice(int(line))


async def _read_line() -> str:
    """Read a line from the terminal. Unlike `input`, this lets Ctrl-C cancel the command."""
    loop = asyncio.get_running_loop()
    typed = asyncio.Event()
    loop.add_reader(0, typed.set)
    try:
        await typed.wait()
    finally:
        loop.remove_reader(0)
    return os.read(0, _MAX_LINE_BYTES).decode(errors="replace")
