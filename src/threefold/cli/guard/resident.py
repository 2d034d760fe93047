"""The process that `threefold guard` becomes. It imports only PostgreSQL's driver, so that it stays below 40 MB.

Children do what needs more (children.py): one reads changed settings, and the recorder works with the stores. The
recorder runs while it has an order. Both sides write lines of JSON.
"""

from __future__ import annotations

import asyncio
import json
import logging
import os
import signal
import sys
from contextlib import suppress
from dataclasses import asdict
from math import inf
from pathlib import Path
from typing import Final

from threefold.host.systemd.notify import notify_ready
from threefold.kernel.clock import Clock, SystemClock
from threefold.kernel.output.words import exact_duration
from threefold.kernel.process import log_format
from threefold.kernel.process.child_process import python_command, start_child_async
from threefold.kernel.process.tasks import cancel_and_wait, first_to_end
from threefold.kernel.report import log_event
from threefold.protect.guard.folder import DETACHED, GuardFolder, knowledge_from
from threefold.protect.guard.guard_session import GuardSession
from threefold.protect.guard.knowledge import Knowledge
from threefold.protect.guard.plan import GuardPlan
from threefold.protect.guard.slot_relief import relieve_disk
from threefold.protect.guard.watch import Guard, Order
from threefold.protect.primary.active_site import HELD_GUARD_SESSION

_SETTINGS_POLL_S: Final = 1.0
_MAX_START_S: Final = 30.0
_MAX_ABSENT_POLLS: Final = 5  # an editor may remove the file for a moment
CHILD: Final = python_command("threefold.cli.guard.children")
_SILENT_S: Final = 60.0  # a recorder that works writes a line after each attempt
_END_S: Final = 10.0
_RESTART_PAUSE_S: Final = 2.0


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
        self._session: GuardSession | None = None
        self._stop = asyncio.Event()

    async def run(self) -> None:
        hangs_up = signal.getsignal(signal.SIGHUP) is not signal.SIG_IGN
        for number in (signal.SIGTERM, signal.SIGINT, *[signal.SIGHUP] * hangs_up):
            asyncio.get_running_loop().add_signal_handler(number, self._stop.set)
        notify_ready()
        self._apply(self._plan)
        relief = relieve_disk(lambda: self._session, self._plan.slot, self._clock, log_event)
        works = (self._stop.wait(), self._steps(), self._follow_settings(), relief)
        tasks = [asyncio.create_task(work) for work in works]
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

    async def _connect(self, dsn: str) -> GuardSession:
        self._session = await GuardSession.open(self._plan.conninfo(dsn), self._plan.slot, HELD_GUARD_SESSION)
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


class RecorderProcess:
    """A `Recorder` (protect/guard/watch.py). A changed ``plan`` starts a new child."""

    def __init__(self, plan: GuardPlan, clock: Clock) -> None:
        self.plan = plan
        self.news: Knowledge | None = None
        self.has_tried = False
        self.ended: frozenset[str] = frozenset()
        self._clock = clock
        self._order: Order | None = None
        self._ordered = asyncio.Event()
        self._pipe: asyncio.StreamWriter | None = None  # of the child that takes orders
        self._sent: Order | None = None

    def set_order(self, order: Order | None) -> None:
        """Pass the order to a running child before returning: the guard may confirm commits next, and then die.

        Commits never wait for a child that is not running. The next one gets the order, also from the next guard.
        """
        self._order = order
        self.has_tried = self.has_tried and order is not None
        self._write(order or Order())
        self._ordered.set()

    async def run(self) -> None:
        while True:
            await self._ordered.wait()
            self._ordered.clear()
            if self._order is not None:
                try:
                    await self._run_child(self.plan)
                except (OSError, ValueError) as error:
                    log_event("the guard's recorder has failed", level="error", reason=str(error) or "it is silent")
                    await self._clock.sleep(_RESTART_PAUSE_S)

    async def _run_child(self, plan: GuardPlan) -> None:
        """Start the guard's recorder as a child process, and exchange orders and news with it.

        Raises OSError if it ends or hangs before its order is withdrawn.
        """
        pipe = asyncio.subprocess.PIPE
        child = await start_child_async([*CHILD, "record"], stdin=pipe, stdout=pipe, start_new_session=True)
        if child.stdin is None or child.stdout is None:
            raise OSError("it has no pipes")
        try:
            await first_to_end(self._send(child.stdin, plan), self._receive(child.stdout))
        finally:
            # Commits wait beyond the limit for the first attempt. Changed settings must not cause that wait again.
            continues = self._order is not None and self.plan is not plan and self.plan.dsn == plan.dsn
            self.news, self.has_tried = None, self.has_tried and continues
            child.stdin.close()
            with suppress(TimeoutError):
                async with asyncio.timeout(_END_S):
                    await child.wait()
            with suppress(ProcessLookupError):
                child.kill()

    async def _send(self, pipe: asyncio.StreamWriter, plan: GuardPlan) -> None:
        pipe.write(plan.encode())
        self._pipe, self._sent = pipe, None
        try:
            self._write(self._order or Order())
            while self.plan is plan and self._order is not None:
                await self._ordered.wait()
                self._ordered.clear()
            self._write(Order())  # after a changed plan, the next child continues
        finally:
            self._pipe = None

    def _write(self, order: Order) -> None:
        if self._pipe is not None and order != self._sent:
            self._sent = order
            self._pipe.write(json.dumps(asdict(order), default=sorted).encode() + b"\n")

    async def _receive(self, pipe: asyncio.StreamReader) -> None:
        while line := await asyncio.wait_for(pipe.readline(), _SILENT_S):
            told = json.loads(line)
            self.news = knowledge_from(told["standing"]) if told["standing"] else None
            self.has_tried, self.ended = True, frozenset(told["ended"])
        raise OSError("it has ended")
