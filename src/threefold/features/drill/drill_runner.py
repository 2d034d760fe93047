"""Runs a drill to its end, whatever happens: a step fails, a signal arrives, or a real disaster begins."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from typing import Any

import psycopg

from threefold.features.drill.costs import cost_of
from threefold.features.drill.criteria import concluded
from threefold.features.drill.drill_preparation import ROOM_HINT, NoRoom, until_disk_is_low
from threefold.features.drill.drill_result import Criteria, DrillFailure, DrillResult, Estimate, Outcome
from threefold.features.drill.drill_steps import Steps
from threefold.features.drill.setup import DrillSetup
from threefold.features.drill.step_log import StepLog
from threefold.kernel.errors import Refused, ThreefoldError
from threefold.kernel.output.progress import Progress
from threefold.kernel.output.words import first_line, without_data
from threefold.kernel.process.tasks import cancel_and_wait

_KILLED = "the drill's process was killed, or its machine stopped"
_NO_START = "install what is missing, or correct the setting on the primary and take a snapshot; run the drill again"
_AFTERWARDS = "see `threefold status`; run the drill again when the system is protected, and no incident is open"


class DrillRunner:
    """One drill. For `left_over` and `run`, the caller has claimed the workspace."""

    def __init__(
        self,
        setup: DrillSetup,
        progress: Progress,
        announce: Callable[[Estimate], None],
        show_failure: Callable[[], None] = lambda: None,
    ) -> None:
        now = setup.clock.now()
        at = now.isoformat(timespec="seconds")
        name = f"{now:%Y%m%dT%H%M%SZ}-{setup.clock.new_id()[:4]}"
        self._setup = setup
        self._log = StepLog(progress, setup.clock, show_failure)
        self._recording = False
        self._interrupted: asyncio.Future[str] = asyncio.get_running_loop().create_future()
        begun = DrillResult(name, "failed", at, at, setup.scope, Criteria("", at))
        self._steps = Steps(setup, self._log, begun, on_begin=self._record, announce=announce)

    @property
    def recovered_bytes(self) -> int:
        """The size of the snapshot and of the log that were recovered."""
        done = self._steps.recovered
        return done.bytes_needed + done.wal_end - done.wal_start if done else 0

    @property
    def unmatched_files(self) -> list[str]:
        """The first files that have failed the drill. The report does not name them."""
        return self._steps.files.unmatched

    def interrupt(self, reason: str) -> None:
        if not self._interrupted.done():
            self._interrupted.set_result(reason)

    async def estimate(self) -> DrillResult:
        """Run only the drill's first step, the estimate. It writes nothing."""
        await self._steps.estimate()
        return self._steps.result

    async def refusal(self) -> Refused | None:
        """Why no drill may start now."""
        reason = await self._setup.watch.look()
        return Refused(f"no drill starts during a disaster: {reason}", hint=_AFTERWARDS) if reason else None

    async def left_over(self) -> DrillResult | None:
        """Clean up after a drill that was killed, and return its result."""
        workspace = self._setup.workspace
        result = workspace.recorded()
        if result is None and not any(workspace.path.iterdir()):
            return None
        checks = await asyncio.to_thread(workspace.clean, keep_record=True)
        by_next = tuple(replace(each, detail=f"{each.detail} (checked by the next drill)") for each in checks)
        return result and replace(result, clean_up=by_next)

    async def run(self) -> DrillResult:
        """Run the whole drill, clean up, and return its result.

        Raises Refused, and leaves nothing, during a disaster and where the disk is too small.
        """
        workspace = self._setup.workspace
        try:
            with self._setup.watch.listening():
                if refusal := await self.refusal():
                    raise refusal
                self._recording = True
                outcome, failure = await self._supervised()
        except BaseException:
            workspace.clean()
            raise
        if failure is not None:
            self._log.record(failure.reason)
            self._log.end(outcome)
        self._log.begin("clean-up")
        disk_bytes = await asyncio.to_thread(workspace.size)
        checks = await asyncio.to_thread(workspace.clean)
        self._log.checked(*checks)
        left = next((each for each in checks if not each.passed), None)
        self._log.end("failed" if left else "passed")
        if left and failure is None:
            outcome, failure = "failed", DrillFailure("clean-up", f"{left.name}: {left.detail}", "remove it by hand")
        self._steps.result = replace(self._steps.result, clean_up=checks)
        return self._result(outcome, failure, disk_bytes)

    async def _supervised(self) -> tuple[Outcome, DrillFailure | None]:
        work = asyncio.create_task(self._steps.run())
        disaster = asyncio.create_task(self._setup.watch.wait())
        low_disk = asyncio.create_task(self._low_disk())
        try:
            ends: set[asyncio.Future[Any]] = {work, disaster, low_disk, self._interrupted}
            await asyncio.wait(ends, return_when=asyncio.FIRST_COMPLETED)
            step = self._steps.current
            if disaster.done():
                return "stopped", DrillFailure(step, disaster.result(), _AFTERWARDS)
            if self._interrupted.done():  # also if the signal has made a step fail
                return "failed", DrillFailure(step, self._interrupted.result(), "run the drill again")
            if not work.done():
                return "failed", DrillFailure(step, low_disk.result(), ROOM_HINT)
            error = work.exception()
            if isinstance(error, NoRoom):
                raise error
            return ("passed", None) if error is None else ("failed", _failure(step, error))
        finally:
            # This blocks the loop on purpose: a step must not start another process in the meantime. Threads that wait
            # for a process end with it.
            self._setup.workspace.end_processes()
            await cancel_and_wait(work, disaster, low_disk)

    async def _low_disk(self) -> str:
        await self._steps.has_room.wait()  # a disk that is too full from the start refuses the drill
        return await until_disk_is_low(self._setup.workspace.path, self._setup.clock)

    def _record(self) -> None:
        if self._recording:
            failure = DrillFailure(self._steps.current, _KILLED, "the next drill has removed what it left")
            with suppress(OSError):  # the step finds a full disk itself
                self._setup.workspace.record(self._result("failed", failure, None))

    def _result(self, outcome: Outcome, failure: DrillFailure | None, disk_bytes: int | None) -> DrillResult:
        setup, now = self._setup, self._setup.clock.now()
        traffic = (each for store in setup.stores.values() for each in store.traffic())
        result = replace(
            self._steps.result,
            outcome=outcome,
            failure=failure,
            ended_at=now.isoformat(timespec="seconds"),
            steps=(*self._log.steps, *self._log.unfinished(outcome)),
            cost=cost_of(traffic, setup.tariff, disk_bytes),
        )
        return concluded(result, setup.terms, now)


def _failure(step: str, error: BaseException) -> DrillFailure:
    if isinstance(error, ThreefoldError) and error.option == "--set":  # an option of `threefold recover`
        return DrillFailure(step, error.message, _NO_START)
    if isinstance(error, ThreefoldError):
        return DrillFailure(step, error.message, error.hint)
    if isinstance(error, psycopg.Error):
        return DrillFailure(step, f"a query on the copy failed: {first_line(error)}", "run the drill again")
    return DrillFailure(step, without_data(error), "please report this")
