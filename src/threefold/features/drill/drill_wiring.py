"""Builds a drill from the settings."""

from __future__ import annotations

import getpass
import os
import socket
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Final

from psycopg.conninfo import make_conninfo

from threefold.features.crm_plugin import installed_crm
from threefold.features.drill.application import ApplicationCheck, without_credentials
from threefold.features.drill.costs import Tariff
from threefold.features.drill.criteria import Terms
from threefold.features.drill.disaster import DisasterWatch
from threefold.features.drill.drill_copy import DrillCopy
from threefold.features.drill.drill_result import DrillScope, Participant
from threefold.features.drill.sandbox import Sandbox
from threefold.features.drill.setup import CrmPart, DrillSetup, PlanExport
from threefold.features.drill.workspace import Workspace
from threefold.features.managed_database.config import SourceConfig
from threefold.features.managed_database.copy_promotion import PromotionResult, promote
from threefold.features.managed_database.source_wiring import source_config
from threefold.features.plan.incident_timeline import merged
from threefold.features.plan.stored_plan import StoredEntries, StoredPlan, read_plan
from threefold.kernel.clock import Clock
from threefold.kernel.errors import BadInput, ThreefoldError
from threefold.kernel.version import version
from threefold.postgres.conninfo import database_name
from threefold.protect.components import Components, journal_of
from threefold.protect.files.wiring.referenced_sets import referenced_sets
from threefold.recover.folder.running_mark import system_id
from threefold.settings.master_keys import keyring_from
from threefold.settings.sections.drill_section import DEFAULT_PLAN, DrillPlan
from threefold.settings.sections.sections import Settings
from threefold.settings.stored_settings import without_access_keys
from threefold.storage.traffic.prices import Prices

_OUTAGES: Final = ("site-lost", "database-down")  # scenarios of an incident
_DESK: Final = "The emergency desk was not tried; `threefold drill run` on its machine rehearses the day there."
_NO_CRM: Final = "The included CRM is not installed on this machine, so it was not started on the copy."
_SHEET_LIMIT: Final = "The operator gave the passphrase and the stores' keys. Where they are kept was not checked."


def plan_named(settings: Settings, name: str) -> DrillPlan:
    """Return the drill plan with this name from the settings. Raises BadInput if there is none."""
    plan = settings.drill.named(name)
    if plan is None:
        names = dict.fromkeys([DEFAULT_PLAN, *(each.name for each in settings.drill.plan)])
        raise BadInput(
            f"drill plan {name} not found", hint=f"the plans are {', '.join(names)}; [[drill.plan]] adds one"
        )
    return plan


def drill_setup(parts: Components, plan: DrillPlan, prices: Prices, *, from_stores: str = "") -> DrillSetup:
    """Assemble everything that a drill of ``plan`` needs.

    For a drill from the recovery sheet, ``from_stores`` is what its report says about its settings and its key.
    """
    settings, system, sandbox = parts.settings, system_id(parts), Sandbox.of_this_machine()
    configured = settings.drill.work_dir
    work_dir = settings.path(configured) if configured else Path(os.environ.get("TMPDIR") or "/var/tmp")  # noqa: S108
    providers = {
        store.name: prices.provider_of(store.provider, store.url, store.endpoint)
        for store in settings.store
        if store.name in parts.stores
    }
    crm = _crm_part(parts, plan, sandbox)
    untried = [_NO_CRM] if settings.crm and not crm else []
    untried += [_DESK] if settings.desk.url else []
    source = _source(settings, with_roles=plan.url is not None)
    database = database_name(settings.system.dsn) if source is None else source.database
    if settings.crm is not None:
        database = crm.database if crm else database_name(settings.crm.dsn)
    first, second = settings.sites()
    sets = referenced_sets(parts, [first, second] if second.data_dir else [first])
    scope = DrillScope(settings.system.name, plan.name, socket.gethostname(), tuple(parts.stores), threefold=version())
    return DrillSetup(
        stores=parts.stores,
        keyring=parts.keyring,
        clock=parts.clock,
        find_binaries=parts.binaries,
        workspace=Workspace(work_dir, system),
        sandbox=sandbox,
        watch=disaster_watch(parts),
        tariff=Tariff(prices, providers),
        scope=replace(scope, file_sets=tuple(each.name for each in sets), from_stores=from_stores),
        terms=_terms(plan, settings),
        application=ApplicationCheck(
            database=plan.database or database or "postgres",
            database_is_set=plan.database is not None,
            user=plan.user,
            command=plan.command,
            command_ports=plan.command_ports,
            isolate_command=plan.isolate_command,
            url=plan.url,
            port=plan.port or 0,
            timeout_s=plan.timeout.total_seconds(),
            folder=settings.folder,
        ),
        crm=crm,
        stored_plan=partial(_stored_plan, parts) if settings.crm else None,
        promote_source=partial(_promote, source, parts.clock) if source else None,
        not_checked=(_SHEET_LIMIT if from_stores else _kept_here(parts), *_local_stores(parts), *untried),
        file_sets=sets,
    )


