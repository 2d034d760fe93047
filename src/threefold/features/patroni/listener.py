"""The routes with which a DRaaS server answers `threefold catch-up`. Every request needs the token.

GET  /catch-up/log                       {"log": a LogView, or null}
POST /catch-up/fence                     takes a FenceRequest; the same answer, after the fence
GET  /catch-up/wal?line=&start=&end=     the bytes
"""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine
from typing import Any, Final, TypeVar

from starlette.applications import Starlette
from starlette.requests import ClientDisconnect, Request
from starlette.responses import JSONResponse, Response
from starlette.routing import Route
from starlette.types import ASGIApp

from threefold.features.patroni.log_source import MAX_READ_BYTES, ROUTES, FenceRequest, LogSource
from threefold.kernel.errors import BadInput, Damaged, Refused, ThreefoldError, Unavailable
from threefold.kernel.lsn import Lsn
from threefold.kernel.process.tasks import cancel_and_wait
from threefold.kernel.report import Report
from threefold.ui.web import secret_link

_STATUS: Final = {BadInput: 400, Refused: 409, Unavailable: 503, Damaged: 500, ThreefoldError: 500}
_MAX_WORK_S: Final = 120.0  # for a client that has gone without closing its connection
T = TypeVar("T")


def application(source: LogSource, token: str, report: Report) -> ASGIApp:
    """Build the web application that lets a client with ``token`` view, fence and read the log of ``source``."""

    async def deny(request: Request) -> Response | None:
        """Return the error response for a request with a wrong token or an unacceptable size, or None to admit it."""
        if not secret_link.matches(request.headers.get("authorization", ""), f"Bearer {token}"):
            return _error(BadInput("wrong token", hint="--token-file needs the secret of [catch_up] token"), 401)
        denial = secret_link.check_size(request)
        return denial and _error(BadInput(denial.message, hint=denial.hint), denial.status)

    async def log(_: Request) -> Response:
        """Answer with the extent of the log, or with null if there is no log."""
        # The client leaves when another server has answered. The read goes on: it fills the cache for the take-over.
        view = await _in_time(source.view())
        return JSONResponse({"log": view and view.to_json()})

    async def fence(request: Request) -> Response:
        """Fence the log for the replica that the request describes, and answer with the log after the fence."""
        try:
            wanted = FenceRequest.from_json(await request.json())
        except (KeyError, TypeError, ValueError, ClientDisconnect):
            raise _invalid() from None
        view = await _while_connected(request, source.fence(wanted))
        report("fenced for a catch-up", replica=wanted.replica.name, end=str(view.end), ready=view.ready)
        return JSONResponse({"log": view.to_json()})

    async def wal(request: Request) -> Response:
        """Answer with the bytes of the requested range of WAL."""
        try:
            line, start, end = (int(request.query_params[name]) for name in ("line", "start", "end"))
        except (KeyError, ValueError):
            raise _invalid() from None
        if not 0 <= start <= end <= start + MAX_READ_BYTES:
            raise _invalid()
        data = await _while_connected(request, source.read(line, Lsn(start), Lsn(end)))
        return Response(data, media_type="application/octet-stream")

    async def failed(request: Request, error: Exception) -> Response:
        """Report a request that has raised a ThreefoldError, and answer with that error."""
        assert isinstance(error, ThreefoldError)  # noqa: S101 - it is registered for this class
        report("a catch-up request failed", level="warning", route=request.url.path, **error.for_log())
        return _error(error)

    routes = [
        Route(f"{ROUTES}/log", log),
        Route(f"{ROUTES}/fence", fence, methods=["POST"]),
        Route(f"{ROUTES}/wal", wal),
    ]
    return secret_link.guarded(Starlette(routes=routes, exception_handlers={ThreefoldError: failed}), deny)


async def _in_time(work: Coroutine[Any, Any, T]) -> T:
    """Await ``work``, and raise Unavailable if it takes longer than `_MAX_WORK_S`."""
    try:
        return await asyncio.wait_for(work, _MAX_WORK_S)
    except TimeoutError:
        raise Unavailable("the stores have not answered in time") from None


async def _while_connected(request: Request, work: Coroutine[Any, Any, T]) -> T:
    """Await ``work``, but cancel it and raise Unavailable when the client disconnects.

    A late fence for one replica would keep another from its promotion.
    """

    async def disconnected() -> None:
        """Wait until the client has closed its connection."""
        while (await request.receive())["type"] != "http.disconnect":
            pass

    task, gone = asyncio.create_task(_in_time(work)), asyncio.create_task(disconnected())
    try:
        await asyncio.wait({task, gone}, return_when=asyncio.FIRST_COMPLETED)
        if not task.done():
            raise Unavailable("the client has gone")
        return task.result()
    finally:
        await cancel_and_wait(task, gone)


def _invalid() -> BadInput:
    """Return the error for a request whose parameters or body cannot be understood."""
    return BadInput("invalid request", hint="use `threefold catch-up`, in the version of the protection service")


def _error(error: ThreefoldError, status: int = 0) -> Response:
    """Return the JSON response from which the client raises ``error`` again. Its kind sets the default status."""
    base = next(each for each in _STATUS if isinstance(error, each))
    return JSONResponse({"kind": base.kind, "error": error.message, "hint": error.hint}, status or _STATUS[base])
