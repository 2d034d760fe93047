"""The interface between the pages and the records service. Its values are the JSON of docs/reference/records-api.md."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Protocol

Json = dict[str, Any]
Texts = Mapping[str, str]


class RecordsBackend(Protocol):
    """Runs jobs, in this process or over HTTP. All methods raise ThreefoldError.

    ``author`` has a ``name``, and in the CRM the ids ``user`` and ``device``.
    """

    async def start(self, kind: str, fields: Texts, author: Texts) -> Json:
        """Start a query or a preview. Invalid fields give a failed job."""
        ...

    async def job(self, job_id: str) -> Json: ...

    async def apply(self, preview_id: str, author: Texts) -> Json:
        """Apply the request of a preview. A repeated call returns the job of the first one."""
        ...

    async def cancel(self, job_id: str) -> Json: ...

    async def audit(self) -> list[Json]: ...


class LoginBackend(RecordsBackend, Protocol):
    """A backend that also accepts the login of a database role, for a job whose error has ``login``."""

    async def start(self, kind: str, fields: Texts, author: Texts, after: str = "") -> Json:
        """Start a query or a preview, with the login of the job ``after`` if that still has one."""
        ...

    async def log_in(self, job_id: str, role: str, password: str, author: Texts) -> Json:
        """Repeat a failed job with this login. An apply is repeated as a preview."""
        ...
