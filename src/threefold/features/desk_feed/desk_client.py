"""The site's client of its emergency desk (kernel/protocols/desk_protocol.py), and what it sends besides feeds.

That is the site's heartbeat, and the test of the desk's mail server.
"""

from __future__ import annotations

import json
import ssl
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import asdict, dataclass, field
from http import HTTPStatus
from typing import Any, Final
from urllib.parse import urlencode

from threefold.health.alerts.alerts_wiring import connection_tests
from threefold.kernel.errors import BadInput, Refused, ThreefoldError, Unavailable
from threefold.kernel.network import http_client
from threefold.kernel.network.tls import client_context
from threefold.kernel.parsing.json_records import from_json
from threefold.kernel.protocols import desk_protocol
from threefold.kernel.protocols.desk_protocol import DeskState, FeedResult, SendingSite, SiteHeartbeat
from threefold.protect.reports.leader_beacon import LeaderStatus
from threefold.settings.sections.sections import Settings

_TIMEOUT_S: Final = 10.0
_FEED_TIMEOUT_S: Final = 1800.0
_MAX_ANSWER_BYTES: Final = 2**16
_IF_AWAY: Final = "check that `threefold up` runs at the desk, and that this machine reaches its address"


@dataclass(frozen=True, slots=True)
class DeskClient:
    """One desk. Each method raises Unavailable, BadInput for a wrong key or address, and Refused for another site."""

    url: str
    key: str = field(repr=False)
    tls: ssl.SSLContext | None = None

    async def state(self) -> DeskState:
        """Ask what the desk knows of its site. This does not count as a heartbeat."""
        return from_json(DeskState, await self._ask("GET", desk_protocol.STATE_PATH, {}))

    async def keeps_left_out_rows(self) -> bool:
        """Ask whether the desk knows the marks of a feed. Release 0.4.0 takes a row that is left out as gone."""
        return desk_protocol.KNOWS_MARKS in await self._ask("GET", desk_protocol.STATE_PATH, {})

    async def beat(self, sender: SendingSite, heartbeat: SiteHeartbeat) -> DeskState:
        """Tell the desk that the database runs."""
        body = json.dumps(asdict(heartbeat)).encode()
        return from_json(DeskState, await self._ask("POST", desk_protocol.HEARTBEAT_PATH, asdict(sender), body))

    async def feed(
        self, sender: SendingSite, digest: str, body: bytes, *, is_agreed: bool, failure: str = ""
    ) -> FeedResult:
        """Bring the desk up to date. The rows are only sent if its last feed had another digest.

        ``failure`` says what the feed lacks. The desk then keeps reporting a failed feed.
        """
        parameters = asdict(sender) | {"digest": digest, "is_agreed": is_agreed, "failure": failure}
        answer = await self._ask("POST", desk_protocol.ROWS_PATH, parameters, b"", _FEED_TIMEOUT_S)
        if answer.get("needs_rows"):
            answer = await self._ask("POST", desk_protocol.ROWS_PATH, parameters, body, _FEED_TIMEOUT_S)
        return from_json(FeedResult, answer)

    async def _ask(
        self,
        method: str,
        path: str,
        parameters: Mapping[str, object],
        body: bytes | None = None,
        timeout_s: float = _TIMEOUT_S,
    ) -> Mapping[str, Any]:
        url = f"{self.url}{path}?{urlencode(parameters)}"
        media_type = "application/octet-stream" if path == desk_protocol.ROWS_PATH else "application/json"
        headers = {"Authorization": f"Bearer {self.key}", "Content-Type": media_type}
        request = http_client.HttpRequest(method, url, headers, body, _MAX_ANSWER_BYTES, tls=self.tls, proxy=True)
        try:
            response = await http_client.send(request, timeout_s)
        except Unavailable as error:
            cause = error.cause if isinstance(error, http_client.NotSent) else None
            hint = _IF_AWAY
            if isinstance(cause, ssl.SSLCertVerificationError):
                hint = "for an own certificate authority, set [desk] ca_file"
            elif isinstance(cause, ssl.SSLError) and cause.reason == "WRONG_VERSION_NUMBER":
                hint = "that port serves no TLS; give the address as `threefold up` prints it at the desk"
            message = f"cannot reach the desk at {self.url}: {error.message}"
            raise Unavailable(message, hint=hint) from None
        answer = _object_in(response)
        if response.accepted and "desk" in answer:  # another program at this address may answer with 200 too
            return dict(answer["desk"])
        raise self._refusal(response, answer)

    def _refusal(self, response: http_client.Response, problem: Mapping[str, Any]) -> ThreefoldError:
        status = response.status
        detail, hint = str(problem.get("detail", f"HTTP status {status}")), str(problem.get("hint", ""))
        if status == HTTPStatus.CONFLICT:
            return Refused(detail, hint=hint)
        if status == HTTPStatus.REQUEST_ENTITY_TOO_LARGE:
            return BadInput("the feed is too large for the desk's proxy", hint="let it accept requests of 64 MiB")
        if status >= HTTPStatus.INTERNAL_SERVER_ERROR:
            return Unavailable(f"the desk at {self.url} is not available: {detail}", hint=hint or _IF_AWAY)
        if "detail" in problem and status != HTTPStatus.NOT_FOUND:
            return BadInput(f"the desk refuses the request: {detail}", hint=hint)
        hint = "give the address exactly as `threefold up` prints it at the desk"
        return BadInput(f"no emergency desk answers at {self.url} (HTTP status {status})", hint=hint)


def _object_in(response: http_client.Response) -> Mapping[str, Any]:
    """Return the JSON object of a response, or an empty one for any other body, such as a proxy's page."""
    with suppress(ValueError):
        if isinstance(found := response.json(), dict):
            return found
    return {}


def connected_desk(settings: Settings) -> DeskClient:
    """Return the client for the desk of the settings. Raises BadInput if they have none."""
    desk = settings.desk
    if desk.url is None or desk.key is None:
        raise BadInput("no emergency desk is connected", hint="run `threefold desk connect URL`, or add --dry-run")
    return desk_client(settings, desk.url, settings.secret(desk.key))


def desk_client(settings: Settings, url: str, key: str) -> DeskClient:
    """Return a client that trusts the certificates of the settings. Raises BadInput."""
    ca_file = settings.desk.ca_file
    return DeskClient(url, key, client_context(settings.path(ca_file), "[desk] ca_file") if ca_file else None)


def heartbeat_of(settings: Settings, leader: LeaderStatus, failure: str = "") -> SiteHeartbeat:
    """Describe the database that this leader protects."""
    history = f"{leader.system_identifier}/{leader.timeline}"
    return SiteHeartbeat(leader.host, history, settings.desk.every.total_seconds(), failure)


def notice_test(settings: Settings) -> Callable[[], None] | None:
    """Return a test that offers the server of [crm.mail] a notice, and sends none. None: there is no such server."""
    mail = settings.crm.mail if settings.crm else None
    if mail is None or mail.smtp_server is None or mail.address is None:
        return None
    recipient = settings.desk.administrator or mail.address
    server = {name: getattr(mail, name) for name in ("smtp_server", "smtp_tls", "smtp_user", "smtp_password", "oauth")}
    server |= {"smtp_ca_file": mail.ca_file, "email_from": mail.address, "email": (recipient,)}
    as_alerts = settings.model_copy(update={"alerts": settings.alerts.model_copy(update=server)})
    return connection_tests(as_alerts)[recipient]
