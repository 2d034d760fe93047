"""Runs a console until a signal stops it."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Callable, Coroutine
from functools import partial
from pathlib import Path
from typing import Any, Final

from threefold.features.console.console_app import create_app
from threefold.features.console.console_state import RunningConsole
from threefold.features.console.records_site import remove_abandoned_copies
from threefold.features.console.restored_files import keep_removing_expired, restored_folders
from threefold.kernel.errors import ThreefoldError
from threefold.kernel.output.words import first_line
from threefold.kernel.report import log_event
from threefold.ui.web import server
from threefold.ui.web.access import Exposure

_MIN_PAUSE_S: Final = 1.0
_MAX_PAUSE_S: Final = 30.0


async def serve(
    console: RunningConsole,
    listener: socket.socket,
    public_url: str | None,
    certificate: tuple[Path, Path] | None,
    on_ready: Callable[[], None],
) -> None:
    console.jobs.settle_all()
    console.also["the removal of past copies"] = partial(remove_abandoned_copies, console)
    console.also["the removal of restored files"] = partial(keep_removing_expired, console)
    console.needs.append(lambda: bool(restored_folders(console.folder)))
    app = create_app(console, Exposure(public_url, only_public_host=True))
    async with console.resources:
        console.resources.push_async_callback(console.systems.close)
        await server.serve_http(
            app, listener, on_ready, partial(_run_further_work, console), certificate, console.traffic
        )


async def _run_further_work(console: RunningConsole) -> None:
    async with asyncio.TaskGroup() as tasks:
        for name, work in console.also.items():
            tasks.create_task(_keep_running(console, name, work))
        await asyncio.Event().wait()


async def _keep_running(console: RunningConsole, name: str, work: Callable[[], Coroutine[Any, Any, None]]) -> None:
    pause = _MIN_PAUSE_S
    while True:
        try:
            return await work()
        except ThreefoldError as error:
            log_event(f"{name} failed, and starts again", level="warning", reason=error.message, hint=error.hint)
        except Exception as error:  # noqa: BLE001 - the pages must stay
            log_event(f"{name} failed, and starts again", level="error", reason=first_line(error), exc_info=True)
        await console.clock.sleep(pause)
        pause = min(2 * pause, _MAX_PAUSE_S)
