"""Builds the site's client of the emergency desk, its heartbeat, and the test of the desk's mail server."""

from __future__ import annotations

from collections.abc import Callable

from threefold.features.desk.client import DeskClient
from threefold.health.alerts.alerts_wiring import connection_tests
from threefold.kernel.errors import BadInput
from threefold.kernel.network.tls import client_context
from threefold.kernel.protocols.desk_protocol import Heartbeat
from threefold.protect.reports.leader_beacon import LeaderStatus
from threefold.settings.sections.sections import Settings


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


def heartbeat_of(settings: Settings, leader: LeaderStatus, failure: str = "") -> Heartbeat:
    """Describe the database that this leader protects."""
    history = f"{leader.system_identifier}/{leader.timeline}"
    return Heartbeat(leader.host, history, settings.desk.every.total_seconds(), failure)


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
