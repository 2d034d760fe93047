"""Runs queries, previews and applies as background jobs, one at a time, and keeps their results in memory.

Only `apply` writes. It takes its request from a finished preview, and marks that preview before its first await. So
each preview is applied at most once. A restart drops all previews, and all typed logins.

A typed login stays in memory between a preview and its apply, apart from the jobs and their JSON.

The records service is opened on first use, and again after it was closed. Closing removes the past copy. The next use
reads the settings and keys again, so a server that runs for months follows a key rotation, a replaced store and a
fail-over.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import AbstractAsyncContextManager, AbstractContextManager, AsyncExitStack, nullcontext
from dataclasses import asdict, dataclass, field, replace
from datetime import datetime
from functools import partial
from typing import Any, Final, Literal

from threefold.features.undo.records_results import Author, LoggedChange, RestoreRequest, UndoRequest, WriteReport
from threefold.features.undo.records_service import RecordsService
from threefold.features.undo.undo_session import NeedsLogin, RoleLogin, RoleLoginRejected
from threefold.features.undo.web.form_queries import Query, QueryResult, parse_query, run_query
from threefold.kernel.clock import Clock
from threefold.kernel.errors import BadInput, Damaged, NotFound, Refused, ThreefoldError
from threefold.kernel.output.metrics import Metric, Sample
from threefold.kernel.report import Report
from threefold.ui.web.undo.backend import Json, Texts

LOGIN_LIFETIME_S: Final = 600.0

IDLE_TIMEOUT_S: Final = 600.0
RESULT_LIFETIME_S: Final = 1800.0
MAX_RUNNING: Final = 10
_MAX_FINISHED: Final = 200
_MAX_AUDIT_ENTRIES: Final = 200
_CLEANUP_INTERVAL_S: Final = 10.0
_QUICK_RESULT_S: Final = 0.5  # a job that ends within this time needs no progress page
_APPLY_GRACE_S: Final = 5.0
_WRITES: Final = (UndoRequest, RestoreRequest)


@dataclass(slots=True)
class JobProgress:
    """The `Progress` of a job, which keeps the current step and the notes for the pages and the API."""

    text: str = "waiting for an earlier request"
    done: int = 0
    total: int | None = None
    notes: list[str] = field(default_factory=list)

    def step(self, name: str, text: str, *, total: int | None = None, unit: str = "bytes") -> None:
        """Begin the next step of the job, and show ``text`` for it with a progress of zero."""
        del name, unit
        self.text, self.done, self.total = text, 0, total

    def advance(self, amount: int) -> None:
        """Add ``amount`` to the work that is done in the current step."""
        self.done += amount

    def note(self, text: str) -> None:
        """Keep a remark for the user, which is shown with the job."""
        self.notes.append(text)


@dataclass(slots=True)
class RecordsJob:
    """One query, preview or apply that runs in the background, with its progress and its result or error."""

    id: str
    kind: str
    fields: dict[str, str]  # as they were typed
    author: Author
    started: datetime
    applies: bool = False
    query: Query | None = None  # None: the fields are invalid
    state: Literal["running", "done", "failed", "cancelled"] = "running"
    progress: JobProgress = field(default_factory=JobProgress)
    result: QueryResult | None = None
    error: ThreefoldError | None = None
    ended: float | None = None  # monotonic
    seconds: float = 0.0  # of its work, without the wait for earlier jobs
    apply_job: str | None = None  # the job that applies this preview
    role: str | None = None  # of a typed login; `HeldLogins` has its password
    change: LoggedChange | None = None  # from the job that asked for this login

    def as_json(self) -> Json:
        """Return the job as the API and the pages see it. It contains no password."""
        return {
            "id": self.id,
            "kind": self.kind,
            "fields": self.fields,
            "started": self.started.isoformat(),
            "state": self.state,
            "applies": self.applies,
            "apply_job": self.apply_job,
            "role": self.role,
            "progress": asdict(self.progress),
            "result": to_json(self.result) if self.result else None,
            "error": error_json(self.error) | _login_json(self.error) if self.error else None,
        }


def error_json(error: ThreefoldError) -> Json:
    """Return an error in the API's format: its kind, its message and its hint."""
    return {"kind": error.kind, "error": error.message, "hint": error.hint}


def _login_json(error: ThreefoldError) -> Json:
    """Return the field ``login`` for an error that another database login can solve, or else nothing."""
    if not isinstance(error, NeedsLogin):
        return {}
    return {"login": {"role": error.role, "remedy": error.remedy, "change": error.change and to_json(error.change)}}


def to_json(result: Any) -> Json:
    """Convert a result of the records service to a dictionary with the types that a JSON parser returns."""
    return asdict(result, dict_factory=lambda pairs: {name: _json_value(value) for name, value in pairs})


def _json_value(value: object) -> object:
    """Convert a field's value for JSON: a time becomes ISO 8601 text, and a tuple a list."""
    if isinstance(value, datetime):
        return value.isoformat()
    return list(value) if isinstance(value, tuple) else value


@dataclass(slots=True)
class _Held:
    """One typed login, when it was last used, and the ids of the jobs that may use it."""

    login: RoleLogin
    last_used: float
    jobs: set[str]


