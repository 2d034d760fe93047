"""Runs the guard's recorder as a child process while it has an order. Both sides write lines of JSON."""

from __future__ import annotations

import asyncio
import json
from contextlib import suppress
from dataclasses import asdict
from typing import Final

from threefold.kernel.clock import Clock
from threefold.kernel.process.child_process import python_command, start_child_async
from threefold.kernel.process.tasks import cancel_and_wait
from threefold.kernel.report import log_event
from threefold.protect.guard.folder import knowledge_from
from threefold.protect.guard.knowledge import Knowledge
from threefold.protect.guard.plan import GuardPlan
from threefold.protect.guard.watch import Order

CHILD: Final = python_command("threefold.cli.guard.children")
_SILENT_S: Final = 60.0  # a recorder that works writes a line after each attempt
_END_S: Final = 10.0
_RESTART_PAUSE_S: Final = 2.0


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
        tasks = [asyncio.create_task(each) for each in (self._send(child.stdin, plan), self._receive(child.stdout))]
        try:
            done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
            done.pop().result()
        finally:
            await cancel_and_wait(*tasks)
            self.news, self.has_tried = None, False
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
            self._pipe.write(json.dumps(asdict(order)).encode() + b"\n")

    async def _receive(self, pipe: asyncio.StreamReader) -> None:
        while line := await asyncio.wait_for(pipe.readline(), _SILENT_S):
            told = json.loads(line)
            self.news = knowledge_from(told["standing"]) if told["standing"] else None
            self.has_tried, self.ended = True, frozenset(told["ended"])
        raise OSError("it has ended")
