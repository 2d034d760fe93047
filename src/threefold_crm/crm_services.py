"""The parts of a process that the CRM's routes use. Those of one request are in request_context.py.

The routes do not import the edge. It implements `EdgeServices`, and the settings determine `Services`.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Coroutine
from dataclasses import dataclass
from datetime import datetime
from typing import Any, Protocol
from uuid import UUID

from fastapi import FastAPI, Request

from threefold.kernel.errors import NotFound
from threefold.ui.web.undo.backend import RecordsBackend
from threefold_crm.datalog.change_hub import ChangeHub
from threefold_crm.emergency_desk.site_link import SiteLink
from threefold_crm.model.permissions import Actor
from threefold_crm.model.serving_site import ServingSite
from threefold_crm.request_context import Row, Tx


class IntakeService(Protocol):
    """The requests that were accepted while the database was unavailable."""

    async def one(self, actor: Actor, id_: UUID) -> Row: ...

    async def listed(self, actor: Actor, *, mine: bool) -> list[Row]: ...

    async def file(self, actor: Actor, id_: UUID) -> Row: ...

    async def handle(self, tx: Tx, id_: UUID) -> Row: ...


class ReadOnlySwitch(Protocol):
    async def get(self) -> Row: ...

    async def set(self, tx: Tx, *, on: bool, reason: str, until: datetime | None) -> Row: ...

    async def refresh(self) -> None: ...


@dataclass(frozen=True, slots=True)
class EdgeServices:
    site: Callable[[], ServingSite]
    intake: IntakeService
    read_only: ReadOnlySwitch
    invite: Callable[[Tx, UUID], Awaitable[str]]  # returns the user's secret link


@dataclass(frozen=True, slots=True)
class DeskOffers:
    """Which optional parts the pages offer.

    Only an emergency desk knows that one is missing. Any other CRM may leave its calls and its mail to another machine.
    """

    calls: bool = True  # calls can be moved
    mailbox: bool = True  # incoming mail is read


@dataclass(frozen=True, slots=True)
class Services:
    live: ChangeHub
    erase: Callable[[Tx, UUID, str], Awaitable[Row]]  # with the contact and the reason
    run_import: Callable[[Actor, UUID, str], Coroutine[Any, Any, Row]]
    opt_out: Callable[[str], Awaitable[bool]]  # False: the link's token is unknown
    mail_sender: str = ""
    webhooks_private: bool = False  # receivers of webhooks may be in private networks
    records: RecordsBackend | None = None  # None: no records service is configured
    console_url: str = ""  # without a secret, so it gives no access
    desk: SiteLink | None = None  # None: this CRM is no emergency desk
    offers: DeskOffers = DeskOffers()


def provide(app: FastAPI, services: Services | None, edge: EdgeServices) -> None:
    """Attach the services to the application, where its routes find them.

    ``services`` is None for an application without the CRM's routes.
    """
    app.state.services, app.state.edge_services = services, edge


def services_of(request: Request) -> Services:
    services: Services = request.app.state.services
    return services


def is_desk(request: Request) -> bool:
    services: Services | None = request.app.state.services
    return services is not None and services.desk is not None


def offers_of(request: Request) -> DeskOffers:
    services: Services | None = request.app.state.services
    return DeskOffers() if services is None else services.offers


def desk_of(request: Request) -> SiteLink:
    """Return the link to the site of this emergency desk. Raises NotFound in any other CRM."""
    desk = services_of(request).desk
    if desk is None:
        raise NotFound("there is nothing at this address")
    return desk


def edge_services_of(request: Request) -> EdgeServices:
    edge: EdgeServices = request.app.state.edge_services
    return edge
