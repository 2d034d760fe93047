"""Builds the site's client of the emergency desk, and its heartbeat, from the settings."""

from __future__ import annotations

from threefold.assembly.settings.sections import Settings
from threefold.engine.health.beacon import LeaderStatus
from threefold.kernel.desk_protocol import Heartbeat
from threefold.kernel.errors import BadInput
from threefold.kernel.tls import client_context
from threefold.operations.desk.client import DeskClient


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
