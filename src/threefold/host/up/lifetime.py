"""Runs the work of `threefold up` until a signal or a failure ends it, and then stops its servers."""

from __future__ import annotations

import asyncio
import os
import signal
from collections.abc import Callable, Coroutine
from typing import Any, Final

from threefold.host.up import hand_over
from threefold.host.up.guard import GuardKeeper
from threefold.host.up.restarts import RestartCallbacks
from threefold.host.up.servers import Servers
from threefold.host.up.supervised_child import Child
from threefold.kernel.clock import SystemClock
from threefold.kernel.errors import Unavailable
from threefold.kernel.process.process_image import unblock_stop_signals
from threefold.kernel.process.tasks import cancel_and_wait
from threefold.settings.home_folder import HomeFolder

STOPPED_HINT: Final = "all other servers were stopped; start them again with `threefold up`"
_POLL_S: Final = 0.5


async def run_until_stopped(
    home: HomeFolder,
    stack: Servers,
    work: Callable[[], Coroutine[Any, Any, None]],
    reports: RestartCallbacks,
    guard: GuardKeeper | None,
) -> None:
    """Run ``work``, which starts the servers, until it fails or a signal arrives. Then stop them.

    Raises Unavailable if PostgreSQL had ended before the signal.
    """
    stop = asyncio.Event()
    _handle_signals(stop)
    unblock_stop_signals()
    beside = [asyncio.create_task(_give_up_servers(home, stack))]
    if guard:
        beside.append(asyncio.create_task(guard.keep_running()))
    stop_requested = asyncio.create_task(stop.wait())
    servers = asyncio.create_task(work())
    try:
        await asyncio.wait({stop_requested, servers}, return_when=asyncio.FIRST_COMPLETED)
        if servers.done():
            await servers
    finally:
        for task in (stop_requested, servers):
            task.cancel()
        await asyncio.gather(stop_requested, servers, return_exceptions=True)
        await cancel_and_wait(*beside)
        try:
            if stack.started:
                reports.note(f"stopping: {', '.join(stack.started)}")
        finally:  # the note raises an error if the terminal is closed
            await stack.stop()
    if stack.failure:
        raise Unavailable(stack.failure, hint=STOPPED_HINT)


async def _give_up_servers(home: HomeFolder, stack: Servers) -> None:
    """Stop each server that the installation asks for, and restart one that it gives back, until cancelled."""
    clock = SystemClock()
    given_up: dict[str, Child] = {}
    while True:
        requested = hand_over.requested(home.folder)
        leaving = {name: child for name, child in stack.children.items() if name in requested}
        await asyncio.gather(*map(stack.stop_process, leaving))
        for name in leaving:
            given_up[name] = stack.children.pop(name)
        for name in given_up.keys() - set(requested):
            stack.resume(given_up.pop(name))
        await clock.sleep(_POLL_S)


def _handle_signals(stop: asyncio.Event) -> None:
    loop = asyncio.get_running_loop()
    for number in (signal.SIGTERM, signal.SIGINT):
        loop.add_signal_handler(number, stop.set)
    terminals = [file for file in (1, 2) if os.isatty(file)]

    def stop_without_terminal() -> None:
        """Send the output to /dev/null, because writing to a closed terminal fails, and would disturb the shutdown."""
        devnull = os.open(os.devnull, os.O_WRONLY)
        for file in terminals:
            os.dup2(devnull, file)
        stop.set()

    if signal.getsignal(signal.SIGHUP) is not signal.SIG_IGN:  # nohup sets this, to run without a terminal
        loop.add_signal_handler(signal.SIGHUP, stop_without_terminal)
