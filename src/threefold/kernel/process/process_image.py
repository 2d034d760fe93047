"""Lets a running server continue as a smaller program, with execve(2). Python cannot unload a module.

The process keeps its id, its children and the chosen descriptors, so its supervisor sees no change. The new program
begins with `STOP_SIGNALS` blocked, and unblocks them when it has its handlers.
"""

from __future__ import annotations

import os
import signal
import sys
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from typing import Final

STOP_SIGNALS: Final = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP)
_LOOP_TURNS: Final = 12  # more than lie between a signal and the cancellation of the tasks
_TURN_S: Final = 0.002


def handle_stop_signals(handler: Callable[[int, object], object] | signal.Handlers) -> None:
    """Set the handler of the signals that stop a server. A SIGHUP that is ignored, as under nohup, stays ignored."""
    for number in STOP_SIGNALS:
        if number != signal.SIGHUP or signal.getsignal(number) is not signal.SIG_IGN:
            signal.signal(number, handler)


def unblock_stop_signals() -> None:
    """Receive the signals that have arrived while the program was replaced, and all later ones."""
    signal.pthread_sigmask(signal.SIG_UNBLOCK, STOP_SIGNALS)


@contextmanager
def stop_signals_held() -> Iterator[None]:
    """Keep each stop signal pending until the end of the block, or for the program that replaces this one.

    An event loop may have received one just before. So call `let_loop_act` in the block before `become`.
    """
    handlers = {number: signal.getsignal(number) for number in STOP_SIGNALS}
    signal.pthread_sigmask(signal.SIG_BLOCK, STOP_SIGNALS)
    handle_stop_signals(lambda number, _: signal.raise_signal(number))  # another thread has received it
    try:
        yield
    finally:
        for number, handler in handlers.items():
            signal.signal(number, handler)
        unblock_stop_signals()


async def let_loop_act(sleep: Callable[[float], Awaitable[None]]) -> None:
    """Give the event loop enough turns to act on a signal that it has received, however busy the machine is."""
    for _ in range(_LOOP_TURNS):
        await sleep(_TURN_S)


def become(command: Sequence[str], variables: Mapping[str, str], descriptors: Iterable[int]) -> None:
    """Replace this program by ``command``. A program with an event loop calls this inside `stop_signals_held`.

    Raises OSError if the command cannot start.
    """
    with ExitStack() as undo:
        for descriptor in descriptors:
            os.set_inheritable(descriptor, True)
            undo.callback(os.set_inheritable, descriptor, False)
        for stream in filter(None, (sys.stdout, sys.stderr)):
            with suppress(OSError):
                stream.flush()
        # From here on no handler could run, so a signal to another thread has to end the process.
        handle_stop_signals(signal.SIG_DFL)
        os.execve(command[0], list(command), {**os.environ, **variables})  # noqa: S606 - our own command
