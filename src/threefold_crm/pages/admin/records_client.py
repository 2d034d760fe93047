"""Calls the API of `threefold records serve`, which has the stores and the master key.

The client uses no proxy and follows no redirect, so the token goes only to the configured address.
"""

from __future__ import annotations

import json
from collections.abc import Callable
from typing import Final
from urllib.parse import quote

from threefold.kernel.errors import BadInput, NotFound, Refused, Unavailable
from threefold.kernel.network.http_client import HttpRequest, send
from threefold.ui.web.undo.backend import Json, Texts

_TIMEOUT_S: Final = 20.0
_MAX_RESPONSE_BYTES: Final = 256 << 20
_ERRORS: Final = {400: BadInput, 404: NotFound, 409: Refused}


class RecordsClient:
    """Implements `RecordsBackend` over HTTP."""

    def __init__(self, url: str, read_token: Callable[[], str]) -> None:
        self._url = url.rstrip("/")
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
            response = await send(self._request(path, body), _TIMEOUT_S)
            answer = dict(response.json())
        except (Unavailable, ValueError, TypeError) as error:
            reason = error.message.lower() if isinstance(error, Unavailable) else "invalid response"
            raise Unavailable(
                f"cannot connect to the records service: {reason}",
                hint="ask the server's operator to start `threefold records serve`, or to check [crm] records_url. "
                "If you applied a preview, its outcome is then listed under Applied",
            ) from None
        if (status := response.status) != 200:
            message = answer.get("error", f"the records service answered with status {status}")
            raise _ERRORS.get(status, Unavailable)(message, hint=answer.get("hint", "check [crm] records_url"))
        return answer

    def _request(self, path: str, body: Json | None) -> HttpRequest:
        headers = {"Authorization": f"Bearer {self._read_token()}", "Content-Type": "application/json"}
        method, content = ("GET", None) if body is None else ("POST", json.dumps(body).encode())
        return HttpRequest(method, f"{self._url}/api/v1/{path}", headers, content, _MAX_RESPONSE_BYTES)


def _job_path(job_id: str) -> str:
    return f"jobs/{quote(job_id, safe='')}"
