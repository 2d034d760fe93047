"""The endpoints without a session: enrol a device by an invitation, sign in on it, and at a desk enrol it again.

Except for reading an invitation or the availability, each request needs a proof of the device's key, which is spent
before any data is read. In an outage, a browser's request is refused before it changes anything (commit_probe.py).
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Annotated, Final
from uuid import UUID

from fastapi import APIRouter, Depends, Request
from starlette.responses import Response

from threefold.kernel.errors import Unavailable
from threefold_crm.crm_services import desk_of, is_desk
from threefold_crm.edge import connect_formats, devices, invitations, passkeys, passwords, reenrolment, user_sessions
from threefold_crm.edge.audit import AuditEvent, add
from threefold_crm.edge.authentication import UserSession
from threefold_crm.edge.dpop import Proof
from threefold_crm.edge.edge_components import Edge
from threefold_crm.edge.edge_errors import BadCredentials, TooMany, UnknownDevice
from threefold_crm.edge.headers import RequestHeaders
from threefold_crm.model.crm_errors import Invalid
from threefold_crm.model.permissions import Actor, UserRole
from threefold_crm.request_context import Connection, Row, Tx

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
            await passkeys.keep(tx, user, device, made, name)
        if digest is not None:
            await passwords.keep(tx, user, digest)
        opened = await user_sessions.begin(
            tx, user, device, how="enrolment", bearer=sent.bearer, lifetimes=edge.lifetimes
        )
        actor = _actor(row, user, device)
        way = "passkey" if made else "password" if digest else "none"
        note = AuditEvent("enrolled", actor, "devices", device, edge.caller(request), {"name": name, "with": way})
        await add(tx.connection, note)
        device_cookie = await _device_cookie(request, tx, device)
    session = UserSession(opened.id, actor, row["email"], name, sent.bearer, opened.expires_at)
    return _signed_in(edge, session, opened, 201, device_cookie)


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
    with _noting_failure(request, edge, device["user_id"], device["id"]):
        how = await _check_credentials(edge, sent, proof, device["user_id"])
    async with edge.database.write(Actor(UserRole.CUSTOMER, device["user_id"], device["id"])) as tx:
        return await _open_session(request, tx, proof, "signin", how=how, bearer=sent.bearer)


@router.post("/reenrol/options", dependencies=[Depends(desk_of)])
async def reenrol_options(request: Request, sent: connect_formats.EmptyRequest, edge: AnEdge) -> Response:
    del sent
    await _refuse_in_outage(edge)
    proof = await edge.proven(request)
    return connect_formats.json_response(await edge.passkeys.request_options(proof.thumbprint))


@router.post("/reenrol", dependencies=[Depends(desk_of)])
async def reenrol(request: Request, sent: connect_formats.Reenrolment, edge: AnEdge) -> Response:
    """Enrol a new key at an emergency desk without an invitation, and sign in. reenrolment.py has the rules.

    A password is only checked for the user of the device's cookie, so any other browser learns nothing about users.
    """
    await _refuse_in_outage(edge)
    proof = await edge.proven(request)
    name = devices.plain_name(sent.device)
    request_headers = RequestHeaders(request.scope["headers"])

    if sent.assertion is not None:
        how = "passkey"
        owner = await edge.passkeys.user_of(sent.assertion, proof.thumbprint)
        passkey = passkeys.id_in(sent.assertion)
    else:
        async with edge.database.read() as connection:
            device = await reenrolment.device_of_cookie(connection, request_headers)
        if device is None:
            raise UnknownDevice(
                "the desk does not recognise this browser, so a password is not enough",
                hint=f"use a passkey or the browser of your last sign-in, or {reenrolment.ASK_FOR_INVITATION}",
            )
        owner = device["user_id"]
        passkey = None
        with _noting_failure(request, edge, owner, device["id"]):
            how = await _check_credentials(edge, sent, proof, owner)

    with _noting_failure(request, edge, owner, None):
        async with edge.database.write(Actor(UserRole.CUSTOMER, owner)) as tx:
            await reenrolment.enrol_again(tx, owner, passkey, name, proof, request_headers)
            response = await _open_session(request, tx, proof, "reenrolled", how=how, bearer=False)
    await edge.streams.check()  # the sessions of the former key have ended
    return response


async def _check_credentials(edge: Edge, sent: connect_formats.Credentials, proof: Proof, owner: UUID) -> str:
    """Check the passkey or password of a device's user, and return which it was. Raises BadCredentials, TooMany."""
    if sent.assertion is not None:
        if await edge.passkeys.user_of(sent.assertion, proof.thumbprint) != owner:
            raise BadCredentials("the passkey belongs to another user", hint="use a passkey of this device's user")
        return "passkey"
    if sent.email is None or sent.password is None:
        raise Invalid("a passkey or a password is required", {"assertion": "or e-mail address and password"})
    await passwords.check(edge.database, sent.email, sent.password, owner)
    return "password"


