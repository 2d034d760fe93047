"""The /connect endpoints for a user's own devices, sessions, passkeys and password.

docs/reference/connect.md describes them for authors of clients. The endpoints without a session are in
signin_routes.py, those for managing other users in people_routes.py. They do not use `RequestContext.write`, because it
stores the answers, which may contain the secrets of invitations.
"""

from __future__ import annotations

from base64 import urlsafe_b64encode
from typing import Annotated
from uuid import UUID

from fastapi import APIRouter, Depends, Request
from starlette.responses import Response
from webauthn import base64url_to_bytes

from threefold.kernel.errors import NotFound
from threefold_crm.edge import connect_formats, devices, invitations, passkeys, passwords, user_sessions
from threefold_crm.edge.audit import AuditEvent, add
from threefold_crm.edge.authentication import UserSession
from threefold_crm.edge.edge_components import Edge
from threefold_crm.edge.edge_context import EdgeRequestContext
from threefold_crm.edge.signin_routes import AnEdge
from threefold_crm.model.crm_errors import Invalid
from threefold_crm.request_context import Row, Tx

router = APIRouter()


async def session_of(request: Request) -> UserSession:
    ctx: EdgeRequestContext = request.state.ctx
    return ctx.session


ASession = Annotated[UserSession, Depends(session_of)]


@router.get("/me")
async def me(session: ASession) -> Response:
    return connect_formats.json_response(connect_formats.session_info(session))


@router.post("/signout")
async def signout(session: ASession, edge: AnEdge) -> Response:
    async with edge.database.write(session.actor) as tx:
        await user_sessions.end(tx, user_of(session), session.id)
        await add(tx.connection, AuditEvent("signout", session.actor, "users", session.actor.user))
    await edge.streams.check()
    response = connect_formats.no_content()
    response.headers.append("set-cookie", user_sessions.no_cookie())
    return response


@router.get("/devices")
async def my_devices(session: ASession, edge: AnEdge) -> Response:
    async with edge.database.read() as connection:
        rows = await devices.of_user(connection, user_of(session))
    return connect_formats.json_response(connect_formats.devices_json(rows, session.actor.device))


@router.post("/devices/invitation")
async def invite_my_device(sent: connect_formats.EmptyRequest, session: ASession, edge: AnEdge) -> Response:
    del sent
    async with edge.database.write(session.actor) as tx:
        invited = await invitations.invite(tx, user_of(session), invitations.OWN_LIFETIME)
    return invited_answer(edge, invited)


@router.post("/devices/{device}/name")
async def name_device(device: UUID, sent: connect_formats.NameRequest, session: ASession, edge: AnEdge) -> Response:
    async with edge.database.write(session.actor) as tx:
        row = await devices.rename(tx, user_of(session), device, sent.name)
    return connect_formats.json_response(connect_formats.device_json(row, session.actor.device))


@router.post("/devices/{device}/revoke")
async def revoke_device(device: UUID, session: ASession, edge: AnEdge) -> Response:
    async with edge.database.write(session.actor) as tx:
        row = await devices.revoke(tx, user_of(session), device)
    await edge.streams.check()
    return connect_formats.json_response(connect_formats.device_json(row, session.actor.device))


@router.get("/sessions")
async def my_sessions(session: ASession, edge: AnEdge) -> Response:
    async with edge.database.read() as connection:
        rows = await user_sessions.of_user(connection, user_of(session))
    return connect_formats.json_response({"sessions": [{**row, "this": row["id"] == session.id} for row in rows]})


@router.post("/sessions/{ended}/end")
async def end_session(ended: UUID, session: ASession, edge: AnEdge) -> Response:
    async with edge.database.write(session.actor) as tx:
        await user_sessions.end(tx, user_of(session), ended)
        await add(tx.connection, AuditEvent("signout", session.actor, "users", session.actor.user))
    await edge.streams.check()
    return connect_formats.no_content()


@router.get("/passkeys")
async def my_passkeys(session: ASession, edge: AnEdge) -> Response:
    async with edge.database.read() as connection:
        rows = await passkeys.of_user(connection, user_of(session))
    return connect_formats.json_response({"passkeys": [_passkey(row) for row in rows]})


