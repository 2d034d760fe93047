"""Keeps the guard running for `threefold up`. The guard is detached, because it has to act when `up` has ended."""

from __future__ import annotations

import os
from contextlib import suppress
from typing import Final

import psutil

from threefold.assembly.bootstrap.guard import guard_is_frozen, guard_pid, start_guard
from threefold.assembly.local.home import Home
from threefold.assembly.local.restarts import RestartCallbacks, report, with_hint
from threefold.assembly.local.up_lock import OWN_GUARD
from threefold.kernel.clock import Clock
from threefold.kernel.errors import ThreefoldError
from threefold.service.folder_services import has_guard_service

_POLL_S: Final = 1.0
_FROZEN_S: Final = 3.0
_RETRY_S: Final = 5.0


def runs_guard(home: Home) -> bool:
    """Whether `up` is responsible for the guard: the settings limit the wait, and no service runs it."""
    is_wanted = home.settings.system.max_wait is not None and os.environ.get(OWN_GUARD) != "0"
    return is_wanted and not has_guard_service(home.folder)


def ensure_guard(home: Home, reports: RestartCallbacks) -> None:
    """Start the guard unless one runs. A failure is only reported: the protection does not need the guard."""
    try:
        if runs_guard(home) and guard_pid(home.settings) is None:
            report(reports.note, f"the guard runs, as process {start_guard(home.settings, home.config)}")
    except (ThreefoldError, OSError) as error:
        report(reports.warn, f"the guard did not start, so commits can wait without a limit: {with_hint(error)}")


async def keep_guard(home: Home, reports: RestartCallbacks, clock: Clock) -> None:
    """Start the guard again when it has ended or is frozen, until cancelled."""
    if not runs_guard(home):
        return
    await clock.sleep(_RETRY_S)  # a new guard has no process id until it has started
    seen_alive = clock.monotonic()
    while True:
        await clock.sleep(_POLL_S)
        pid = guard_pid(home.settings)
        if pid is None:
            ensure_guard(home, reports)
            await clock.sleep(_RETRY_S)
            seen_alive = clock.monotonic()
        elif not (_is_suspended(pid) or guard_is_frozen(home.settings)):
            seen_alive = clock.monotonic()
        elif clock.monotonic() - seen_alive >= _FROZEN_S:
            report(reports.warn, f"the guard (process {pid}) is frozen, and is started again")
            with suppress(psutil.Error):
                psutil.Process(pid).kill()


def _is_suspended(pid: int) -> bool:
    with suppress(psutil.Error):
        return psutil.Process(pid).status() in {psutil.STATUS_STOPPED, psutil.STATUS_TRACING_STOP}
    return False
