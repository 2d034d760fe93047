"""The audit pages: access, changes and erasures.

A script loads the access log from the edge. Changes come from the data log, whose hash chains can be verified, and
erasures from the table crm.erasures.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from datetime import date, datetime, time, timedelta
from typing import Annotated, Any, Final
from uuid import UUID
from zoneinfo import ZoneInfo

from fastapi import APIRouter, Query, Request, Response

from threefold_crm.cases import admin_queries
from threefold_crm.clocks import policies
from threefold_crm.erasing import doubted_erasures
from threefold_crm.model.record_types import COMMON_FIELDS, RECORD_TYPES, list_name
from threefold_crm.pages import list_urls
from threefold_crm.pages.query_parameters import OptionalDay, OptionalId, id_or_none, one_of
from threefold_crm.pages.rendering import render
from threefold_crm.pages.staff import require_administrator
from threefold_crm.records import company_settings, related
from threefold_crm.request_context import Connection, CurrentContext, Row

router = APIRouter(include_in_schema=False)
_ACCESS_LABELS: Final = {
    "saw": "Viewed a record",
    "exported": "Exported a list",
    "erased": "Erased a person",
    "records.view": "Viewed past data",
    "records.apply": "Took back a change",
    "signin": "Signed in",
    "signin-failed": "Failed to sign in",
    "signout": "Signed out",
    "enrolled": "Added a device",
    "reenrolled": "Registered a device again",
    "device-revoked": "Revoked a device",
    "person-revoked": "Revoked a user's access",
    "invited": "Invited a user",
    "invitation-withdrawn": "Withdrew an invitation",
    "passkey-added": "Added a passkey",
    "passkey-removed": "Removed a passkey",
    "password-changed": "Changed the password",
    "trimmed": "Deleted old audit entries",
}
_CHANGE_LABELS: Final = {
    "create": "Created",
    "update": "Changed",
    "binned": "Moved to the recycle bin",
    "restored": "Restored",
    "delete": "Deleted permanently",
}
_KINDS_WITHOUT_PAGE: Final = {
    "attachments": "file",
    "office": "office hours",
    "settings": "settings",
}  # records without a page
_LOGGED_KINDS: Final = (*(name for name in RECORD_TYPES if name != "taggings"), *_KINDS_WITHOUT_PAGE)
_MAX_NAMES: Final = 200


@router.get("/admin/audit")
async def audit(  # noqa: PLR0917 - the route's query parameters
    request: Request,
    ctx: CurrentContext,
    user: OptionalId = None,
    what: Annotated[str, one_of(_ACCESS_LABELS)] = "",
    record: str = "",
    since: OptionalDay = None,
    until: OptionalDay = None,
) -> Response:
    """The access log. Its filters are in the URL, so that other pages can link to the entries of a user or a record."""
    require_administrator(ctx.actor)
    async with ctx.read() as connection:
        people = await _people(connection, user)
        days = (await company_settings.read(connection)).audit_days
    context = {
        "what": _ACCESS_LABELS,
        "audit_days": days,
        "people": people,
        "kinds": json.dumps({name: kind.word.capitalize() for name, kind in RECORD_TYPES.items()}),
        "picked": {
            "user": str(user or ""),
            "what": what,
            "record": record.strip()[:300],
            "since": str(since or ""),
            "until": str(until or ""),
        },
    }
    return render(request, "admin/audit.html", context)


@router.get("/admin/audit/names")
async def names(ctx: CurrentContext, ids: Annotated[list[str], Query(alias="id", default_factory=list)]) -> Response:
    """The titles of records in the audit log. The query repeats ``id=<record type>:<uuid>``."""
    require_administrator(ctx.actor)
    wanted: dict[str, set[UUID]] = {}
    for text in ids[:_MAX_NAMES]:
        kind, _, id_ = text.partition(":")
        if kind in RECORD_TYPES and (found := id_or_none(id_)) is not None:
            wanted.setdefault(kind, set()).add(found)
    async with ctx.read() as connection:
        titles = await related.titles(connection, wanted)
    body = json.dumps({str(id_): title for id_, title in titles.items()})
    return Response(body, media_type="application/json", headers={"Cache-Control": "no-store"})


@router.get("/admin/audit/changes")
async def changes(  # noqa: PLR0917 - the route's query parameters
    request: Request,
    ctx: CurrentContext,
    user: OptionalId = None,
    kind: Annotated[str, one_of(_LOGGED_KINDS)] = "",
    did: Annotated[str, one_of(_CHANGE_LABELS)] = "",
    since: OptionalDay = None,
    until: OptionalDay = None,
    before: str | None = None,
) -> Response:
    """Changes to all records. ``since`` and ``until`` are days in the office's time zone; ``until`` is included."""
    require_administrator(ctx.actor)
    async with ctx.read() as connection:
        people = await _people(connection, user)
        zone = (await policies.office_of(connection)).zone
        rows, following = await admin_queries.changes(
            connection,
            kind=kind,
            did=did,
            user=user,
            since=_midnight(since, zone),
            until=_midnight(until and until + timedelta(days=1), zone),
            before=before,
        )
        wanted: dict[str, set[UUID]] = {}
        for row in rows:
            wanted.setdefault(row["kind"], set()).add(row["record_id"])
        files = await admin_queries.files(connection, wanted.pop("attachments", set()))
        titles = await related.titles(connection, {name: ids for name, ids in wanted.items() if name in RECORD_TYPES})
    path = "/admin/audit/changes"
    picked = {"user": str(user or ""), "kind": kind, "did": did, "since": str(since or ""), "until": str(until or "")}
    pairs = [(name, text) for name, text in picked.items() if text]
    context: dict[str, Any] = {
        "rows": [_row_for_page(row, files) for row in rows],
        "titles": titles,
        "people": people,
        "kinds": [("", "All kinds"), *((name, list_name(name).capitalize()) for name in _LOGGED_KINDS)],
        "did": [("", "Everything"), *_CHANGE_LABELS.items()],
        "zone": zone,
        "picked": picked,
        "next_page": list_urls.address(path, pairs, before=following) if following else "",
        "first_page": list_urls.address(path, pairs) if before else "",
    }
    return render(request, "admin/changes.html", context)


