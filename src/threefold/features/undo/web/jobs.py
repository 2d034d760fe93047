"""Runs queries, previews and applies as background jobs, one at a time, and keeps their results in memory.

Only `apply` writes. It takes its request from a finished preview, and marks that preview before its first await. So
each preview is applied at most once. A restart drops all previews, and all typed logins.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from dataclasses import replace
from functools import partial
from typing import Final

from threefold.features.undo.results import Author, RestoreRequest, UndoRequest
from threefold.features.undo.role_login import LoginRejected, NeedsLogin, RoleLogin
from threefold.features.undo.web.held_logins import HeldLogins
from threefold.features.undo.web.job import Job, to_json
from threefold.features.undo.web.on_demand import OnDemandService
from threefold.features.undo.web.queries import Query, parse_query, run_query
from threefold.kernel.clock import Clock
from threefold.kernel.errors import BadInput, Damaged, NotFound, Refused, ThreefoldError
from threefold.kernel.output.metrics import Metric, Sample
from threefold.kernel.report import Report
from threefold.ui.web.undo.backend import Json, Texts

IDLE_TIMEOUT_S: Final = 600.0
RESULT_LIFETIME_S: Final = 1800.0
MAX_RUNNING: Final = 10
_MAX_FINISHED: Final = 200
_MAX_AUDIT_ENTRIES: Final = 200
_CLEANUP_INTERVAL_S: Final = 10.0
_QUICK_RESULT_S: Final = 0.5  # a job that ends within this time needs no progress page
_APPLY_GRACE_S: Final = 5.0
_WRITES: Final = (UndoRequest, RestoreRequest)

_Around = Callable[[Job], AbstractContextManager[object]]

JOBS = Metric("threefold_records_jobs", "Searches, previews and undos that run or wait.")


class JobRunner:
    """Runs the jobs of the pages and the API, as their `LoginBackend`.

    ``database`` limits the audit list, whose file all databases share.
    """

    def __init__(self, service: OnDemandService, clock: Clock, report: Report, database: str | None = None) -> None:
        """Start with no jobs and no held logins. ``service`` opens the records service when a job needs it."""
        self._database = database
        self._service = service
        self._clock = clock
        self._report = report
        self._jobs: dict[str, Job] = {}
        self._tasks: dict[str, asyncio.Task[None]] = {}  # of the running jobs
        self._logins = HeldLogins(clock)
        self._lock = asyncio.Lock()
        self._last_used = clock.monotonic()

    async def start(self, kind: str, fields: Texts, author: Texts, after: str = "") -> Json:
        """Start a query or a preview from a form's ``fields``, and return its job.

        The job uses the login of the job ``after``, if that still has one. Invalid fields give a failed job. If the
        same request is already running, as after a double click, that job is returned.
        """
        job = Job(self._clock.new_id(), kind, dict(fields), Author(**author), self._clock.now())
        login = self._logins.use(after)
        for other in map(self._find, self._tasks):
            same = (other.kind, other.fields, other.author, other.applies) == (kind, job.fields, job.author, False)
            if same and self._logins.use(other.id) is login:
                return other.as_json()  # a double click
        if login:
            job.role = login.role
            self._logins.share(after, job.id)
        try:
            self._launch(job, parse_query(kind, fields, job.started))
        except BadInput as error:
            job.state, job.error, job.ended = "failed", error, self._clock.monotonic()
            self._jobs[job.id] = job
        return await self._wait_briefly(job)

    async def log_in(self, job_id: str, role: str, password: str, author: Texts) -> Json:
        """Repeat a job that has failed for lack of a login, with this role and password, and return the new job.

        An apply is repeated as a preview. Raises Refused if the job needs no login.
        """
        failed = self._find(job_id)
        if not isinstance(failed.error, NeedsLogin) or failed.query is None:
            raise Refused("this request needs no login", hint="start the request again")
        login = RoleLogin(role.strip(), password)
        query = replace(failed.query, apply=False) if isinstance(failed.query, _WRITES) else failed.query
        job = Job(
            self._clock.new_id(), failed.kind, failed.fields, Author(**author), self._clock.now(), role=login.role
        )
        job.change = failed.error.change
        self._launch(job, query)
        self._logins.add(job.id, login)
        return await self._wait_briefly(job)

    async def job(self, job_id: str) -> Json:
        """Return the present state of a job. Raises NotFound if it is unknown or has expired."""
        return self._find(job_id).as_json()

    def finished_preview(self, preview_id: str) -> tuple[Job, UndoRequest | RestoreRequest]:
        """Return a finished preview's job and its request, which may then be applied.

        Raises NotFound if the job has expired, and Refused if it is not a finished preview.
        """
        preview = self._find(preview_id)
        if preview.applies or preview.state != "done" or not isinstance(preview.query, _WRITES):
            raise Refused("only a finished preview can be applied", hint="preview the undo or the restore first")
        return preview, preview.query

    async def apply(self, preview_id: str, author: Texts, around: _Around = nullcontext) -> Json:
        """Start the job that really writes what a finished preview has shown, and return that job.

        A repeated call returns the job of the first one. The apply runs inside the context ``around``, which receives
        its job.
        """
        preview, request = self.finished_preview(preview_id)
        if preview.apply_job is None:
            job = Job(
                self._clock.new_id(), preview.kind, preview.fields, Author(**author), self._clock.now(), applies=True
            )
            job.role = preview.role
            self._launch(job, replace(request, apply=True), around)
            self._logins.share(preview.id, job.id)
            preview.apply_job = job.id
        return await self._wait_briefly(self._find(preview.apply_job))

    async def cancel(self, job_id: str) -> Json:
        """Cancel a query or a preview, and return its job. Raises Refused for an apply."""
        job = self._find(job_id)
        if job.applies:
            raise Refused("an apply cannot be cancelled", hint="wait for its result, then take it back")
        self._cancel(job_id)
        return await self._wait_briefly(job)

    async def audit(self) -> list[Json]:
        """Return the newest applied undos and restores from the audit file, the newest first."""
        service = await self._service.get()
        entries = [entry for entry in service.audit() if self._database in {None, entry.database}]
        return [to_json(entry) for entry in entries[:_MAX_AUDIT_ENTRIES]]

    def has_jobs(self) -> bool:
        """Decide whether a job runs, or its result is kept. The results outlast the past copy."""
        return bool(self._jobs)

    def samples(self) -> list[Sample]:
        """Return the metric of how many jobs are running or waiting."""
        return [JOBS.of(sum(job.ended is None for job in self._jobs.values()))]

    async def run_cleanup(self) -> None:
        """Drop old results, which contain personal data, and remove an idle past copy. Runs until it is cancelled."""
        while True:
            await self._clock.sleep(_CLEANUP_INTERVAL_S)
            self._drop_old_results()
            self._logins.drop_idle(set(self._tasks))
            if not self._tasks and self._clock.monotonic() - self._last_used >= IDLE_TIMEOUT_S:
                async with self._lock:
                    await self._close_service()

    async def stop(self) -> None:
        """End all jobs. An apply gets a few seconds to finish; it is one transaction, so cancelling it is safe."""
        for job_id in self._tasks:
            if not self._jobs[job_id].applies:
                self._cancel(job_id)
        if self._tasks:
            await asyncio.wait(self._tasks.values(), timeout=_APPLY_GRACE_S)
        for job_id in self._tasks:
            self._cancel(job_id)
        await asyncio.gather(*self._tasks.values(), return_exceptions=True)

    def _find(self, job_id: str) -> Job:
        """Return the job with this id. Raises NotFound if it has expired or the service was restarted."""
        if job_id not in self._jobs:
            raise NotFound(
                "this result has expired, or the records service was restarted",
                hint="start again; every applied undo and restore is listed under Applied",
            )
        return self._jobs[job_id]

    def _launch(self, job: Job, query: Query, around: _Around = nullcontext) -> None:
        """Register a job and start its task. Raises Refused if `MAX_RUNNING` jobs are already running or waiting."""
        if len(self._tasks) >= MAX_RUNNING:
            raise Refused(f"{MAX_RUNNING} requests are already waiting", hint="try again when they have finished")
        job.query = query
        self._jobs[job.id] = job
        self._tasks[job.id] = task = asyncio.create_task(self._run_inside(around, job, query))
        task.add_done_callback(partial(self._finish, job))

    def _cancel(self, job_id: str) -> None:
        """Cancel a job's task, unless it has ended or is being cancelled already."""
        task = self._tasks.get(job_id)
        if task is not None and not task.cancelling():  # a second cancellation would interrupt its cleanup
            task.cancel()

    async def _run_inside(self, around: _Around, job: Job, query: Query) -> None:
        """Run a job within the context that ``around`` creates for it."""
        with around(job):
            await self._run(job, query)

    async def _run(self, job: Job, query: Query) -> None:
        """Wait for the job's turn, run its query on the records service, and store the result in the job.

        After a cancellation or damaged data, the service is closed, so that the next job opens it again.
        """
        async with self._lock:
            job.progress.step("start", "starting")
            began, login = self._clock.monotonic(), self._logins.use(job.id)
            if job.role and login is None:
                raise LoginRejected(f"the login of role {job.role} has expired", role=job.role, hint="log in again")
            try:
                job.result = await run_query(await self._service.get(), query, job.progress, job.author, login)
                job.seconds = self._clock.monotonic() - began
            except (Damaged, asyncio.CancelledError):
                await self._close_service()  # the key may have been rotated, or the past copy is incomplete
                raise

    def _finish(self, job: Job, task: asyncio.Task[None]) -> None:
        """Record how a job's task has ended: done, failed or cancelled.

        The job's login is dropped if it did not suffice, or if the apply is done.
        """
        del self._tasks[job.id]
        job.ended = self._last_used = self._clock.monotonic()
        if task.cancelled():
            job.state = "cancelled"
        elif error := task.exception():
            job.state, job.error = "failed", self._explain(error)
        else:
            job.state = "done"
        self._logins.use(job.id)
        if isinstance(job.error, NeedsLogin):
            job.error.change = job.error.change or job.change
        if isinstance(job.error, NeedsLogin) or (job.applies and job.state == "done"):
            self._logins.drop(job.id)
        self._report("job ended", kind=job.kind, applies=job.applies, state=job.state)

    def _explain(self, error: BaseException) -> ThreefoldError:
        """Return the error to keep in a failed job and show to the user.

        A known error loses its traceback and causes, which could hold a password. Any other is logged, and shown as
        "internal error".
        """
        if isinstance(error, ThreefoldError):
            error.__cause__ = error.__context__ = None  # their frames would keep a password as long as the job
            return error.with_traceback(None)
        self._report("job failed unexpectedly", level="error", exc_info=error)
        return ThreefoldError("internal error", hint="the server's log has the details")

    async def _wait_briefly(self, job: Job) -> Json:
        """Give a job half a second to end, so that a quick one needs no progress page, and return its JSON."""
        if task := self._tasks.get(job.id):
            await asyncio.wait({task}, timeout=_QUICK_RESULT_S)
        return job.as_json()

    async def _close_service(self) -> None:
        """Close the records service, which removes its past copy. A failure is only logged."""
        try:
            await self._service.close()
        except (ThreefoldError, OSError) as error:
            self._report("cannot remove the past copy", level="error", reason=str(error))

    def _drop_old_results(self) -> None:
        """Discard the finished jobs that are older than `RESULT_LIFETIME_S`, or beyond the newest `_MAX_FINISHED`."""
        finished = sorted(((job.ended, job.id) for job in self._jobs.values() if job.ended is not None), reverse=True)
        for rank, (ended, job_id) in enumerate(finished):
            if rank >= _MAX_FINISHED or self._clock.monotonic() - ended >= RESULT_LIFETIME_S:
                del self._jobs[job_id]
