"""The endpoints without a session: enrol a device by an invitation, and sign in on an enrolled device.

Except for reading an invitation or the availability, each request needs a proof of the device's key, which is spent
before any data is read. In an outage, a browser's request is refused before it changes anything (commit_probe.py).
"""

from __future__ import annotations

from typing import Annotated, Final
from uuid import UUID

from fastapi import APIRouter, Depends, Request
from starlette.responses import Response

from threefold.kernel.errors import Unavailable
from threefold_crm.edge import connect_formats, devices, invitations, passkeys, passwords, user_sessions
from threefold_crm.edge.audit import AuditEvent, add
from threefold_crm.edge.authentication import UserSession
from threefold_crm.edge.edge_components import Edge
from threefold_crm.edge.edge_errors import BadCredentials, TooMany
from threefold_crm.model.crm_errors import Invalid
from threefold_crm.model.permissions import Actor, UserRole
from threefold_crm.request_context import Connection, Row

router = APIRouter()

_SIGN_IN_PATIENCE_S: Final = 3.0  # a slow commit is no reason to refuse a sign-in
_NOTICE_PATIENCE_S: Final = 0.5  # a notice prevents nothing
_NOTICE_REUSE_S: Final = 1.0  # limits the commits that visitors can cause


async def edge_of(request: Request) -> Edge:
    edge: Edge = request.app.state.edge
    return edge


AnEdge = Annotated[Edge, Depends(edge_of)]


@router.get("/availability")
async def availability(edge: AnEdge) -> Response:
    """Tell a page why nothing can be saved. Signing in works unless ``outage`` is set, also in read-only mode."""
    outage = await edge.probe.outage(patience_s=_NOTICE_PATIENCE_S, reuse_s=_NOTICE_REUSE_S)
    return connect_formats.json_response(
        {"outage": outage and outage.name.lower(), "detail": outage and outage.value, "read_only": edge.mode.on}
    )


async def _refuse_in_outage(edge: Edge, *, bearer: bool = False) -> None:
    """Raise Unavailable with the cause if commits fail or wait. An API client (``bearer``) waits for its commit."""
    if not bearer and (outage := await edge.probe.outage(patience_s=_SIGN_IN_PATIENCE_S)):
        raise Unavailable(f"cannot sign in: {outage}", hint="try again later")


@router.post("/invitation")
async def look_at_invitation(sent: connect_formats.TokenRequest, edge: AnEdge) -> Response:
    async with edge.database.read() as connection:
        row = await invitations.find_open(connection, sent.token)
        methods = await _methods(connection, row["user_id"])
    fields = connect_formats.pick(row, "email", "role", "expires_at")
    return connect_formats.json_response({"name": row["full_name"], **fields, "methods": methods, "title": edge.title})


@router.post("/enrol/options")
async def enrol_options(request: Request, sent: connect_formats.TokenRequest, edge: AnEdge) -> Response:
    await _refuse_in_outage(edge)
    proof = await edge.proven(request)
    async with edge.database.read() as connection:
        row = await invitations.find_open(connection, sent.token)
    return connect_formats.json_response(
        await edge.passkeys.creation_options(row["user_id"], row["full_name"], row["email"], proof.thumbprint)
    )


@router.post("/enrol")
async def enrol(request: Request, sent: connect_formats.Enrolment, edge: AnEdge) -> Response:
    """Enrol a device and open a session. The checks and the slow hashing come before the transaction."""
    await _refuse_in_outage(edge, bearer=sent.bearer)
    proof = await edge.proven(request)
    name = devices.plain_name(sent.device)
    async with edge.database.read() as connection:
        row = await invitations.find_open(connection, sent.token)
        methods = await _methods(connection, row["user_id"])
    user: UUID = row["user_id"]
    if sent.registration is None and sent.password is None and not methods:
        raise Invalid("there is no way to sign in yet", {"registration": "make a passkey, or give a password"})
    made = (
        await edge.passkeys.verify_registration(sent.registration, user, proof.thumbprint)
        if sent.registration
        else None
    )
    digest = None if sent.password is None else await passwords.hashed(sent.password)
    actor = _actor(row, user, None)
    async with edge.database.write(actor) as tx:
        device = tx.new_id()
        await devices.enrol(tx, device, user, name, proof)
        await invitations.claim(tx, sent.token, device)
        if made is not None:
            await passkeys.keep(tx, user, made, name)
        if digest is not None:
            await passwords.keep(tx, user, digest)
        opened = await user_sessions.begin(
            tx, user, device, how="enrolment", bearer=sent.bearer, lifetimes=edge.lifetimes
        )
        actor = _actor(row, user, device)
        way = "passkey" if made else "password" if digest else "none"
        note = AuditEvent("enrolled", actor, "devices", device, edge.caller(request), {"name": name, "with": way})
        await add(tx.connection, note)
    return _signed_in(
        edge, UserSession(opened.id, actor, row["email"], name, sent.bearer, opened.expires_at), opened, 201
    )


