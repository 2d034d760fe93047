"""Frees the memory of a console that runs under systemd or `threefold up` while it is not used.

The process becomes the program of asleep.py, and at the next connection the console again. It keeps its id, its port
and its lock. So its supervisor sees no change, and a browser only waits for the start.
"""

from __future__ import annotations

import json
import os
import sys
from contextlib import suppress
from dataclasses import asdict, dataclass
from typing import Final

from threefold.features.console.state import Console
from threefold.host.systemd.notify_socket import NotifySocket
from threefold.kernel.process.child_process import python_command
from threefold.kernel.process.process_image import become, let_loop_act, stop_signals_held

UNVISITED_S: Final = 5.0  # after a start without a request
IDLE_S: Final = 120.0  # after the last request
_POLL_S: Final = 1.0
_ASLEEP: Final = "THREEFOLD_CONSOLE_ASLEEP"  # __main__.py reads it
_KEPT: Final = "THREEFOLD_CONSOLE_KEPT"


@dataclass(frozen=True, slots=True)
class KeptConsole:
    """What a console keeps while it sleeps. With this it wakes also if the settings have become invalid.

    ``listener`` and ``lock`` are descriptors, and ``system`` is None for all systems. After an upgrade, a newer release
    reads these fields.
    """

    listener: int
    lock: int
    folder: str
    system: str | None
    public_url: str | None
    certificate: list[str]  # with its key, or empty


def woken_console() -> KeptConsole | None:
    """Return what this process has kept if it has slept, or None at its first start."""
    if not (text := os.environ.pop(_KEPT, "")):
        return None
    kept = KeptConsole(**json.loads(text))
    for descriptor in (kept.listener, kept.lock):
        os.set_inheritable(descriptor, False)
    return kept


async def sleep_when_idle(console: Console, kept: KeptConsole, supervisor: NotifySocket) -> None:
    """Become the sleeping program when the console has no visitor and no work. Returns if that cannot start."""
    command = python_command("threefold", *sys.argv[1:], flags=["-P"])
    variables = {**supervisor.variables, _ASLEEP: str(kept.listener), _KEPT: json.dumps(asdict(kept))}
    with suppress(OSError):
        while True:
            await until_idle(console)
            requests = console.traffic.total_requests
            with stop_signals_held():
                await let_loop_act(console.clock.sleep)
                if requests == console.traffic.total_requests and not console.is_in_use():
                    os.dup2(sys.stderr.fileno(), 2)  # in log mode, descriptor 2 is a pipe to a thread of this program
                    become(command, variables, (kept.listener, kept.lock))


async def until_idle(console: Console) -> None:
    """Wait until the last request is long ago, and the console's work has ended."""
    clock = console.clock
    requests = 0
    idle_at = clock.monotonic() + UNVISITED_S
    while clock.monotonic() < idle_at or console.is_in_use():
        await clock.sleep(_POLL_S)
        if requests != console.traffic.total_requests:
            requests = console.traffic.total_requests
            idle_at = clock.monotonic() + IDLE_S
