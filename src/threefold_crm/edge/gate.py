"""The ASGI middleware in front of the CRM, which handles every request and every response.

It checks, in this order:

1. the size of the headers;
2. the Host header, against DNS rebinding, and because passkeys and proofs are bound to the host;
3. that no other site caused the request (CSRF);
4. unless the path is public: the session and the device's proof (authentication.py), and the rate limit.

Then it passes the request to the CRM, with a `RequestContext` on ``request.state``. It adds security headers to the
responses, turns errors into problem+json, and ends requests whose session ends while they run (running_requests.py).

When a browser navigates to an address, only the service worker can add the proof. If the service worker is not active
yet, the answer is the shell: a static page without data that starts it and reloads. The same happens after a link from
another site, because the browser does not send the SameSite cookie then.

This is plain ASGI, because a middleware that runs each request in a separate task could cancel it during a commit.
"""

from __future__ import annotations

import asyncio
from collections.abc import MutableMapping
from contextlib import suppress
from typing import Any, Final
from urllib.parse import quote

from starlette.requests import Request
from starlette.responses import RedirectResponse, Response
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from threefold.kernel.errors import Unavailable
from threefold.kernel.protocols import desk_protocol
from threefold_crm.crm_services import is_desk
from threefold_crm.edge import edge_context, headers, idempotency, read_only_state, reenrolment, user_sessions
from threefold_crm.edge.deferrable import deferrable, max_bytes
from threefold_crm.edge.edge_components import Edge
from threefold_crm.edge.edge_errors import BadProof, Misdirected, TooLarge, TooMany, Unauthenticated
from threefold_crm.edge.headers import RequestHeaders
from threefold_crm.edge.problems import problem_of
from threefold_crm.edge.request_body import RequestBody, max_body_bytes
from threefold_crm.edge.running_requests import RunningRequest
from threefold_crm.emergency_desk.issues import REPORT_PATH
from threefold_crm.model.crm_errors import Forbidden

PUBLIC: Final = frozenset(
    {
        *("/join", "/signin", "/offline", "/sw.js", "/manifest.webmanifest", "/favicon.ico", "/robots.txt"),
        *("/healthz", "/readyz", "/api/v1/openapi.json", "/api/v1/docs", "/connect/availability"),
    }
)
# The last two check a token or a key of their own.
PUBLIC_FOLDERS: Final = ("/static/", "/api/v1/docs/", "/unsubscribe/", desk_protocol.PREFIX)
BEGIN: Final = frozenset(
    {
        "/connect/invitation",
        *("/connect/enrol/options", "/connect/enrol"),
        *("/connect/signin/options", "/connect/signin"),
        *("/connect/reenrol/options", "/connect/reenrol"),
    }
)
_LIMITED: Final = BEGIN | {REPORT_PATH}  # these need no session, so each address has a rate limit
# Changes that are allowed in read-only mode, so that an administrator can sign in and end it.
ALWAYS: Final = frozenset({*BEGIN, "/connect/signout", "/api/v1/read-only", "/admin/read-only"}) - {"/connect/enrol"}
ANY_NAME: Final = frozenset({"/healthz", "/readyz"})  # monitoring may use the IP address instead of the host name
LOST: Final = "threefold.lost"  # scope entry: the response is the result of a lost database connection
LINGER_SECONDS: Final = 5.0  # how long the rest of a too large request is read, so that the client gets the response
_HOST_HINT: Final = (
    "nginx: proxy_set_header Host $host; Apache: ProxyPreserveHost On; or trust_proxy = true in [crm] of threefold.toml"
)
_MAX_SWITCH_S: Final = 5.0  # after this time without a database, a navigation no longer waits for one
_LAST_EVENT: Final = b"event: signed-out\ndata: {}\n\n"


def is_public(path: str) -> bool:
    """Return whether a request for this path needs no session."""
    return path in PUBLIC | _LIMITED or path.startswith(PUBLIC_FOLDERS)


