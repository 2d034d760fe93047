"""Keeps the guard running for `threefold up`. The guard is detached, because it has to act when `up` has ended."""

from __future__ import annotations

import os
from collections.abc import Callable
from contextlib import suppress
from typing import Final

import psutil

from threefold.assembly.bootstrap.guard import guard_files
from threefold.kernel.clock import Clock
from threefold.kernel.errors import ThreefoldError
from threefold.kernel.restart_policy import restart_delay_s
from threefold.setup.from_stores.successor import is_new
from threefold.setup.home import Home
from threefold.supervisor.restarts import RestartCallbacks, report, with_hint
from threefold.supervisor.up_lock import OWN_GUARD
from threefold.workflows.guard_process import guard_is_current, guard_is_frozen, guard_pid, start_guard, stop_guard

_POLL_S: Final = 1.0
_FROZEN_S: Final = 3.0
_START_TIMEOUT_S: Final = 10.0


class GuardKeeper:
    """Runs the guard of one folder, unless ``has_service`` says that systemd does."""

    def __init__(self, home: Home, reports: RestartCallbacks, clock: Clock, has_service: Callable[[], bool]) -> None:
        self._home = home
        self._reports = reports
        self._clock = clock
        self._has_service = has_service
        self._replaced: int | None = None  # the guard that the last start replaces

    def is_responsible(self) -> bool:
        """Return whether `up` has to run the guard: the settings limit the wait, and no service runs it.

        A folder of `init --from-stores` has none until `up` has accepted its primary, which may belong to a living
        site.
        """
        is_wanted = self._home.settings.system.max_wait is not None and os.environ.get(OWN_GUARD) != "0"
        return is_wanted and not is_new(self._home.settings) and not self._has_service()

    def start(self) -> None:
        """Start the guard unless one of this version runs. It replaces one of another version.

        A failure is only reported: the protection does not need the guard.
        """
        home, reports = self._home, self._reports
        try:
            if self.is_responsible() and not guard_is_current(home.settings):
                self._replaced = guard_pid(home.settings)
                report(reports.note, f"starting the guard, as process {start_guard(home.settings, home.config)}")
        except (ThreefoldError, OSError) as error:
            report(reports.warn, f"the guard did not start, so commits can wait without a limit: {with_hint(error)}")

    def stop(self) -> None:
        if self.is_responsible():
            stop_guard(self._home.settings)

    async def keep_running(self) -> None:
        """Start the guard again when it has ended or is frozen. Returns when a service has become responsible."""
        settings, attempt = self._home.settings, 1
        if is_new(settings):
            while is_new(settings):
                await self._clock.sleep(_POLL_S)
            self.start()
        while self.is_responsible():
            has_run = await self._until_started(_START_TIMEOUT_S + restart_delay_s(attempt))
            attempt = 1 if has_run else attempt + 1
            await self._until_ended()
            if self.is_responsible():
                report(self._reports.warn, f"the guard does not run; its log is {guard_files(settings).log}")
                self.start()

    async def _until_started(self, within_s: float) -> bool:
        """Wait for a new guard, which has no process id until it holds its lock. Returns whether it has got so far."""
        deadline = self._clock.monotonic() + within_s
        while self._clock.monotonic() < deadline:
            await self._clock.sleep(_POLL_S)
            if guard_pid(self._home.settings) not in {None, self._replaced}:
                return True
        return False

    async def _until_ended(self) -> None:
        """Wait until no guard runs, and kill a frozen one."""
        settings, clock = self._home.settings, self._clock
        seen_alive = clock.monotonic()
        while (pid := guard_pid(settings)) is not None:
            if not (_is_suspended(pid) or guard_is_frozen(settings)):
                seen_alive = clock.monotonic()
            elif clock.monotonic() - seen_alive >= _FROZEN_S:
                report(self._reports.warn, f"the guard (process {pid}) is frozen: killing it")
                seen_alive = clock.monotonic()
                with suppress(psutil.Error):
                    psutil.Process(pid).kill()
            await clock.sleep(_POLL_S)


def _is_suspended(pid: int) -> bool:
    with suppress(psutil.Error):
        return psutil.Process(pid).status() in {psutil.STATUS_STOPPED, psutil.STATUS_TRACING_STOP}
    return False
