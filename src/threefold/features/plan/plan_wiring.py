"""Puts `threefold plan` together from the stores, the status, the switch of calls and the CRM's database."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager
from functools import partial

from threefold.features.calls.calls_wiring import call_switch_of
from threefold.features.crm_plugin import installed_crm
from threefold.features.drill.drill_health import DrillStatus, drill_faults
from threefold.features.plan.crm_source import CrmSource
from threefold.features.plan.plan_overview import Measured
from threefold.features.plan.plan_service import PlanService
from threefold.features.plan.site import Measuring, PlanSite, SiteDeps
from threefold.features.plan.site_watch import SiteWatch
from threefold.features.plan.stored_plan import StoredLink, StoredPlan
from threefold.features.registered import FEATURES
from threefold.health.status.collector import read_protection
from threefold.health.status.system_status import ProtectionStatus
from threefold.kernel.report import Report
from threefold.protect.components import Components, journal_of
from threefold.protect.leader.production_choice import require_production
from threefold.ui.printing.protection_words import DrillVerdict, Level, StatusReason, measured_findings

_Status = Callable[[], Awaitable[ProtectionStatus]]


def site_of(parts: Components, report: Report, crm: CrmSource | None = None, status: _Status | None = None) -> PlanSite:
    """Build the `PlanSite` that reads a system's off-site plan and incidents.

    Without ``crm``, the plan comes only from the stores. ``status`` replaces the site's own measurement.
    """
    name, has_crm, calls = parts.settings.system.name, parts.settings.crm is not None, call_switch_of(parts)
    measure = partial(_measure, status or partial(read_protection, parts, FEATURES))
    findings = Measuring(measure, _texts(Level.UNKNOWN, (), None), parts.clock, report)
    check = partial(require_production, parts, "save the plan")
    desk = parts.settings.desk.url
    return PlanSite(
        SiteDeps(name, parts.stores, parts.keyring, parts.clock, report, findings, has_crm, crm, calls, check, desk)
    )


async def _measure(read: _Status) -> Measured:
    """Measure the findings about the protection and the last drill, in the words that the CRM's page also uses."""
    status = await read()
    found = status.detail(DrillStatus)
    drills = (
        DrillVerdict(found.history.passed_at, tuple(StatusReason(each.text) for each in drill_faults(status)))
        if found
        else None
    )
    faults = [StatusReason(each.text) for each in status.assessment.reasons]
    return Measured(_texts(Level(status.assessment.protection), faults, drills), status.at)


def _texts(level: Level, faults: Sequence[StatusReason], drills: DrillVerdict | None) -> tuple[str, ...]:
    return tuple(each.text for each in measured_findings(level, faults, drills))


@asynccontextmanager
async def open_crm(parts: Components) -> AsyncIterator[CrmSource | None]:
    """Open the CRM's database, which need not answer. Yields None without [crm], or if the CRM is not installed.

    Raises BadInput if its password cannot be read.
    """
    settings, section, crm = parts.settings, parts.settings.crm, installed_crm()
    if section is None or crm is None:
        yield None
        return
    password = settings.secret(section.password) if section.password else None
    async with crm.open_plan_source(parts, section.dsn, password) as source:
        yield source


@asynccontextmanager
async def open_service(parts: Components, report: Report) -> AsyncIterator[PlanService]:
    """The caller runs it."""
    settings = parts.settings
    primary, recovery = settings.sites()
    async with open_crm(parts) as crm:
        if settings.crm and crm is None:
            report("the CRM is not installed, so the plan in the stores is not updated", level="warning")
        site = site_of(parts, report, crm)
        watch = SiteWatch(site, journal_of(parts), (primary.name, recovery.name), settings.failover.without_quorum)
        yield PlanService(site, watch)


async def link_of(parts: Components, *, replace: bool = False) -> str:
    """The link to the pages, with its secret: never log it. Raises Unavailable."""
    documents = StoredPlan(parts.stores, parts.keyring, parts.clock).documents
    link = StoredLink(documents)
    secret = await link.replace() if replace else await link.ensure(await documents.names(at_least=1))
    return f"{parts.settings.plan.url()}/{secret}"
