"""Lets a running server continue as a smaller program, with execve(2). Python cannot unload a module.

The process keeps its id, its children and the chosen descriptors, so its supervisor sees no change. A program with an
event loop blocks `STOP_SIGNALS` for the change, and the new one unblocks them when it has its handlers.

A block holds for one thread only, so a pipe passes on the signals that other threads receive in the last moment. If
execve(2) ends such a thread in the microseconds before it has written to the pipe, the signal has to be sent again.
"""

from __future__ import annotations

import os
import signal
import sys
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from typing import Final

STOP_SIGNALS: Final = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP)
_LATE_SIGNALS: Final = "THREEFOLD_LATE_SIGNALS"  # "PID DESCRIPTOR" of that pipe, which has a byte for each signal
_LOOP_TURNS: Final = 12  # more than lie between a signal and the cancellation of the tasks
_TURN_S: Final = 0.002


def handle_stop_signals(handler: Callable[[int, object], object]) -> None:
    """Set the handler of the signals that stop a server. A SIGHUP that is ignored, as under nohup, stays ignored."""
    for number in STOP_SIGNALS:
        if number != signal.SIGHUP or signal.getsignal(number) is not signal.SIG_IGN:
            signal.signal(number, handler)


def unblock_stop_signals() -> None:
    """Receive the signals that have arrived while the program was replaced, and all later ones."""
    for number in _late_signals():
        signal.raise_signal(number)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, STOP_SIGNALS)


def _late_signals() -> set[int]:
    """Return the stop signals that the previous program of this process could no longer handle."""
    pid, _, descriptor = os.environ.pop(_LATE_SIGNALS, "").partition(" ")
    if pid != str(os.getpid()):  # a child may have inherited the variable, but it has no such pipe
        return set()
    with os.fdopen(int(descriptor), "rb") as pipe:  # execve(2) has closed the other end, so the read does not wait
        return set(pipe.read()).intersection(STOP_SIGNALS)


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

    The new program has to call `unblock_stop_signals`. Raises OSError if the command cannot start.
    """
    with ExitStack() as undo:
        late_signals = undo.enter_context(_signals_in_pipe())
        for descriptor in (*descriptors, late_signals):
            os.set_inheritable(descriptor, True)
            undo.callback(os.set_inheritable, descriptor, False)
        for stream in filter(None, (sys.stdout, sys.stderr)):
            with suppress(OSError):
                stream.flush()
        environment = {**os.environ, **variables, _LATE_SIGNALS: f"{os.getpid()} {late_signals}"}
        os.execve(command[0], list(command), environment)  # noqa: S606 - our own command


@contextmanager
def _signals_in_pipe() -> Iterator[int]:
    """Yield a pipe that notes each signal. Python runs its handlers later, or never if execve(2) comes first."""
    reading, writing = os.pipe()
    os.set_blocking(writing, False)
    previous = signal.set_wakeup_fd(writing)
    try:
        yield reading
    finally:
        signal.set_wakeup_fd(previous)
        os.close(reading)
        os.close(writing)