async def _people(connection: Connection, user: UUID | None) -> list[tuple[UUID, str]]:
    """The options of the user filter. A selected former user is added to them."""
    people = [(row["id"], row["full_name"]) for row in await related.users(connection)]
    if user is not None and user not in dict(people):
        people += (await related.titles(connection, {"users": [user]})).items()
    return people


def _midnight(day: date | None, zone: str) -> datetime | None:
    return datetime.combine(day, time(), ZoneInfo(zone)) if day else None


def _row_for_page(row: Row, files: Mapping[UUID, Row]) -> Row:
    """A log entry with the labels of its changed fields and the link to its record. Internal fields are left out."""
    kind = RECORD_TYPES.get(row["kind"])
    kept = {each.name for each in COMMON_FIELDS} - {"deleted_at"}
    fields = [name for name in row["changes"] or () if name not in kept] if row["did"] == "update" else []
    labels = [found.title if kind and (found := kind.field(name)) else name.replace("_", " ") for name in fields]
    one = kind.word if kind else _KINDS_WITHOUT_PAGE.get(row["kind"], row["kind"])
    path = f"/records/{row['kind']}/{row['record_id']}" if kind is not None else ""
    name = ""
    if file := files.get(row["record_id"]):  # a file has no page, so link to the record that it is attached to
        path, name = f"/records/{file['record_kind']}/{file['record_id']}", file["name"]
    return {**row, "what": _CHANGE_LABELS[row["did"]], "fields": labels, "one": one, "path": path, "name": name}


@router.get("/admin/audit/erasures")
async def erasures(
    request: Request, ctx: CurrentContext, after: str | None = None, before: str | None = None
) -> Response:
    require_administrator(ctx.actor)
    async with ctx.read() as connection:
        found = await admin_queries.erasures(connection, after, before=before)
        places = [place for row in found.rows for place in row["remaining"] or () if place["id"]]
        wanted = {kind: [UUID(place["id"]) for place in places if place["kind"] == kind] for kind in RECORD_TYPES}
        titles = {str(id_): title for id_, title in (await related.titles(connection, wanted)).items()}
        undecided = await doubted_erasures.undecided(connection)
    pager = list_urls.pager("/admin/audit/erasures", [], found.prev, found.next)
    context = {"rows": found.rows, "titles": titles, "undecided": undecided, **pager}
    return render(request, "admin/erasures.html", context)