@router.post("/passkeys/options")
async def passkey_options(
    sent: connect_formats.EmptyRequest, request: Request, session: ASession, edge: AnEdge
) -> Response:
    del sent
    key = await _thumbprint(request, session, edge)
    options = await edge.passkeys.creation_options(user_of(session), session.actor.name, session.email, key)
    return connect_formats.json_response(options)


@router.post("/passkeys")
async def add_passkey(sent: connect_formats.NewPasskey, request: Request, session: ASession, edge: AnEdge) -> Response:
    user = user_of(session)
    made = await edge.passkeys.verify_registration(sent.registration, user, await _thumbprint(request, session, edge))
    async with edge.database.write(session.actor) as tx:
        await passkeys.keep(tx, user, session.actor.device, made, sent.name)
        await _note(tx, "passkey-added", sent.name)
        rows = await passkeys.of_user(tx.connection, user)
    return connect_formats.json_response(next(_passkey(row) for row in rows if row["id"] == made.id), 201)


@router.post("/passkeys/{passkey}/remove")
async def remove_passkey(passkey: str, session: ASession, edge: AnEdge) -> Response:
    try:
        known = base64url_to_bytes(passkey)
    except ValueError:
        raise NotFound("passkey not found") from None
    async with edge.database.write(session.actor) as tx:
        await passkeys.remove(tx, user_of(session), known)
        await _note(tx, "passkey-removed", "")
    return connect_formats.no_content()


@router.get("/password")
async def my_password(session: ASession, edge: AnEdge) -> Response:
    async with edge.database.read() as connection:
        row = await passwords.of_user(connection, user_of(session))
    return connect_formats.json_response({"set": row is not None, "changed_at": row["changed_at"] if row else None})


@router.post("/password")
async def change_password(sent: connect_formats.NewPassword, session: ASession, edge: AnEdge) -> Response:
    """Change the password. The current one is required: an unattended device must not suffice to lock the user out."""
    user = user_of(session)
    async with edge.database.read() as connection:
        row = await passwords.of_user(connection, user)
    passwords.acceptable(sent.new)
    if row is not None:
        if sent.current is None:
            raise Invalid("the current password is missing", {"current": "your current password"})
        await passwords.check(edge.database, session.email, sent.current, user)
    digest = await passwords.hashed(sent.new)
    async with edge.database.write(session.actor) as tx:
        await passwords.keep(tx, user, digest)
        await user_sessions.end_all(tx, user, but=session.id)
        await _note(tx, "password-changed", "")
    await edge.streams.check()
    return connect_formats.no_content()


def user_of(session: UserSession) -> UUID:
    """The id of the session's user."""
    assert session.actor.user is not None  # noqa: S101 - a session always has a user
    return session.actor.user


def invited_answer(edge: Edge, invited: invitations.IssuedInvitation) -> Response:
    fields = {"id": invited.id, "url": link(edge, invited.token), "expires_at": invited.expires_at}
    return connect_formats.json_response({**fields, "user": connect_formats.person_json(invited.person)}, 201)


async def invitation_link(edge: Edge, tx: Tx, user: UUID) -> str:
    """Invite a user within a page's transaction. The link is a secret: it must stay out of the stored reply."""
    return link(edge, (await invitations.invite(tx, user)).token)


def link(edge: Edge, token: str) -> str:
    return f"{edge.origin.url}/join#{token}"


async def _thumbprint(request: Request, session: UserSession, edge: Edge) -> str:
    """The thumbprint of the key of the session's device, which signed this request's proof."""
    del request
    async with edge.database.read() as connection:
        cursor = await connection.execute("SELECT thumbprint FROM edge.devices WHERE id = %s", (session.actor.device,))
        row = await cursor.fetchone()
    return row["thumbprint"] if row else ""


async def _note(tx: Tx, what: str, name: str) -> None:
    await add(tx.connection, AuditEvent(what, tx.actor, "users", tx.actor.user, detail={"name": name} if name else {}))


def _passkey(row: Row) -> dict[str, object]:
    return {**row, "id": urlsafe_b64encode(row["id"]).rstrip(b"=").decode()}
