"""Runs the regular jobs of host/process_table.py for `threefold up`. The timers of systemd have the same times.

``schedule.json`` in the folder has the time at which each job is due, so a job that was missed runs after the next
start. Each job has its own task: a scrub of several days delays no snapshot.
"""

from __future__ import annotations

import asyncio
import json
from collections.abc import Awaitable, Callable
from contextlib import suppress
from datetime import datetime
from pathlib import Path
from typing import Final

from threefold.host.process_table import JOBS, RegularJob
from threefold.host.up.restarts import RestartCallbacks, report, with_hint
from threefold.kernel.clock import Clock
from threefold.kernel.disk.atomic_file import replace_file
from threefold.kernel.errors import Damaged, ThreefoldError
from threefold.kernel.output.notes import Detail

_MAX_SLEEP_S: Final = 30.0  # the wall clock may be set, or the machine suspended


class Schedule:
    """Runs the regular jobs of a system, and saves in ``file`` when each runs next (``due``)."""

    def __init__(
        self, file: Path, system: str, clock: Clock, reports: RestartCallbacks, due: dict[str, datetime] | None = None
    ) -> None:
        """Continue with the times in ``file``, or with ``due``: on a full disk, the file is outdated."""
        self._file = file
        self._system = system
        self._clock = clock
        self._reports = reports
        self.due = {name: job.next_after(clock.now(), system) for name, job in JOBS.items()}
        saved = due or _read(file)
        for name in JOBS.keys() & saved.keys():
            self.due[name] = min(saved[name], self.due[name])  # a later time comes from a clock that was wrong
        self._save()

    async def run(self, execute: Callable[[RegularJob], Awaitable[str]]) -> None:
        """Run the jobs until cancelled. ``execute`` returns what to report, and raises the job's error."""
        async with asyncio.TaskGroup() as tasks:
            for name in JOBS:
                tasks.create_task(self._repeat(name, execute))

    def done(self, name: str) -> None:
        """Record that the job has succeeded now."""
        self.due[name] = JOBS[name].next_after(self._clock.now(), self._system)
        self._save()

    async def _repeat(self, name: str, execute: Callable[[RegularJob], Awaitable[str]]) -> None:
        job = JOBS[name]
        while True:
            await self._until_due(name)
            try:
                outcome = await execute(job)
            except (ThreefoldError, OSError) as error:
                self.failed(name, error)
            except Exception as error:  # noqa: BLE001 - it would end the other jobs too
                self.failed(name, ThreefoldError(f"{name}: unexpected error: {type(error).__name__}: {error}"))
            else:
                self.done(name)
                report(self._reports.note, Detail(f"{name}: {outcome}; next run {shown(self.due[name])}"))

    async def _until_due(self, name: str) -> None:
        """Wait for the job's time. After the clock was set back, that is the next regular time by the new clock."""
        while (left_s := (self.due[name] - self._clock.now()).total_seconds()) > 0:
            regular = JOBS[name].next_after(self._clock.now(), self._system)
            if regular < self.due[name]:
                self.due[name] = regular
                self._save()
            await self._clock.sleep(min(left_s, _MAX_SLEEP_S))

    def failed(self, name: str, error: ThreefoldError | OSError) -> None:
        """Report the error, and set the time of the next attempt."""
        job, now = JOBS[name], self._clock.now()
        regular = job.next_after(now, self._system)
        # A scrub that has found lost objects would read everything again each day, until those have expired.
        retry = None if name == "scrub" and isinstance(error, Damaged) else job.retry
        self.due[name] = min(now + retry, regular) if retry else regular
        self._save()
        report(self._reports.warn, f"{with_hint(error)}; next attempt {shown(self.due[name])}")

    def _save(self) -> None:
        text = json.dumps({name: time.isoformat() for name, time in self.due.items()}, indent=2) + "\n"
        try:
            replace_file(self._file, text, mode=None, durable=False)
        except OSError as error:
            report(self._reports.warn, f"cannot write {self._file}: {error.strerror}")


def shown(time: datetime) -> str:
    return f"{time.astimezone():%Y-%m-%d %H:%M %Z}"


def _read(file: Path) -> dict[str, datetime]:
    """Read the saved time of each job's next run. The result is empty for a missing or damaged file."""
    with suppress(OSError, ValueError, TypeError, AttributeError):
        return {name: datetime.fromisoformat(text).astimezone() for name, text in json.loads(file.read_text()).items()}
    return {}
