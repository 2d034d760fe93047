"""Keeps the guard running for `threefold up`. The guard is detached, because it has to act when `up` has ended."""

from __future__ import annotations

import os
from contextlib import suppress
from typing import Final

import psutil

from threefold.assembly.bootstrap.guard import guard_files, guard_is_frozen, guard_pid, start_guard
from threefold.assembly.local.from_stores.successor import is_new
from threefold.assembly.local.home import Home
from threefold.assembly.local.restarts import RestartCallbacks, report, with_hint
from threefold.assembly.local.up_lock import OWN_GUARD
from threefold.kernel.clock import Clock
from threefold.kernel.errors import ThreefoldError
from threefold.service.folder_services import has_guard_service

_POLL_S: Final = 1.0
_FROZEN_S: Final = 3.0
_MIN_START_S: Final = 10.0
_MAX_START_S: Final = 60.0  # the pause between the starts of a guard that keeps failing


def runs_guard(home: Home) -> bool:
    """Whether `up` is responsible for the guard: the settings limit the wait, and no service runs it.

    A folder of `init --from-stores` has none until `up` has accepted its primary, which may belong to a living site.
    """
    is_wanted = home.settings.system.max_wait is not None and os.environ.get(OWN_GUARD) != "0"
    return is_wanted and not is_new(home.settings) and not has_guard_service(home.folder)


def ensure_guard(home: Home, reports: RestartCallbacks) -> None:
    """Start the guard unless one runs. A failure is only reported: the protection does not need the guard."""
    try:
        if runs_guard(home) and guard_pid(home.settings) is None:
            report(reports.note, f"starting the guard, as process {start_guard(home.settings, home.config)}")
    except (ThreefoldError, OSError) as error:
        report(reports.warn, f"the guard did not start, so commits can wait without a limit: {with_hint(error)}")


async def keep_guard(home: Home, reports: RestartCallbacks, clock: Clock) -> None:
    """Start the guard again when it has ended or is frozen. Ends when a service has become responsible for it."""
    start_s = _MIN_START_S
    if is_new(home.settings):
        while is_new(home.settings):
            await clock.sleep(_POLL_S)
        ensure_guard(home, reports)
    while runs_guard(home):
        has_run = await _until_started(home, start_s, clock)
        start_s = _MIN_START_S if has_run else min(2 * start_s, _MAX_START_S)
        await _until_ended(home, reports, clock)
        if runs_guard(home):
            report(reports.warn, f"the guard does not run; its log is {guard_files(home.settings).log}")
            ensure_guard(home, reports)


async def _until_started(home: Home, within_s: float, clock: Clock) -> bool:
    """Wait for a new guard, which has no process id until it holds its lock. Returns whether it has come so far."""
    deadline = clock.monotonic() + within_s
    while clock.monotonic() < deadline:
        await clock.sleep(_POLL_S)
        if guard_pid(home.settings) is not None:
            return True
    return False


async def _until_ended(home: Home, reports: RestartCallbacks, clock: Clock) -> None:
    """Wait until no guard runs, and kill a frozen one."""
    seen_alive = clock.monotonic()
    while (pid := guard_pid(home.settings)) is not None:
        if not (_is_suspended(pid) or guard_is_frozen(home.settings)):
            seen_alive = clock.monotonic()
        elif clock.monotonic() - seen_alive >= _FROZEN_S:
            report(reports.warn, f"the guard (process {pid}) is frozen: killing it")
            seen_alive = clock.monotonic()
            with suppress(psutil.Error):
                psutil.Process(pid).kill()
        await clock.sleep(_POLL_S)


def _is_suspended(pid: int) -> bool:
    with suppress(psutil.Error):
        return psutil.Process(pid).status() in {psutil.STATUS_STOPPED, psutil.STATUS_TRACING_STOP}
    return False
