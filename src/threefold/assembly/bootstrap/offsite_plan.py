"""Builds the components of `threefold plan`, and connects them to the CRM's database."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial

from threefold.assembly.bootstrap.calls import call_switch_of
from threefold.assembly.bootstrap.components import Components, journal_of
from threefold.assembly.bootstrap.status import read_protection
from threefold.crm.model.protection import Drills, Fault, Level, ProtectionState
from threefold.crm.readiness.plan.measured_findings import measured_texts
from threefold.kernel.report import Report
from threefold.operations.offsite_plan.crm_source import CrmSource
from threefold.operations.offsite_plan.link import StoredLink
from threefold.operations.offsite_plan.measuring import Measuring
from threefold.operations.offsite_plan.overview import Measured
from threefold.operations.offsite_plan.service import PlanService
from threefold.operations.offsite_plan.site import PlanSite, SiteDeps
from threefold.operations.offsite_plan.site_watch import SiteWatch
from threefold.operations.offsite_plan.stored_plan import StoredPlan
from threefold.operations.status.system_status import ProtectionStatus

_Status = Callable[[], Awaitable[ProtectionStatus]]


def site_of(parts: Components, report: Report, crm: CrmSource | None = None, status: _Status | None = None) -> PlanSite:
    """Without ``crm``, the plan comes only from the stores. ``status``: replaces the site's own measurement."""
    name, has_crm, calls = parts.settings.system.name, parts.settings.crm is not None, call_switch_of(parts)
    measure = partial(_measure, status or partial(read_protection, parts))
    findings = Measuring(measure, tuple(measured_texts(ProtectionState())), parts.clock, report)
    return PlanSite(SiteDeps(name, parts.stores, parts.keyring, parts.clock, report, findings, has_crm, crm, calls))


async def _measure(read: _Status) -> Measured:
    """In the words of the CRM's own page."""
    status = await read()
    found = status.drills
    drills = Drills(found.history.passed_at, tuple(Fault(each.text) for each in found.faults)) if found else None
    state = ProtectionState(Level(status.assessment.protection), drills=drills)
    return Measured(tuple(measured_texts(state)), status.at)


@asynccontextmanager
async def open_crm(parts: Components) -> AsyncIterator[CrmSource | None]:
    """The CRM's database; None without [crm]. It need not answer. Raises BadInput if its password cannot be read."""
    from threefold.assembly.bootstrap.offsite_plan_crm import open_crm_database  # noqa: PLC0415 - reading the stores needs no CRM

    settings, crm = parts.settings, parts.settings.crm
    async with AsyncExitStack() as stack:
        password = settings.secret(crm.password) if crm and crm.password else None
        yield await stack.enter_async_context(open_crm_database(crm.dsn, password, parts.clock)) if crm else None


@asynccontextmanager
async def open_service(parts: Components, report: Report) -> AsyncIterator[PlanService]:
    """The caller runs it."""
    settings = parts.settings
    primary, recovery = settings.sites()
    async with open_crm(parts) as crm:
        site = site_of(parts, report, crm)
        watch = SiteWatch(site, journal_of(parts), (primary.name, recovery.name), settings.failover.without_quorum)
        yield PlanService(site, watch)


async def link_of(parts: Components, *, replace: bool = False) -> str:
    """The link to the pages, with its secret: never log it. Raises Unavailable."""
    documents = StoredPlan(parts.stores, parts.keyring, parts.clock).documents
    link = StoredLink(documents)
    secret = await link.replace() if replace else await link.ensure(await documents.names(at_least=1))
    return f"{parts.settings.plan.url()}/{secret}"
