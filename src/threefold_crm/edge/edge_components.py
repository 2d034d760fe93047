"""The components of the edge. Created once a process, and used by the gate and the routes of /connect."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from typing import Any, Final

import psycopg
from psycopg.rows import dict_row
from starlette.requests import Request
from starlette.responses import Response

from threefold.kernel.clock import Clock
from threefold_crm.edge import dpop, headers, idempotency, read_only_state, serving_tasks
from threefold_crm.edge.audit import AuditBuffer
from threefold_crm.edge.authentication import Authenticator
from threefold_crm.edge.commit_probe import CommitProbe
from threefold_crm.edge.deferred_requests import DeferredRequests, IntakeStores
from threefold_crm.edge.edge_context import ConnectionLimit
from threefold_crm.edge.edge_errors import BadProof
from threefold_crm.edge.headers import PublicOrigin
from threefold_crm.edge.intake_filing import DeferredRequestFiler
from threefold_crm.edge.passkeys import Passkeys
from threefold_crm.edge.problems import ProblemDetails
from threefold_crm.edge.rate_limits import BucketRate, Buckets
from threefold_crm.edge.running_requests import RunningRequests
from threefold_crm.edge.site_status import SELECT_STATE, SiteInfo, SiteStatus
from threefold_crm.edge.user_sessions import Lifetimes
from threefold_crm.emergency_desk.issues import REPORT_PATH
from threefold_crm.model.permissions import SYSTEM
from threefold_crm.request_context import Connection
from threefold_crm.sql.crm_database import Database

_BEGIN: Final = BucketRate(burst=40, per_second=0.5)
_FAILURES: Final = BucketRate(burst=100, per_second=2)
_SESSION: Final = BucketRate(burst=300, per_second=100)
_PRUNE_INTERVAL_SECONDS: Final = 60.0
_PRUNE_STATEMENTS: Final = (
    "DELETE FROM edge.proofs WHERE forget_at < now()",
    "DELETE FROM edge.challenges WHERE expires_at < now()",
    "DELETE FROM edge.attempts WHERE tried_at < now() - interval '2 days'",
    "DELETE FROM edge.replies WHERE created_at < now() - %(replies)s",
    "DELETE FROM edge.sessions WHERE expires_at < now() - interval '30 days'",
)


@dataclass(frozen=True, slots=True)
class EdgeRateLimits:
    """The rate limits.

    ``begin``: requests to the endpoints without a session, per address. ``failures``: requests with an invalid session
    or proof, per address. ``session``: all other requests, per session of an employee and per customer.
    """

    begin: BucketRate = _BEGIN
    failures: BucketRate = _FAILURES
    session: BucketRate = _SESSION


@dataclass
class Edge:
    database: Database
    clock: Clock
    origin: PublicOrigin
    title: str = "Threefold"
    trust_proxy: bool = False
    lifetimes: Lifetimes = field(default_factory=Lifetimes)
    rates: EdgeRateLimits = field(default_factory=EdgeRateLimits)
    stores: IntakeStores | None = None
    about: SiteInfo = field(default_factory=SiteInfo)
    read_only: read_only_state.ReadOnlyState = read_only_state.WRITABLE  # the setting of this process
    shell: Callable[[], bytes] = lambda: b""
    problem_page: Callable[[Request, Mapping[str, Any]], Response | None] = lambda _request, _problem: None

    def __post_init__(self) -> None:
        self.database.watch.extra_query = SELECT_STATE
        self.admission = Authenticator(self._connect, self.clock, self.lifetimes.idle)
        self.database.watch.turned.append(lambda _: self.admission.reconnect())
        self.audit = AuditBuffer(self.database, self.clock)
        self.streams = RunningRequests(self.database, self.clock)
        self.turns = ConnectionLimit()
        self.deferral = DeferredRequests(self.database, self.clock, self.stores)
        self.filing = DeferredRequestFiler(self.database, self.clock, self.audit, self.deferral)
        self.filing.allowed = lambda: not self.mode.on
        self.standing = SiteStatus(self.database.watch, self.deferral, self.about, lambda: self.mode)
        self.probe = CommitProbe(self.database, self.clock, self.standing.outage)
        self.passkeys = Passkeys(self.database, self.origin, self.title)
        self.begin = Buckets(self.rates.begin)
        self.failures = Buckets(self.rates.failures)
        self.session = Buckets(self.rates.session)

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        """Run the background tasks while the context is open; then write the buffered audit entries."""
        tasks = [self.admission.run, self.audit.run, self.streams.run, self._prune]
        tasks += [self.database.watch.run, self.filing.run]
        try:
            async with serving_tasks.running_tasks(tasks, self.clock):
                yield
        finally:
            await self.probe.close()
            with contextlib.suppress(Exception):  # the database may be unavailable; the process ends in any case
                async with asyncio.timeout(2):
                    await self.audit.flush()

    @property
    def mode(self) -> read_only_state.ReadOnlyState:
        """The read-only mode: this process's flag, or else the setting last read from the database."""
        return self.read_only if self.read_only.on else read_only_state.of_row(self.database.watch.also)

    def caller(self, request: Request) -> str:
        request_headers = headers.RequestHeaders(request.scope["headers"])
        return headers.client_address(request.scope.get("client"), request_headers, trust_proxy=self.trust_proxy)

    async def proven(self, request: Request) -> dpop.Proof:
        """Verify and spend the proof of a request without a session. Raises BadProof, Unavailable."""
        proof = self.check(request.scope, headers.RequestHeaders(request.scope["headers"]))
        await self.admission.spend(proof)
        return proof

    def check(
        self, scope: Mapping[str, Any], request_headers: headers.RequestHeaders, token: str | None = None
    ) -> dpop.Proof:
        """Verify the request's proof without spending it. Raises BadProof."""
        if request_headers.count("dpop") > 1:
            raise BadProof("the request has more than one proof", hint="send one DPoP header")
        raw: bytes = scope.get("raw_path") or scope["path"].encode()
        return dpop.check(
            request_headers.get("dpop"),
            method=scope["method"],
            address=self.origin.address(raw.decode("latin-1")),
            now=self.clock.now(),
            token=token,
        )

    def page_of(self, request: Request, problem: ProblemDetails) -> Response | None:
        """The error as an HTML page if a browser navigated here; None: answer with problem+json."""
        is_form = request.url.path.startswith((REPORT_PATH, "/unsubscribe/"))  # a browser sends these without a script
        if is_form or headers.RequestHeaders(request.scope["headers"]).navigates(request.method):
            return self.problem_page(request, problem.content())
        return None

    async def _connect(self) -> Connection:
        """Open the connection that commits without waiting for the stores (authentication.py)."""
        options = "-c synchronous_commit=off -c statement_timeout=5s"
        try:
            return await psycopg.AsyncConnection.connect(
                self.database.conninfo_to_read,
                autocommit=True,
                row_factory=dict_row,
                options=options,
                connect_timeout=3,
            )
        except psycopg.OperationalError:
            await self.database.watch.check()  # another server may answer by now
            raise

    async def _prune(self) -> None:
        while True:
            await self.clock.sleep(_PRUNE_INTERVAL_SECONDS * (0.75 + self.clock.random() / 2))
            with contextlib.suppress(Exception):  # retried in the next round
                await self.prune()

    async def prune(self) -> None:
        """Delete expired rows."""
        for statement in _PRUNE_STATEMENTS:
            async with self.database.write(SYSTEM) as tx:
                await tx.connection.execute("SET LOCAL synchronous_commit = off")
                await tx.connection.execute(statement.encode(), {"replies": idempotency.RETENTION})
