"""Asks on a terminal which history `threefold recover` is to restore."""

from __future__ import annotations

import asyncio
import os
import sys
from collections.abc import Awaitable, Callable
from dataclasses import replace
from textwrap import fill
from typing import Final

from threefold.cli.recover.options import RecoverOptions
from threefold.cli.shared.progress_bar import BarProgress
from threefold.kernel.errors import BadInput, Refused
from threefold.kernel.output.progress import Progress
from threefold.kernel.output.words import sentence
from threefold.recover.plan.log_histories import HistoryChoice, WantedHistory
from threefold.recover.point.history_question import UndecidedHistories
from threefold.recover.point.stored_histories import interrupted_choice
from threefold.recover.request import RecoveryRequest, RecoveryResult

_MAX_LINE_BYTES: Final = 4096
_WIDTH: Final = 80


def check_history(given: RecoverOptions) -> None:
    """Check that the other options allow --history. Raises BadInput."""
    if given.history and given.snapshot:
        raise BadInput("cannot use --history with --snapshot", hint="remove one: a snapshot is of one history")


async def recover_chosen(
    recover: Callable[[RecoveryRequest], Awaitable[RecoveryResult]],
    request: RecoveryRequest,
    given: RecoverOptions,
    progress: Progress,
) -> RecoveryResult:
    """Recover the history that the option, an interrupted recovery or the person at the terminal names.

    The recovery begins again after an answer, because the log may have gone on while the person thought.
    """
    answer = interrupted_choice(request.into)
    while True:
        try:
            return await recover(replace(request, history=WantedHistory(given.history, answer)))
        except UndecidedHistories as question:
            is_for_program = given.output.as_json or given.datadir is not None
            if is_for_program or not (os.isatty(0) and sys.stderr.isatty()):
                raise
            if isinstance(progress, BarProgress):
                progress.close()
            answer = await _ask(question)


async def _ask(question: UndecidedHistories) -> HistoryChoice:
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
