"""The JSON API that the CRM calls (docs/reference/records-api.md). access.py checks the token."""

from __future__ import annotations

from fastapi import APIRouter
from pydantic import BaseModel, ConfigDict, Field

from threefold.features.undo.web.access import API_PREFIX
from threefold.features.undo.web.queries import JobKind
from threefold.ui.web.undo.backend import Json, LoginBackend

_OPTIONAL_UUID = r"^([0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12})?$"


class _Body(BaseModel):
    model_config = ConfigDict(extra="forbid", str_min_length=0)  # a length limit also rejects unpaired surrogates


class _Author(_Body):
    name: str = Field(max_length=500, pattern=r"^[^\x00]+$")
    user: str = Field(default="", pattern=_OPTIONAL_UUID)
    device: str = Field(default="", pattern=_OPTIONAL_UUID)


class _Apply(_Body):
    author: _Author


class _Login(_Body):
    role: str = Field(max_length=500)
    password: str = Field(repr=False)
    author: _Author


class _Start(_Body):
    kind: JobKind
    fields: dict[str, str] = Field(default_factory=dict)
    author: _Author


def api_router(backend: LoginBackend) -> APIRouter:
    """Build the routes of the JSON API, each of which passes its request on to ``backend``."""
    router = APIRouter(prefix=API_PREFIX)

    @router.post("/jobs")
    async def start(body: _Start) -> Json:
        return await backend.start(body.kind, body.fields, body.author.model_dump())

    @router.get("/jobs/{job_id}")
    async def job(job_id: str) -> Json:
        return await backend.job(job_id)

    @router.post("/jobs/{job_id}/apply")
    async def apply(job_id: str, body: _Apply) -> Json:
        return await backend.apply(job_id, body.author.model_dump())

    @router.post("/jobs/{job_id}/login")
    async def log_in(job_id: str, body: _Login) -> Json:
        return await backend.log_in(job_id, body.role, body.password, body.author.model_dump())

    @router.post("/jobs/{job_id}/cancel")
    async def cancel(job_id: str) -> Json:
        return await backend.cancel(job_id)

    @router.get("/audit")
    async def audit() -> Json:
        return {"entries": await backend.audit()}

    return router
