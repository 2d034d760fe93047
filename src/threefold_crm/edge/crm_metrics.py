"""The metrics and the readiness of the CRM. No label contains a path, a user or a record."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator

from starlette.types import ASGIApp, Message, Receive, Scope, Send

from threefold.kernel.clock import Clock
from threefold.kernel.output.metrics import Histogram, Metric, Sample
from threefold_crm.edge.gate import ANY_NAME as HEALTH_PATHS
from threefold_crm.edge.gate import is_public
from threefold_crm.sql.crm_database import Database

LATENCY = Metric(
    "threefold_crm_request_seconds", "By `status`, from 2xx to 5xx: time until the response begins.", "histogram"
)
IN_PROGRESS = Metric("threefold_crm_requests_in_progress", "Requests whose response has not begun.")
QUEUED = Metric("threefold_crm_requests_queued", "Requests that wait for a database connection.")
WRITABLE = Metric("threefold_crm_database_writable", "1 if the CRM is connected to a primary.")


class MeasuredApp:
    """Wraps the CRM's application. A request is measured until its response begins, because event streams stay open."""

    def __init__(
        self, app: ASGIApp, database: Database, clock: Clock, before_read: Callable[[], Awaitable[None]] | None = None
    ) -> None:
        self._before_read = before_read
        self._app = app
        self._database = database
        self._clock = clock
        self._latency = {status_class: Histogram() for status_class in (2, 3, 4, 5)}
        self._in_progress = 0

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] != "http" or scope["path"] in HEALTH_PATHS:
            await self._app(scope, receive, send)
            return
        began, answered = self._clock.monotonic(), False

        async def measured_send(message: Message) -> None:
            nonlocal answered
            if not answered:
                answered = True
                self._in_progress -= 1
                self._latency[message["status"] // 100].observe(self._clock.monotonic() - began)
            await send(message)

        self._in_progress += 1
        try:
            if self._before_read is not None and scope["method"] == "GET" and not is_public(scope["path"]):
                await self._before_read()
            await self._app(scope, receive, measured_send)
        finally:
            self._in_progress -= not answered

    def samples(self) -> Iterator[Sample]:
        for status_class, histogram in self._latency.items():
            yield LATENCY.of(histogram, status=f"{status_class}xx")
        yield IN_PROGRESS.of(self._in_progress)
        yield QUEUED.of(self._database.waiting)
        found = self._database.watch.found
        yield WRITABLE.of(found is not None and found.writer is not None)

    def not_ready(self) -> str:
        found = self._database.watch.found
        return "" if found is not None and found.reader is not None else "the database does not answer"
