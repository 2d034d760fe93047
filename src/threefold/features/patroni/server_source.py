"""Gets the log from DRaaS servers (listener.py), for a host without keys. Any one that answers is sufficient."""

from __future__ import annotations

import asyncio
import json
import ssl
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Final, TypeVar

from threefold.features.patroni.log_source import MAX_READ_BYTES, ROUTES, FenceRequest, LogView
from threefold.kernel.errors import BadInput, Damaged, Refused, ThreefoldError, Unavailable
from threefold.kernel.lsn import Lsn
from threefold.kernel.network import http_client
from threefold.kernel.process.tasks import cancel_and_wait

T = TypeVar("T")
_NEXT_SERVER_S: Final = 1.0
_NEXT_FENCE_S: Final = 4.0
_ERRORS: Final = {each.kind: each for each in (BadInput, Damaged, Refused, Unavailable)}


class ServerSource:
    """A `LogSource` that asks the DRaaS servers at ``urls`` over HTTP. The urls contain no credentials."""

    def __init__(self, urls: Sequence[str], token: str, tls: ssl.SSLContext | None, timeout_s: float) -> None:
        """Prepare requests to the DRaaS servers with ``token`` as the bearer token, without connecting yet."""
        self._urls = list(urls)  # the one that answered last is first
        self._headers = {"Authorization": f"Bearer {token}"}
        self._tls = tls
        self._timeout_s = timeout_s

    async def view(self) -> LogView | None:
        """Ask all servers for the extent of the log, and return the first answer, which is None without a log."""

        def parse(body: bytes) -> LogView | None:
            """Decode a server's description of the log, which is None if there is no log."""
            record = json.loads(body)["log"]
            return None if record is None else LogView.from_json(record)

        return await self._first("log", None, parse, next_after_s=0)

    async def fence(self, request: FenceRequest) -> LogView:
        """Ask a server to fence the log for a replica, and return the log after the fence.

        Each server gets more time before the next one is asked, because a second fence makes the first one fail.
        """

        def parse(body: bytes) -> LogView:
            """Decode a server's description of the log after the fence."""
            return LogView.from_json(json.loads(body)["log"])

        pause_s = min(_NEXT_FENCE_S, self._timeout_s / 2)
        return await self._first("fence", json.dumps(request.to_json()).encode(), parse, next_after_s=pause_s)

    async def read(self, line: int, start: Lsn, end: Lsn) -> bytes:
        """Download the WAL [start, end) of the log from the first server that returns it."""

        def parse(body: bytes) -> bytes:
            """Return the downloaded WAL, and raise ValueError if it does not have the requested length."""
            if len(body) != end - start:
                raise ValueError
            return body

        return await self._first(f"wal?line={line}&start={start:d}&end={end:d}", None, parse)

    async def _first(
        self, path: str, body: bytes | None, parse: Callable[[bytes], T], next_after_s: float = _NEXT_SERVER_S
    ) -> T:
        """Send a request to one server after the other, and return the first valid answer.

        The next server is asked when one fails, or has not answered after ``next_after_s``. If all fail, the error has
        the reason of each.
        """
        waiting, running = list(self._urls), dict[asyncio.Task[T], str]()
        errors: dict[str, ThreefoldError] = {}
        try:
            while waiting or running:
                if waiting:
                    running[asyncio.create_task(self._ask(waiting[0], path, body, parse))] = waiting[0]
                    del waiting[0]
                pause = next_after_s if waiting else None
                done, _ = await asyncio.wait(running, timeout=pause, return_when=asyncio.FIRST_COMPLETED)
                for task in done:
                    url = running.pop(task)
                    try:
                        answer = task.result()
                    except ThreefoldError as error:
                        errors[url] = error
                        continue
                    self._urls.sort(key=lambda each: each != url)
                    return answer
        finally:
            await cancel_and_wait(*running)
        worst = next((each for each in errors.values() if not isinstance(each, Unavailable)), None)
        message = "; ".join(f"{url}: {error.message}" for url, error in errors.items())
        hint = next((each.hint for each in (worst, *errors.values()) if each and each.hint), "")
        raise (type(worst) if worst else Unavailable)(message, hint=hint or "is `threefold protect` running there?")

    async def _ask(self, url: str, path: str, body: bytes | None, parse: Callable[[bytes], T]) -> T:
        """Send one request to one server, and return its parsed answer, or raise the error that it reports."""
        method = "GET" if body is None else "POST"
        request = http_client.HttpRequest(
            method, f"{url.rstrip('/')}{ROUTES}/{path}", self._headers, body, MAX_READ_BYTES + 1, tls=self._tls
        )
        try:
            response = await http_client.send(request, self._timeout_s)
        except http_client.NotSent as error:
            if isinstance(error.cause, ssl.SSLCertVerificationError):
                raise BadInput(error.message, hint="give the server's certificate authority as --ca-file") from None
            raise
        with suppress(AttributeError, KeyError, TypeError, ValueError):
            if response.accepted:
                return parse(response.body)
            record = response.json()
            raise _ERRORS.get(record["kind"], ThreefoldError)(str(record["error"]), hint=str(record["hint"]))
        kind = Unavailable if response.status >= 500 else BadInput  # a proxy answers for a server that is down
        raise kind(f"unexpected response (HTTP {response.status})", hint="--server is the address in [catch_up] listen")
