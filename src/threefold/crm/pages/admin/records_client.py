"""Calls the API of `threefold records serve`, which has the stores and the master key.

The client uses no proxy and follows no redirect, so the token goes only to the configured address.
"""

from __future__ import annotations

import asyncio
import json
from collections.abc import Callable
from contextlib import closing
from http.client import HTTPConnection, HTTPException, HTTPSConnection
from typing import Final
from urllib.parse import quote, urlsplit

from threefold.kernel.errors import BadInput, NotFound, Refused, Unavailable
from threefold.ui.web.undo_backend import Json, Texts

_TIMEOUT_S: Final = 20.0
_ERRORS: Final = {400: BadInput, 404: NotFound, 409: Refused}


class RecordsClient:
    """Implements `RecordsBackend` over HTTP."""

    def __init__(self, url: str, read_token: Callable[[], str]) -> None:
        self._url = urlsplit(url)
        self._read_token = read_token

    async def start(self, kind: str, fields: Texts, author: Texts) -> Json:
        return await self._call("jobs", {"kind": kind, "fields": dict(fields), "author": dict(author)})

    async def job(self, job_id: str) -> Json:
        return await self._call(_job_path(job_id))

    async def apply(self, preview_id: str, author: Texts) -> Json:
        return await self._call(f"{_job_path(preview_id)}/apply", {"author": dict(author)})

    async def cancel(self, job_id: str) -> Json:
        return await self._call(f"{_job_path(job_id)}/cancel", {})

    async def audit(self) -> list[Json]:
        return list((await self._call("audit"))["entries"])

    async def _call(self, path: str, body: Json | None = None) -> Json:
        """GET, or POST with a body."""
        try:
            status, answer = await asyncio.to_thread(self._exchange, path, body)
        except (OSError, HTTPException, ValueError, TypeError) as error:
            reason = (error.strerror or "timed out").lower() if isinstance(error, OSError) else "invalid response"
            raise Unavailable(
                f"cannot connect to the records service: {reason}",
                hint="ask the server's operator to start `threefold records serve`, or to check [crm] records_url. "
                "If you applied a preview, its outcome is then listed under Applied",
            ) from None
        if status != 200:
            message = answer.get("error", f"the records service answered with status {status}")
            raise _ERRORS.get(status, Unavailable)(message, hint=answer.get("hint", "check [crm] records_url"))
        return answer

    def _exchange(self, path: str, body: Json | None) -> tuple[int, Json]:
        connect = HTTPSConnection if self._url.scheme == "https" else HTTPConnection
        headers = {"Authorization": f"Bearer {self._read_token()}", "Content-Type": "application/json"}
        method, content = ("GET", None) if body is None else ("POST", json.dumps(body))
        with closing(connect(self._url.netloc, timeout=_TIMEOUT_S)) as connection:
            connection.request(method, f"{self._url.path.rstrip('/')}/api/v1/{path}", content, headers)
            response = connection.getresponse()
            return response.status, dict(json.load(response))


def _job_path(job_id: str) -> str:
    return f"jobs/{quote(job_id, safe='')}"