def _asks_for_status(scope: Scope, request_headers: RequestHeaders) -> bool:
    """Return whether a visitor opens the bare address of an emergency desk, without any sign of an enrolled device."""
    if scope["path"] not in {"/", f"{REPORT_PATH}/"} or scope["method"] != "GET" or not is_desk(Request(scope)):
        return False
    if scope["path"] != "/":  # the status page, typed with a final slash
        return True
    has_header = any(map(request_headers.get, ("dpop", "authorization", "hx-request")))
    has_cookie = any(map(request_headers.cookie, (user_sessions.COOKIE, reenrolment.COOKIE)))
    return not has_header and not has_cookie


class EdgeMiddleware:
    def __init__(self, app: ASGIApp, edge: Edge) -> None:
        self._app = app
        self._edge = edge
        edge.filing.app = app  # deferred requests go to the same application, without passing this middleware

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] == "http":
            await _RequestHandler(self._app, self._edge, scope, send).handle(receive)
        elif scope["type"] == "websocket":
            await send({"type": "websocket.close", "code": 1008})  # WebSockets are not supported
        else:
            await self._app(scope, receive, send)


class _RequestHandler:
    """Handles one request."""

    def __init__(self, app: ASGIApp, edge: Edge, scope: Scope, send: Send) -> None:
        self._app = app
        self._edge = edge
        self._headers = RequestHeaders(scope["headers"])
        if _asks_for_status(scope, self._headers):
            scope = {**scope, "path": REPORT_PATH}  # raw_path stays, so a redirect to the public host keeps "/"
        self._scope = scope
        self._send = send
        self._path: str = scope["path"]
        self._public = is_public(self._path)
        self._navigates = self._headers.navigates(scope["method"])
        self._body: RequestBody | None = None
        self._deferrable = False
        self._stream: RunningRequest | None = None
        self._task: asyncio.Task[None] | None = None  # the task that handles this request
        self._receive: Receive = self._disconnect_message
        self._body_complete = False
        self._started = False
        self._replaced = False
        self._event_stream = False
        self._may_repeat = self._repeat = False

    async def handle(self, receive: Receive) -> None:
        self._task, self._receive = asyncio.current_task(), receive
        try:
            await self._pass(self._receive_message)
        except asyncio.CancelledError:
            if self._stream is None or not self._stream.cut:
                raise
            await self._end_request()
        except Exception as error:  # the client gets a problem document, and the log has the details
            if self._started:
                raise
            await self._fail(error)
        finally:
            if self._body is not None:
                self._body.close()
            if self._stream is not None:
                self._edge.streams.remove(self._stream)

    async def _pass(self, receive: Receive) -> None:
        request_headers, edge = self._headers, self._edge
        if request_headers.size + len(self._scope.get("raw_path") or b"") > headers.MAX_HEADER_BYTES:
            raise TooLarge(
                "the request's headers are too large", hint="clear this site's cookies, or shorten the address"
            )
        if self._path not in ANY_NAME and not self._has_our_host():
            if edge.origin.is_named(request_headers.last("x-forwarded-host")):  # a redirect would return here forever
                raise Misdirected("the proxy does not pass the Host header", hint=_HOST_HINT)
            if self._scope["method"] not in {"GET", "HEAD"}:
                raise Misdirected("unknown Host header", hint=f"use {edge.origin.url}")
            return await self._answer(RedirectResponse(edge.origin.url + self._target(), 307))
        if self._scope["method"] in headers.UNSAFE and request_headers.from_elsewhere(edge.origin):
            raise Forbidden("the request was made by another site", hint="use the CRM's own pages")
        self._deferrable = deferrable(self._scope["method"], self._target(), request_headers.get("content-type"))
        may_defer = self._deferrable and edge.deferral.stores is not None
        hold = max_bytes(request_headers.get("content-type")) + 1 if may_defer else 0
        self._body = RequestBody(
            receive, max_body_bytes(self._path, request_headers), request_headers.get("content-length"), hold
        )
        # Customers who reload the status must not use up the sign-ins of their address.
        if self._path in _LIMITED and (self._path, self._scope["method"]) != (REPORT_PATH, "GET"):
            self._limit(edge.begin.take(self._caller(), edge.clock.monotonic()))
        elif not self._public:
            response = await self._authenticate(self._body)
            if response is not None:
                return await self._answer(response)
        return await self._run(self._body)

    def _has_our_host(self) -> bool:
        """Whether the Host header, or the one that a trusted proxy forwards, is the CRM's."""
        origin = self._edge.origin
        forwarded = self._headers.last("x-forwarded-host") if self._edge.trust_proxy else ""
        return origin.is_named(self._headers.get("host")) or origin.is_named(forwarded)

    async def _run(self, body: RequestBody) -> None:
        """Run the CRM. A read that lost its database connection is repeated once: another server may answer by now."""
        self._may_repeat = self._scope["method"] not in headers.UNSAFE
        scope: Scope = {**self._scope, "state": dict(self._scope.get("state", {}))}
        await self._app(scope, body.receive, self._send_unless_lost(scope))
        if self._repeat:
            self._may_repeat = self._repeat = False
            await self._app(self._scope, body.receive, self._sent)

    def _send_unless_lost(self, scope: Scope) -> Send:
        """A ``send`` that discards the response if it results from a lost database connection."""

        async def sent(message: Message) -> None:
            self._repeat = self._repeat or (self._may_repeat and not self._started and bool(scope.get(LOST)))
            if not self._repeat:
                await self._sent(message)

        return sent

    async def _authenticate(self, body: RequestBody) -> Response | None:
        """Authenticate the request and set up its context; or return another response, which contains no data."""
        edge, request_headers = self._edge, self._headers
        self._limit(edge.failures.wait(self._caller(), edge.clock.monotonic()))
        token, bearer = self._token()
        try:
            if (
                self._navigates
                and not request_headers.get("dpop")
                and (token or request_headers.get("sec-fetch-site") == "cross-site")
            ):
                return Response(edge.shell(), media_type="text/html")
            if not token:
                raise Unauthenticated("not signed in", hint="sign in, or send Authorization: DPoP and a proof")
            proof = edge.check(self._scope, request_headers, token if bearer else None)
            if self._navigates and edge.database.watch.unreachable_s > _MAX_SWITCH_S:
                raise Unavailable("the database does not answer", hint="ask again in a moment")
            session = await edge.admission.admit(token, proof)
            if session.bearer != bearer:
                raise Unauthenticated("the session's token was sent in the wrong header", hint="sign in again")
        except (Unauthenticated, BadProof) as error:
            edge.failures.take(self._caller(), edge.clock.monotonic())
            if self._navigates and isinstance(error, Unauthenticated):
                return self._without_cookie(RedirectResponse(self._signin(), 303))
            raise
        if self._scope["method"] in headers.UNSAFE and self._path not in ALWAYS and edge.mode.on:
            raise read_only_state.refusal(edge.mode, edge.clock.now())
        counts = session.actor.user if session.actor.is_customer else session.id  # customers can open many sessions
        self._limit(edge.session.take(str(counts), edge.clock.monotonic()))
        if self._scope["method"] not in headers.UNSAFE and self._task is not None:
            self._stream = edge.streams.add(session, self._task)
        key, keyed = (
            request_headers.get("idempotency-key"),
            request_headers.count("idempotency-key") > 0,
        )  # an empty key is invalid
        request = edge_context.RequestInfo(
            self._scope["method"],
            self._target(),
            self._caller(),
            idempotency.valid_key(key) if keyed and self._scope["method"] in headers.UNSAFE else "",
            body,
            proof,
            request_headers.get("content-type"),
            self._deferrable,
        )
        state: MutableMapping[str, Any] = self._scope.setdefault("state", {})
        state["ctx"] = edge_context.EdgeRequestContext(
            edge.database, edge.audit, edge.turns, edge.deferral, session, request
        )
        return None

    def _token(self) -> tuple[str, bool]:
        """The session token of the request, and whether it is in the Authorization header."""
        scheme, _, token = self._headers.get("authorization").partition(" ")
        if scheme:
            return (token.strip(), True) if scheme.lower() == "dpop" else ("", True)
        return self._headers.cookie(user_sessions.COOKIE), False

    def _limit(self, wait: float) -> None:
        if wait > 0:
            raise TooMany("too many requests", wait, hint="wait a moment")

    def _caller(self) -> str:
        return headers.client_address(self._scope.get("client"), self._headers, trust_proxy=self._edge.trust_proxy)

    def _target(self) -> str:
        raw: bytes = self._scope.get("raw_path") or quote(self._path).encode()
        query: bytes = self._scope["query_string"]
        return (raw + (b"?" + query if query else b"")).decode("latin-1")

    def _signin(self) -> str:
        target = self._target()
        return "/signin?to=" + quote(target if target.startswith("/") and not target.startswith("//") else "/", safe="")

    def _without_cookie(self, response: Response) -> Response:
        if self._headers.cookie(user_sessions.COOKIE):
            response.headers.append("set-cookie", user_sessions.no_cookie())
        return response

    async def _fail(self, error: Exception) -> None:
        problem = problem_of(error, self._edge.clock)
        response = self._edge.page_of(Request(self._scope), problem) or problem.response()
        if isinstance(error, Unauthenticated):
            self._without_cookie(response)
            if self._headers.get("hx-request"):
                response.headers["HX-Redirect"] = "/signin"
        if isinstance(error, TooLarge):
            response.headers["Connection"] = "close"
            await self._discard_body()
        await self._answer(response)

    async def _discard_body(self) -> None:
        """Read and discard the rest of the body, for at most LINGER_SECONDS.

        Closing the connection while the client still sends would reset it, and the client would lose the response. A
        client that sent ``Expect: 100-continue`` has not begun to send, so nothing is read.
        """
        if self._headers.get("expect"):
            return
        with suppress(TimeoutError):
            async with asyncio.timeout(LINGER_SECONDS):
                while not self._body_complete:
                    await self._receive_message()

    async def _receive_message(self) -> Message:
        message = await self._receive()
        self._body_complete = not message.get("more_body", False)  # also false after a disconnect
        return message

    async def _answer(self, response: Response) -> None:
        await response(self._scope, self._disconnect_message, self._sent)

    @staticmethod
    async def _disconnect_message() -> Message:
        return {"type": "http.disconnect"}

    async def _sent(self, message: Message) -> None:
        if self._replaced:
            return
        if self._body is not None and self._body.too_large and not self._started:
            self._body.too_large = False
            await self._fail(self._body.refusal())
            self._replaced = True  # the framework reports an invalid body instead: discard its response
            return
        if message["type"] == "http.response.start":
            self._started = True
            response_headers = list(message.get("headers", ()))
            kept = self._path.startswith("/static/") or self._path in PUBLIC
            status_headers = [] if kept or self._path in ANY_NAME else self._edge.standing.headers()
            message["headers"] = headers.with_security_headers(
                [*response_headers, *status_headers], self._edge.origin, public=kept
            )
            self._event_stream = any(
                name == b"content-type" and value.startswith(b"text/event-stream") for name, value in response_headers
            )
        await self._send(message)

    async def _end_request(self) -> None:
        """End a request whose session ended or whose user's role changed.

        An event stream ends with a last event. Any other response that has begun is broken off, so that the client does
        not take a part of it for the whole. After a change of the role the client reconnects by itself.
        """
        out = self._stream is not None and self._stream.out
        if self._task is not None:
            self._task.uncancel()
        if not self._started:
            ended = Unauthenticated("the session has ended", hint="sign in again")
            await self._fail(ended if out else Unavailable("your role was changed", hint="repeat the request"))
        elif self._event_stream:
            await self._send({"type": "http.response.body", "body": _LAST_EVENT if out else b"", "more_body": False})
