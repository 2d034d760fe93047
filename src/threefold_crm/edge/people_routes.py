"""The /connect endpoints for managing other users: invitations, devices, revocation, and the audit trail."""

from __future__ import annotations

from datetime import timedelta
from typing import Annotated
from uuid import UUID

from fastapi import APIRouter, Query
from pydantic import AwareDatetime
from starlette.responses import Response

from threefold.kernel.errors import NotFound
from threefold_crm.edge import audit, connect_formats, devices, invitations
from threefold_crm.edge.account_routes import ASession, invited_answer
from threefold_crm.edge.authentication import UserSession
from threefold_crm.edge.signin_routes import AnEdge
from threefold_crm.model.crm_errors import Forbidden, Invalid
from threefold_crm.request_context import Row

router = APIRouter()


@router.post("/invitations")
async def make_invitation(sent: connect_formats.NewInvitation, session: ASession, edge: AnEdge) -> Response:
    _require_employee(session)
    lifetime = timedelta(hours=sent.hours)
    new = {name: value for name in ("full_name", "email", "role") if (value := getattr(sent, name)) is not None}
    if (sent.contact_id is not None) + (sent.user_id is not None) + bool(new) != 1:
        raise Invalid("no user to invite", {"user_id": "this, contact_id, or a name, an e-mail address and a role"})
    if new and len(new) < 3:
        missing = {name: "is required for a new user" for name in ("full_name", "email", "role") if name not in new}
        raise Invalid("the new user is incomplete", missing)
    if sent.team_id is not None:
        new["team_id"] = str(sent.team_id)
    async with edge.database.write(session.actor) as tx:
        if sent.contact_id is not None:
            invited = await invitations.invite_contact(tx, sent.contact_id, lifetime)
        elif sent.user_id is not None:
            invited = await invitations.invite(tx, sent.user_id, lifetime)
        else:
            invited = await invitations.invite_new(tx, new, lifetime)
    return invited_answer(edge, invited)


@router.get("/invitations")
async def list_invitations(session: ASession, edge: AnEdge) -> Response:
    _require_employee(session)
    async with edge.database.read() as connection:
        rows = await invitations.listing(connection, session.actor)
    return connect_formats.json_response({"invitations": [_invitation(row) for row in rows]})


@router.post("/invitations/{invitation}/withdraw")
async def withdraw_invitation(invitation: UUID, session: ASession, edge: AnEdge) -> Response:
    _require_employee(session)
    async with edge.database.write(session.actor) as tx:
        row = await invitations.withdraw(tx, invitation)
    return connect_formats.json_response(_invitation(row))


@router.get("/people")
async def list_people(session: ASession, edge: AnEdge) -> Response:
    _require_administrator(session)
    async with edge.database.read() as connection:
        cursor = await connection.execute(
            """SELECT u.id, u.full_name AS name, u.email, u.role, u.active, count(d.id) AS devices,
                      max(d.seen_at) AS seen_at
               FROM crm.users u LEFT JOIN edge.devices d ON d.user_id = u.id AND d.revoked_at IS NULL
               WHERE u.deleted_at IS NULL GROUP BY u.id
               ORDER BY u.role = 'customer', u.role, u.full_name, u.id LIMIT 1000"""
        )
        rows = await cursor.fetchall()
    return connect_formats.json_response({"people": rows})


@router.get("/people/{user}/devices")
async def devices_of(user: UUID, session: ASession, edge: AnEdge) -> Response:
    _require_administrator(session)
    async with edge.database.read() as connection:
        rows = await devices.of_user(connection, user)
    return connect_formats.json_response(connect_formats.devices_json(rows, session.actor.device))


@router.post("/people/{user}/devices/{device}/revoke")
async def revoke_device_of(user: UUID, device: UUID, session: ASession, edge: AnEdge) -> Response:
    _require_administrator(session)
    async with edge.database.write(session.actor) as tx:
        row = await devices.revoke(tx, user, device)
    await edge.streams.check()
    return connect_formats.json_response(connect_formats.device_json(row, session.actor.device))


@router.post("/people/{user}/revoke")
async def revoke_person(user: UUID, session: ASession, edge: AnEdge) -> Response:
    """Revoke all devices, sessions and invitations of a user. To exclude the user permanently, deactivate them."""
    _require_administrator(session)
    async with edge.database.write(session.actor) as tx:
        cursor = await tx.connection.execute("SELECT FROM crm.users WHERE id = %s", (user,))
        if not cursor.rowcount:
            raise NotFound("user not found")
        revoked, ended = await devices.revoke_all(tx, user)
    await edge.streams.check()
    return connect_formats.json_response({"devices": revoked, "sessions": ended})


@router.get("/audit")
async def read_audit(  # noqa: PLR0913, PLR0917 - the route's query parameters
    session: ASession,
    edge: AnEdge,
    after: Annotated[int | None, Query(ge=1, le=2**62)] = None,
    user: UUID | None = None,
    what: Annotated[str, Query(max_length=60, pattern=r"^[a-z.-]*$")] = "",
    record: UUID | None = None,
    since: AwareDatetime | None = None,
    until: AwareDatetime | None = None,
    limit: Annotated[int, Query(ge=1, le=200)] = 100,
) -> Response:
    _require_administrator(session)
    when = {"since": since, "until": until}
    async with edge.database.read() as connection:
        rows = await audit.entries(connection, before=after, user=user, what=what, record=record, **when, limit=limit)
    following = rows[-1]["id"] if len(rows) == limit else None
    return connect_formats.json_response({"entries": rows, "next": following})


def _require_employee(session: UserSession) -> None:
    if session.actor.is_customer:
        raise NotFound("there is nothing at this address")


def _require_administrator(session: UserSession) -> None:
    _require_employee(session)
    if not session.actor.is_administrator:
        raise Forbidden("only administrators can do that", hint="ask an administrator")


def _invitation(row: Row) -> dict[str, object]:
    fields = connect_formats.pick(row, "id", "user_id", "email", "role", "made_by", "made_at", "expires_at", "state")
    return {**fields, "name": row["full_name"]}