@router.post("/signin/options")
async def signin_options(request: Request, sent: connect_formats.EmptyRequest, edge: AnEdge) -> Response:
    del sent
    await _refuse_in_outage(edge)
    proof = await edge.proven(request)
    async with edge.database.read() as connection:
        await devices.of_key(connection, proof.thumbprint)
    return connect_formats.json_response(await edge.passkeys.request_options(proof.thumbprint))


@router.post("/signin")
async def signin(request: Request, sent: connect_formats.Signin, edge: AnEdge) -> Response:
    """Sign in with a passkey or a password.

    The device is checked first, so a request from an unknown device learns nothing about users and passwords.
    """
    await _refuse_in_outage(edge, bearer=sent.bearer)
    proof = await edge.proven(request)
    async with edge.database.read() as connection:
        device = await devices.of_key(connection, proof.thumbprint)
    owner: UUID = device["user_id"]
    try:
        if sent.assertion is not None:
            how = "passkey"
            if await edge.passkeys.user_of(sent.assertion, proof.thumbprint) != owner:
                raise BadCredentials("the passkey belongs to another user", hint="use a passkey of this device's user")
        elif sent.email is not None and sent.password is not None:
            how = "password"
            await passwords.check(edge.database, sent.email, sent.password, owner)
        else:
            raise Invalid("a passkey or a password is required", {"assertion": "or e-mail address and password"})
    except (BadCredentials, TooMany) as error:
        tried = Actor(UserRole.CUSTOMER, owner, device["id"])  # the role is not noted
        detail = {"why": error.message}
        edge.audit.note(AuditEvent("signin-failed", tried, "users", owner, edge.caller(request), detail))
        raise
    async with edge.database.write(Actor(UserRole.CUSTOMER, owner, device["id"])) as tx:
        again = await devices.of_key(tx.connection, proof.thumbprint)  # it may have been revoked since the first check
        cursor = await tx.connection.execute("SELECT * FROM crm.users WHERE id = %s", (again["user_id"],))
        row = await cursor.fetchone()
        if row is None:
            raise BadCredentials("the user no longer exists")
        opened = await user_sessions.begin(
            tx, owner, again["id"], how=how, bearer=sent.bearer, lifetimes=edge.lifetimes
        )
        actor = _actor(row, owner, again["id"])
        await add(tx.connection, AuditEvent("signin", actor, "users", owner, edge.caller(request), {"with": how}))
    session = UserSession(opened.id, actor, row["email"], again["name"], sent.bearer, opened.expires_at)
    return _signed_in(edge, session, opened, 200)


def _signed_in(edge: Edge, session: UserSession, opened: user_sessions.NewSession, status: int) -> Response:
    """The response with the session's token: for a browser in an HttpOnly cookie, for an API client in the body."""
    if session.bearer:
        return connect_formats.json_response({**connect_formats.session_info(session), "token": opened.token}, status)
    response = connect_formats.json_response(connect_formats.session_info(session), status)
    response.headers.append("set-cookie", user_sessions.cookie(opened.token, edge.lifetimes.whole))
    return response


def _actor(row: Row, user: UUID, device: UUID | None) -> Actor:
    return Actor(UserRole(row["role"]), user, device, row["contact_id"], row["full_name"])


async def _methods(connection: Connection, user: UUID) -> list[str]:
    """The sign-in methods that the user has already."""
    held = ["passkey"] if await passkeys.of_user(connection, user) else []
    return held + (["password"] if await passwords.of_user(connection, user) else [])