class HeldLogins:
    """The database logins that users have typed, kept in memory for the jobs that may use them.

    A login belongs to the job for which it was typed, and to the jobs that continue it. Other requests cannot use it,
    because only the browser or the program that started a job knows the job's id.
    """

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._held: list[_Held] = []

    def add(self, job_id: str, login: RoleLogin) -> None:
        """Keep a login that was typed for the job ``job_id``."""
        self._held.append(_Held(login, self._clock.monotonic(), {job_id}))

    def share(self, earlier_id: str, job_id: str) -> None:
        """Let a job use the login of an earlier one, if that still has one."""
        if held := self._find(earlier_id):
            held.jobs.add(job_id)

    def use(self, job_id: str) -> RoleLogin | None:
        """Return the job's login, or None if it has none, and let the login's lifetime begin again."""
        if held := self._find(job_id):
            held.last_used = self._clock.monotonic()
        return held.login if held else None

    def drop(self, job_id: str) -> None:
        """Drop the job's login, also for the jobs that share it."""
        self._held = [each for each in self._held if job_id not in each.jobs]

    def drop_idle(self, running: set[str]) -> None:
        """Drop the logins that no job has used for `LOGIN_LIFETIME_S`, except those of the ``running`` jobs."""
        now = self._clock.monotonic()
        self._held = [each for each in self._held if each.jobs & running or now - each.last_used < LOGIN_LIFETIME_S]

    def _find(self, job_id: str) -> _Held | None:
        """Return the held login that the job may use, or None, without extending its lifetime."""
        return next((each for each in self._held if job_id in each.jobs), None)


class OnDemandService:
    """Holds the records service while it is open, and opens it with ``open_service`` when it is needed."""

    def __init__(self, open_service: Callable[[], AbstractAsyncContextManager[RecordsService]]) -> None:
        """Keep ``open_service`` for the first use. The records service is not opened yet."""
        self._open_service = open_service
        self._service: RecordsService | None = None
        self._resources = AsyncExitStack()
        self._lock = asyncio.Lock()

    async def get(self) -> RecordsService:
        """Return the records service, and open it first if it is closed."""
        async with self._lock:
            if self._service is None:
                self._service = await self._resources.enter_async_context(self._open_service())
            return self._service

    async def close(self) -> None:
        """Close the records service, which removes its past copy.

        The removal continues if the caller is cancelled, and the next call waits for it.
        """
        await asyncio.shield(self._close())

    async def _close(self) -> None:
        """Release the service's resources under the lock, so that `get` waits until that is done."""
        async with self._lock:
            self._service = None
            await self._resources.aclose()


_Around = Callable[[RecordsJob], AbstractContextManager[object]]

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
        self._jobs: dict[str, RecordsJob] = {}
        self._tasks: dict[str, asyncio.Task[None]] = {}  # of the running jobs
        self._logins = HeldLogins(clock)
        self._lock = asyncio.Lock()
        self._last_used = clock.monotonic()

    async def start(self, kind: str, fields: Texts, author: Texts, after: str = "") -> Json:
        """Start a query or a preview from a form's ``fields``, and return its job.

        The job uses the login of the job ``after``, if that still has one. Invalid fields give a failed job. If the
        same request is already running, as after a double click, that job is returned.
        """
        job = RecordsJob(self._clock.new_id(), kind, dict(fields), Author(**author), self._clock.now())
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
        job = RecordsJob(
            self._clock.new_id(), failed.kind, failed.fields, Author(**author), self._clock.now(), role=login.role
        )
        job.change = failed.error.change
        self._launch(job, query)
        self._logins.add(job.id, login)
        return await self._wait_briefly(job)

    async def job(self, job_id: str) -> Json:
        """Return the present state of a job. Raises NotFound if it is unknown or has expired."""
        return self._find(job_id).as_json()

    def finished_preview(self, preview_id: str) -> tuple[RecordsJob, UndoRequest | RestoreRequest]:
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
            job = RecordsJob(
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

    def _find(self, job_id: str) -> RecordsJob:
        """Return the job with this id. Raises NotFound if it has expired or the service was restarted."""
        if job_id not in self._jobs:
            raise NotFound(
                "this result has expired, or the records service was restarted",
                hint="start again; every applied undo and restore is listed under Applied",
            )
        return self._jobs[job_id]

    def _launch(self, job: RecordsJob, query: Query, around: _Around = nullcontext) -> None:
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

    async def _run_inside(self, around: _Around, job: RecordsJob, query: Query) -> None:
        """Run a job within the context that ``around`` creates for it."""
        with around(job):
            await self._run(job, query)

    async def _run(self, job: RecordsJob, query: Query) -> None:
        """Wait for the job's turn, run its query on the records service, and store the result in the job.

        After a cancellation or damaged data, the service is closed, so that the next job opens it again.
        """
        async with self._lock:
            job.progress.step("start", "starting")
            began, login = self._clock.monotonic(), self._logins.use(job.id)
            if job.role and login is None:
                raise RoleLoginRejected(f"the login of role {job.role} has expired", role=job.role, hint="log in again")
            try:
                job.result = await run_query(await self._service.get(), query, job.progress, job.author, login)
                if isinstance(query, RestoreRequest) and isinstance(job.result, WriteReport):
                    job.query = replace(query, confirm=job.result.code)
                    job.applies = job.result.applied  # an apply that meets an unseen edit becomes a preview
                job.seconds = self._clock.monotonic() - began
            except (Damaged, asyncio.CancelledError):
                await self._close_service()  # the key may have been rotated, or the past copy is incomplete
                raise

    def _finish(self, job: RecordsJob, task: asyncio.Task[None]) -> None:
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

    async def _wait_briefly(self, job: RecordsJob) -> Json:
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