@contextmanager
def _noting_failure(request: Request, edge: Edge, user: UUID, device: UUID | None) -> Iterator[None]:
    """Write a refused sign-in of this user to the audit trail."""
    try:
        yield
    except (BadCredentials, TooMany, UnknownDevice) as error:
        tried = Actor(UserRole.CUSTOMER, user, device)  # the role is not noted
        detail = {"why": error.message}
        edge.audit.note(AuditEvent("signin-failed", tried, "users", user, edge.caller(request), detail))
        raise


async def _open_session(request: Request, tx: Tx, proof: Proof, event: str, *, how: str, bearer: bool) -> Response:
    """Open a session on the device with the proof's key, and write ``event`` to the audit trail."""
    edge = await edge_of(request)
    device = await devices.of_key(tx.connection, proof.thumbprint)  # it may have been revoked since the first check
    owner: UUID = device["user_id"]
    cursor = await tx.connection.execute("SELECT * FROM crm.users WHERE id = %s", (owner,))
    row = await cursor.fetchone()
    if row is None:
        raise BadCredentials("the user no longer exists")

    opened = await user_sessions.begin(tx, owner, device["id"], how=how, bearer=bearer, lifetimes=edge.lifetimes)
    actor = _actor(row, owner, device["id"])
    await add(tx.connection, AuditEvent(event, actor, "users", owner, edge.caller(request), {"with": how}))
    session = UserSession(opened.id, actor, row["email"], device["name"], bearer, opened.expires_at)
    return _signed_in(edge, session, opened, 200, await _device_cookie(request, tx, device["id"]))


async def _device_cookie(request: Request, tx: Tx, device: UUID) -> str:
    """The Set-Cookie header by which an emergency desk recognises this device later; "" in any other CRM."""
    if not is_desk(request):
        return ""
    return await reenrolment.renew_cookie(tx, device, RequestHeaders(request.scope["headers"]))


def _signed_in(
    edge: Edge, session: UserSession, opened: user_sessions.NewSession, status: int, device_cookie: str
) -> Response:
    """The response with the session's token: for a browser in an HttpOnly cookie, for an API client in the body."""
    if session.bearer:
        return connect_formats.json_response({**connect_formats.session_info(session), "token": opened.token}, status)
    response = connect_formats.json_response(connect_formats.session_info(session), status)
    if device_cookie:
        response.headers.append("set-cookie", device_cookie)
    response.headers.append("set-cookie", user_sessions.cookie(opened.token, edge.lifetimes.whole))
    return response


def _actor(row: Row, user: UUID, device: UUID | None) -> Actor:
    return Actor(UserRole(row["role"]), user, device, row["contact_id"], row["full_name"])


async def _methods(connection: Connection, user: UUID) -> list[str]:
    """The sign-in methods that the user has already."""
    held = ["passkey"] if await passkeys.of_user(connection, user) else []
    return held + (["password"] if await passwords.of_user(connection, user) else [])
