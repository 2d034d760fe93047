"""Helpers for the employees' and administrators' pages: path parameters, forms, permissions and messages.

These pages write a change first and then read the page's data again. So no page is rendered inside a transaction, and a
repeated request shows the current state.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any, Final
from urllib.parse import quote
from uuid import UUID

from fastapi import Request, Response
from starlette.datastructures import FormData, UploadFile

from threefold.kernel.errors import NotFound
from threefold.kernel.output.words import sentence
from threefold_crm.model.crm_errors import Forbidden, Invalid
from threefold_crm.model.permissions import Actor
from threefold_crm.model.record_types import CASES, RECORD_TYPES, RecordType
from threefold_crm.pages.query_parameters import id_or_none
from threefold_crm.records import related
from threefold_crm.request_context import Connection

_SHORT_LISTS: Final = ("teams", "tags")  # few enough for a plain select field


@dataclass(frozen=True, slots=True)
class ReferenceChoices:
    """The options of reference fields, and the titles of referenced records by id."""

    staff: list[tuple[UUID, str]] = field(default_factory=list)
    teams: list[tuple[UUID, str]] = field(default_factory=list)
    tags: list[tuple[UUID, str]] = field(default_factory=list)
    titles: related.Titles = field(default_factory=dict)

    def of(self, refers: str) -> list[tuple[UUID, str]] | None:
        """The options for a reference to that record type. None: too many to list, so the page searches (picker.js)."""
        return {"users": self.staff, "teams": self.teams, "tags": self.tags}.get(refers)


async def choices(connection: Connection, kind: RecordType, titles: related.Titles) -> ReferenceChoices:
    refers = {each.refers for each in kind.fields}
    people = [(row["id"], row["full_name"]) for row in await related.staff(connection)] if "users" in refers else []
    lists = {name: await related.small(connection, RECORD_TYPES[name]) for name in _SHORT_LISTS if name in refers}
    return ReferenceChoices(people, lists.get("teams", []), lists.get("tags", []), titles)


def kind_of(name: str) -> RecordType:
    kind = RECORD_TYPES.get(name)
    if kind is None:
        raise NotFound("unknown record type", hint="choose one in the side bar")
    return kind


def case_of(name: str) -> RecordType:
    if name not in CASES:
        raise NotFound("this action needs an issue", hint="open an issue")
    return RECORD_TYPES[name]


def id_of(text: str) -> UUID:
    """Parse a record id. A malformed id gives 404."""
    found = id_or_none(text)
    if found is None:
        raise NotFound("record not found", hint="it may have been deleted permanently, or the URL is incomplete")
    return found


def version_of(text: str) -> int:
    """The record version that a form was loaded with. It prevents overwriting another user's change."""
    if not (text.isascii() and text.isdigit() and len(text) < 10):
        raise Invalid("the form has no valid record version", hint="open the record again")
    return int(text)


async def form_of(request: Request) -> FormData:
    return await request.form(max_files=4, max_fields=1000)


def text_fields(form: FormData) -> dict[str, str]:
    """The text fields of a form. The last value of a repeated field counts."""
    return {name: value for name, value in form.multi_items() if not isinstance(value, UploadFile)}


def require_staff(actor: Actor) -> None:
    """Hide a page from customers, for pages that no operation in permissions.py covers."""
    if actor.is_customer:
        raise NotFound("page not found", hint="your issues are on the start page")


def require_administrator(actor: Actor) -> None:
    require_staff(actor)
    if not actor.is_administrator:
        raise Forbidden("only administrators may do this", hint="ask an administrator")


def with_message(response: Response, text: str, undo: str = "") -> Response:
    """Show a short message on the page. ``undo``: the URL that undoes the change (employee.js)."""
    response.headers["Threefold-Message"] = quote(text)
    if undo:
        response.headers["Threefold-Undo"] = undo
    return response


def error_alert(error: Exception) -> dict[str, Any]:
    """The error and its hint, for the alert above a form."""
    return {"text": sentence(str(error)), "hint": sentence(getattr(error, "hint", ""))}