def _kept_here(parts: Components) -> str:
    """What the recovery took from this machine before PostgreSQL started."""
    settings = parts.settings
    try:
        keyring_from(settings)
        key = f" and the master key ({settings.keys.master})"
    except ThreefoldError:
        key = ""  # a passphrase or shares have opened it
    return f"This machine has the settings, the stores' credentials{key}. No copy of them elsewhere was checked."


def _local_stores(parts: Components) -> Iterator[str]:
    settings = parts.settings
    hosts = {each.name: each.host for each in settings.store}
    own = {"localhost", "::1", socket.gethostname().lower()}
    if local := [
        name for name, host in hosts.items() if name in parts.stores and (host in own or host.startswith("127."))
    ]:
        yield f"These stores have an address of this machine, and may be lost with it: {', '.join(local)}."


def disaster_watch(parts: Components) -> DisasterWatch:
    stores, keyring, clock = parts.stores, parts.keyring, parts.clock
    plan, entries = StoredPlan(stores, keyring, clock), StoredEntries(stores, keyring, clock, lambda *_, **__: None)

    async def incident() -> str:
        await plan.load()
        await entries.load()
        for each in merged(plan.incidents, entries.known.values()):
            if each.is_open and each.scenario in _OUTAGES and not each.exercise:
                return f'the incident "{each.title}" is not resolved'
        return ""

    sites = [site.name for site in parts.settings.sites()]
    journal, system = journal_of(parts), system_id(parts)
    return DisasterWatch(stores, keyring, clock, journal, sites=sites, system=system, incident=incident)


def _terms(plan: DrillPlan, settings: Settings) -> Terms:
    return Terms(
        name=plan.name,
        scenario=plan.scenario,
        operator=f"{_user()} on {socket.gethostname()}",
        rto_seconds=None if plan.rto is None else plan.rto.total_seconds(),
        rpo_seconds=None if plan.rpo is None else plan.rpo.total_seconds(),
        version=plan.version,
        approved_by=plan.approved_by,
        participants=tuple(Participant(role, name) for role, name in plan.participants.items()),
        owner=plan.owner,
        resolve_days=plan.resolve_days,
        source="" if plan.rto is None and plan.rpo is None else f"the drill plan {plan.name} in the settings",
        command=without_access_keys(without_credentials(plan.command or ""), settings),
        url=without_access_keys(without_credentials(plan.url or ""), settings),
    )


def _user() -> str:
    try:
        return os.environ.get("SUDO_USER") or getpass.getuser()
    except (KeyError, OSError):
        return f"user {os.geteuid()}"


async def _stored_plan(parts: Components) -> PlanExport | None:
    """Read the disaster plan, whose objectives a drill has to meet. Returns None if the stores have no readable one."""
    with suppress(ThreefoldError):
        export = await read_plan(parts.stores, parts.keyring, parts.clock)
        return export["plan"] if export else None
    return None


def _crm_part(parts: Components, plan: DrillPlan, sandbox: Sandbox) -> CrmPart | None:
    section, crm = parts.settings.crm, installed_crm()
    return crm.drill_checks(parts, section.dsn, sandbox, plan.timeout.total_seconds()) if section and crm else None


def _source(settings: Settings, *, with_roles: bool) -> SourceConfig | None:
    """The settings of a managed database's copy, without the source's address and the servers' passwords.

    ``with_roles``: with the passwords of the application's roles, which a test instance needs.
    """
    if settings.source is None:
        return None
    passwords = settings.source.passwords if with_roles else None
    source = settings.source.model_copy(update={"password": None, "copy_password": None, "passwords": passwords})
    system = settings.system.model_copy(update={"password": None})
    config = source_config(settings.model_copy(update={"source": source, "system": system}), purpose="promote")
    return replace(config, source_dsn="host=/nonexistent")


async def _promote(config: SourceConfig, clock: Clock, copy: DrillCopy) -> PromotionResult:
    login = copy.superuser
    on_copy = replace(config, copy_dsn=make_conninfo("", **copy.address(login)), copy_password=login.password)
    return await promote(on_copy, clock, planned=False, force=True)
