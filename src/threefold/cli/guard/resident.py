"""The process that `threefold guard` becomes. It imports only PostgreSQL's driver, so that it stays below 40 MB.

Children do what needs more (children.py): one reads changed settings, and the recorder works with the stores.
"""

from __future__ import annotations

import asyncio
import json
import logging
import os
import signal
import sys
from contextlib import suppress
from math import inf
from pathlib import Path
from typing import Final

from threefold.cli.guard.recorder_process import CHILD, RecorderProcess
from threefold.host.systemd.notify import notify_ready
from threefold.kernel.clock import Clock, SystemClock
from threefold.kernel.output.words import exact_duration
from threefold.kernel.process import log_format
from threefold.kernel.process.child_process import start_child_async
from threefold.kernel.process.tasks import cancel_and_wait
from threefold.kernel.report import log_event
from threefold.protect.guard.folder import DETACHED, GuardFolder
from threefold.protect.guard.guard_session import Session
from threefold.protect.guard.plan import GuardPlan
from threefold.protect.guard.watch import Guard
from threefold.protect.primary.active_site import HELD_GUARD_SESSION

_SETTINGS_POLL_S: Final = 1.0
_MAX_START_S: Final = 30.0
_MAX_ABSENT_POLLS: Final = 5  # an editor may remove the file for a moment


def stay(plan_file: int, lock: int, quiet: int, as_json: int) -> None:
    """Guard until a signal arrives. ``plan_file`` and ``lock`` are descriptors."""
    with os.fdopen(plan_file, "rb") as file:
        plan = GuardPlan.decode(file.read())
    os.set_inheritable(lock, False)
    log_format.configure(quiet=bool(quiet), formatter=_SmallFormatter())
    asyncio.run(_Resident(plan, SystemClock(), lock).run())
    if as_json:
        with suppress(OSError):
            os.write(1, b'{"type": "result", "stopped": true}\n')


class _Resident:
    def __init__(self, plan: GuardPlan, clock: Clock, lock: int) -> None:
        self._plan = plan
        self._clock = clock
        self._lock = lock
        self._detached = bool(os.environ.pop(DETACHED, ""))
        self._recorder = RecorderProcess(plan, clock)
        self._guard = Guard(
            self._connect, self._recorder, GuardFolder(Path(plan.folder), plan.system), clock, log_event
        )
        self._session: Session | None = None
        self._stop = asyncio.Event()

    async def run(self) -> None:
        hangs_up = signal.getsignal(signal.SIGHUP) is not signal.SIG_IGN
        for number in (signal.SIGTERM, signal.SIGINT, *[signal.SIGHUP] * hangs_up):
            asyncio.get_running_loop().add_signal_handler(number, self._stop.set)
        notify_ready()
        self._apply(self._plan)
        tasks = [asyncio.create_task(each) for each in (self._stop.wait(), self._steps(), self._follow_settings())]
        recording = asyncio.create_task(self._recorder.run())
        try:
            done, _ = await asyncio.wait([*tasks, recording], return_when=asyncio.FIRST_COMPLETED)
            for task in done:
                task.result()
        finally:
            await cancel_and_wait(*tasks)
            await self._guard.disconnect()
            os.close(self._lock)  # a successor starts while the recorder sends its last alert
            await cancel_and_wait(recording)
            log_event("the guard has stopped")

    async def _connect(self, dsn: str) -> Session:
        self._session = await Session.open(self._plan.conninfo(dsn), self._plan.slot, HELD_GUARD_SESSION)
        return self._session

    async def _steps(self) -> None:
        while True:
            pause_s = await self._guard.step()
            if self._detached and not self._guard.is_needed:
                return
            await self._clock.sleep(pause_s)

    def _apply(self, plan: GuardPlan) -> None:
        self._plan = self._recorder.plan = plan
        self._guard.limit_s = inf if plan.limit_s is None else plan.limit_s
        self._guard.address = plan.dsn
        if self._session is not None:
            self._session.use_password(plan.password)
        limit = "forever" if plan.limit_s is None else exact_duration(plan.limit_s)
        log_event("guarding", system=plan.system, max_wait=limit)

    async def _follow_settings(self) -> None:
        """Returns when the settings of a guard in the background are gone: no command could find it any more."""
        seen, absent = self._versions(), 0
        if any(each and self._clock.now().timestamp() - each[1] / 1e9 < _MAX_START_S for each in seen):
            seen = []  # the change may have come after the plan was read
        while not (self._detached and absent >= _MAX_ABSENT_POLLS):
            await self._clock.sleep(_SETTINGS_POLL_S)
            now = self._versions()
            absent = absent + 1 if now[0] is None else 0
            if now != seen and not absent:
                seen = now
                await self._read_settings()
        log_event("the settings are gone", level="warning", file=self._plan.config)

    def _versions(self) -> list[tuple[int, int, int] | None]:
        return [_version(path) for path in self._plan.files]

    async def _read_settings(self) -> None:
        """Keep the present plan if the child fails. It logs why."""
        with suppress(OSError, ValueError, KeyError):
            child = await start_child_async([*CHILD, "plan", self._plan.config], stdout=asyncio.subprocess.PIPE)
            plan = GuardPlan.decode((await child.communicate())[0])
            if (plan.system, plan.folder) != (self._plan.system, self._plan.folder):
                log_event("a running guard cannot change [system] name or guard_dir", level="error", hint="restart it")
            elif plan != self._plan:
                self._apply(plan)


def _version(path: str) -> tuple[int, int, int] | None:
    try:
        status = Path(path).stat()
    except OSError:
        return None
    return status.st_ino, status.st_mtime_ns, status.st_size


class _SmallFormatter(logging.Formatter):
    """Writes the lines of kernel/process/log_format.py without structlog."""

    def format(self, record: logging.LogRecord) -> str:
        facts = {name: value for name, value in getattr(record, "facts", {}).items() if value != ""}
        at = f"{SystemClock().now():%Y-%m-%dT%H:%M:%S.%fZ}"
        event, level = record.getMessage(), record.levelname.lower()
        if os.environ.get("THREEFOLD_LOG", "text" if sys.stderr.isatty() else "json") == "json":
            return json.dumps({"event": event, **facts, "level": level, "timestamp": at}, default=str)
        return " ".join([at, f"[{level}]", event, *(f"{name}={value!r}" for name, value in facts.items())])
