"""Keeps the guard running for `threefold up`. The guard is detached, because it has to act when `up` has ended."""

from __future__ import annotations

import os
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import psutil

from threefold.host.up.restarts import RestartCallbacks, report, with_hint
from threefold.host.up.up_lock import OWN_GUARD
from threefold.kernel.clock import Clock
from threefold.kernel.errors import ThreefoldError
from threefold.kernel.output.notes import Detail
from threefold.kernel.process.restart_policy import restart_delay_s
from threefold.protect.guard.folder import GuardFolder
from threefold.protect.guard.process_lock import (
    guard_is_frozen,
    running_pid,
    runs_this_version,
    start_guard,
    stop_running,
)

_POLL_S: Final = 1.0
_FROZEN_S: Final = 3.0
_START_TIMEOUT_S: Final = 10.0
_SLOW_START_S: Final = 60.0  # for a new guard whose process exists, as on a busy machine


@dataclass(frozen=True, slots=True)
class GuardDuty:
    """What `up` has to know to run the guard of a folder whose settings limit the wait.

    A folder of `init --from-stores` has the file ``new_mark``, and no guard, until `up` has accepted its primary. That
    may belong to a living site.
    """

    files: GuardFolder
    config: Path
    new_mark: Path
    has_service: Callable[[], bool]


class GuardKeeper:
    """Runs the guard of one folder, unless systemd does."""

    def __init__(self, duty: GuardDuty, reports: RestartCallbacks, clock: Clock) -> None:
        self._duty = duty
        self._files = duty.files
        self._reports = reports
        self._clock = clock
        self._replaced: int | None = None  # the guard that the last start replaces
        self._started: int | None = None  # the process of the last start

    def is_responsible(self) -> bool:
        """Return whether `up` has to run the guard, because no service or container does."""
        is_wanted = os.environ.get(OWN_GUARD) != "0" and not self._duty.new_mark.exists()
        return is_wanted and not self._duty.has_service()

    def start(self) -> None:
        """Start the guard unless one of this version runs. It replaces one of another version.

        A failure is only reported: the protection does not need the guard.
        """
        reports = self._reports
        try:
            if self.is_responsible() and not runs_this_version(self._files):
                self._replaced = running_pid(self._files)
                self._started = start_guard(self._files, self._duty.config)
                report(reports.note, Detail(f"starting the guard, as process {self._started}"))
        except (ThreefoldError, OSError) as error:
            report(reports.warn, f"the guard did not start, so saves can wait without a limit: {with_hint(error)}")

    async def stop(self) -> None:
        if self.is_responsible():
            await stop_running(self._files, self._clock)

    async def keep_running(self) -> None:
        """Start the guard again when it has ended or is frozen. Returns when a service has become responsible."""
        attempt = 1
        if self._duty.new_mark.exists():
            while self._duty.new_mark.exists():
                await self._clock.sleep(_POLL_S)
            self.start()
        while self.is_responsible():
            has_run = await self._until_started(_START_TIMEOUT_S + restart_delay_s(attempt))
            attempt = 1 if has_run else attempt + 1
            await self._until_ended()
            if self.is_responsible():
                report(self._reports.warn, f"the guard does not run; its log is {self._files.log}")
                self.start()

    async def _until_started(self, within_s: float) -> bool:
        """Wait for a new guard, which has no process id until it holds its lock. Returns whether it has got so far."""
        began = self._clock.monotonic()
        while True:
            await self._clock.sleep(_POLL_S)
            if running_pid(self._files) not in {None, self._replaced}:
                return True
            is_starting = self._started is not None and psutil.pid_exists(self._started)
            if self._clock.monotonic() - began >= (_SLOW_START_S if is_starting else within_s):
                return False

    async def _until_ended(self) -> None:
        """Wait until no guard runs, and kill a frozen one."""
        clock = self._clock
        seen_alive = clock.monotonic()
        while (pid := running_pid(self._files)) is not None:
            if not (_is_suspended(pid) or guard_is_frozen(self._files)):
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
