"""Builds the components of the CRM from the settings, as protect/components.py does for the protection.

The two are independent: the CRM runs on any PostgreSQL, and the protection works for any CRM. Where the stores are
configured, wiring/deferral.py adds deferred writes, so that the CRM accepts changes while its database is
unavailable.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path

import psycopg

from threefold.features.plan.web import PLAN_ENTRANCE
from threefold.kernel import local_files
from threefold.kernel.clock import Clock, SystemClock
from threefold.kernel.errors import ThreefoldError, Unavailable
from threefold.kernel.output.words import first_line
from threefold.settings.sections.sections import CrmSettings
from threefold_crm import api, pages
from threefold_crm.clocks import answer_clocks
from threefold_crm.clocks.escalation import escalation
from threefold_crm.crm_services import DeskOffers, Services
from threefold_crm.datalog.change_hub import ChangeHub
from threefold_crm.edge import read_only_state
from threefold_crm.edge.crm_app import AppDeps, Pages, create_app, edge_migrations
from threefold_crm.edge.crm_metrics import MeasuredApp
from threefold_crm.edge.read_only_state import ReadOnlyState
from threefold_crm.edge.serving_tasks import BackgroundTask
from threefold_crm.edge.site_status import SiteInfo
from threefold_crm.emergency_desk import waiting_reports
from threefold_crm.emergency_desk.site_link import LinkDeps, SiteLink
from threefold_crm.erasing import erasure
from threefold_crm.erasing.erasure_ledger import ErasureLedger
from threefold_crm.exchange import import_files, imports
from threefold_crm.exchange.webhook_delivery import DeliveryWorker, WebhookClient
from threefold_crm.mail_out import outreach_mail
from threefold_crm.model.permissions import SYSTEM
from threefold_crm.model.serving_site import UNNAMED
from threefold_crm.pages.admin.take_back import RecordsClient
from threefold_crm.pages.rendering import STATIC
from threefold_crm.readiness.plan.reminders import reminding
from threefold_crm.sample.company import SampleCompany, load_company
from threefold_crm.sql.crm_database import Database
from threefold_crm.sql.migrate import Migration, crm_set, migrate, refuse_foreign_database
from threefold_crm.sql.server_monitor import split_conninfo
from threefold_crm.wiring import ledger_wiring
from threefold_crm.wiring.database_wiring import CONNECT_TIMEOUT_S, all_hosts_of, conninfo_of, database_of, primary_of
from threefold_crm.wiring.deferral import DeferralStores
from threefold_crm.wiring.mail_wiring import accepts_changes, mail_tasks
from threefold_crm.wiring.measured_protection import CrmProtection

_POLL_INTERVAL_S = 1.0
_STANDBY_CHECK_AFTER_S = 3.0
_BY_FLAG = "this server was started in read-only mode"


async def wait_for_database(
    settings: CrmSettings, clock: Clock, timeout_s: float, report: Callable[[str], None]
) -> bool:
    """Wait until the database takes writes, so that CRM and database can be started in any order. Raises Unavailable.

    Returns False where no server takes writes and a standby with the current tables can serve reads.
    """
    began = clock.monotonic()
    reported = False
    while True:
        try:
            conninfo = await primary_of(settings)
            async with await psycopg.AsyncConnection.connect(conninfo, connect_timeout=CONNECT_TIMEOUT_S):
                return True
        except (psycopg.OperationalError, ThreefoldError) as error:
            waited = clock.monotonic() - began
            if waited > _STANDBY_CHECK_AFTER_S and await _standby_serves(settings):
                return False
            if waited > timeout_s:
                raise Unavailable(
                    f"cannot connect to the CRM's database: {first_line(error).lower()}",
                    hint="check [crm] dsn and password in threefold.toml; the role has to own that database",
                ) from None
        if not reported:
            report("waiting for the CRM's database")
            reported = True
        await clock.sleep(_POLL_INTERVAL_S)


async def _standby_serves(settings: CrmSettings) -> bool:
    """Whether a server can be read that has exactly the migrations of this version of the code."""
    for _, conninfo in split_conninfo(all_hosts_of(settings)):
        try:
            async with await psycopg.AsyncConnection.connect(conninfo, connect_timeout=3) as connection:
                cursor = await connection.execute("SELECT set, number FROM crm.migrations")
                applied = {(name, number) for name, number in await cursor.fetchall()}
        except psycopg.Error:
            continue
        if applied == {(each.set, each.number) for each in (*crm_set(), *edge_migrations())}:
            return True
    return False


def prepare(settings: CrmSettings, conninfo: str = "") -> list[Migration]:
    """Migrate the tables to this version of the code; returns the migrations that were applied.

    ``conninfo``: the database, by default the one in the settings.
    """
    with psycopg.connect(conninfo or conninfo_of(settings)) as connection:
        if not settings.crm.share_database:
            refuse_foreign_database(connection)
        return migrate(connection, crm_set(), edge_migrations())


def load_sample(conninfo: str, seed: int, clock: Clock) -> SampleCompany:
    """Load a sample company with dates relative to now. Raises Refused where the CRM is not empty."""
    with psycopg.connect(conninfo) as connection:
        return load_company(connection, seed, clock.now())


async def fail_interrupted_imports(database: Database) -> int:
    """Mark the imports of a process that died as failed; returns their number."""
    async with database.write(SYSTEM) as tx:
        return await imports.fail_interrupted(tx)


async def prepare_new_primaries(
    settings: CrmSettings, database: Database, ledger: ErasureLedger, clock: Clock, *, done: bool
) -> None:
    """Loop: after a fail-over, prepare the new primary as `threefold crm serve` prepares the database at its start.

    A switch that lost changes may have restored an erased customer. ``done``: the start has already prepared the
    current primary.
    """
    known: tuple[str, int] | None = None
    while True:
        writer = database.watch.found.writer if database.watch.found else None
        if writer is not None and (writer.address, writer.timeline) != known:
            if known is not None or not done:
                await asyncio.to_thread(prepare, settings, database.conninfo)
                await ledger_wiring.replay_known(database, ledger)
                if known is None:  # later, running imports may be this process's own
                    await fail_interrupted_imports(database)
            known, done = (writer.address, writer.timeline), True
        await clock.sleep(_POLL_INTERVAL_S)


def application(
    settings: CrmSettings,
    protection: DeferralStores | None = None,
    sites: Mapping[str, str] | None = None,
    *,
    ledger: ErasureLedger,
    read_only: bool = False,
    prepared: bool = True,
) -> MeasuredApp:
    """The CRM's web application. Raises BadInput for a public URL that browsers create no keys for.

    ``protection``: the stores, where they are configured; without them no write is deferred, and the protection is
    unknown.
    ``sites``: site names by server address.
    ``read_only``: this process accepts no changes.
    ``prepared``: the tables of the current primary are up to date.
    """
    crm = settings.crm
    clock = SystemClock()
    database = database_of(settings, clock)
    live = ChangeHub(database, clock)
    measured = CrmProtection(protection, clock)
    plan_url = plan_url_of(settings)
    about = SiteInfo(crm.site or UNNAMED, dict(sites or {}), measured.epoch, measured.lacking, measured.state, plan_url)
    desk = _site_link(settings, database, ledger, clock, read_only=read_only) if settings.desk.here else None
    writer_loops: tuple[BackgroundTask, ...] = (
        partial(escalation, database, clock),
        partial(answer_clocks.run, database, clock),
        partial(reminding, database, clock),
        DeliveryWorker(database, clock, WebhookClient(private=crm.webhooks_to_private)).run,
        partial(prepare_new_primaries, settings, database, ledger, clock, done=prepared),
        partial(ledger_wiring.keep_in_agreement, database, ledger, clock),
        partial(import_files.expire_regularly, database, clock),
        *mail_tasks(settings, database, clock, ledger),
        *([desk.watch] if desk else []),
        *([partial(waiting_reports.announce_regularly, database, clock)] if desk else []),
    )
    services = Services(
        live=live,
        erase=partial(erasure.erase, ledger=ledger, hooks=ledger_wiring.HOOKS),
        run_import=partial(imports.run_in_own_transaction, database, clock),
        opt_out=partial(outreach_mail.opt_out_by_link, database, lambda: not read_only and accepts_changes(database)),
        mail_sender=crm.mail.name or crm.mail.address or "",
        webhooks_private=crm.webhooks_to_private,
        records=_records_client(settings),
        console_url=settings.console.url(),
        desk=desk,
        offers=_offers_of_desk(settings) if desk else DeskOffers(),
    )
    app = create_app(
        AppDeps(
            database=database,
            clock=clock,
            public_url=crm.public_url,
            api=api.router,
            pages=Pages(pages.router, pages.shell_page, str(STATIC), pages.problem_page),
            trust_proxy=crm.trust_proxy,
            opens=(live, *((protection,) if protection else ())),
            loops=((measured.measure, measured.read_mass_changes) if protection else ())
            + (() if read_only else writer_loops),
            stores=protection,
            about=about,
            read_only=ReadOnlyState(on=True, reason=_BY_FLAG, by_flag=True) if read_only else ReadOnlyState(),
            services=services,
        )
    )
    return MeasuredApp(app, database, clock, measured.resume)


def _offers_of_desk(settings: CrmSettings) -> DeskOffers:
    has_calls = settings.calls is not None and settings.calls.configured
    return DeskOffers(calls=has_calls, mailbox=settings.crm.mail.imap_server is not None)


def _site_link(
    settings: CrmSettings, database: Database, ledger: ErasureLedger, clock: Clock, *, read_only: bool
) -> SiteLink:
    deps = LinkDeps(
        database,
        clock,
        file=settings.path(Path(local_files.DESK_STATE)),
        key=partial(settings.secret, str(settings.desk.key)),
        silence_s=settings.desk.silence.total_seconds(),
        erase=partial(erasure.erase, ledger=ledger, hooks=ledger_wiring.HOOKS),
        accepts_changes=lambda: not read_only and accepts_changes(database),
    )
    return SiteLink(deps)


def plan_url_of(settings: CrmSettings) -> str:
    """Return the URL of the page that asks for the plan's link; "" if the CRM's users cannot reach one."""
    url = settings.plan and settings.plan.url_for_users_of(settings.crm)
    return url + PLAN_ENTRANCE if url else ""


def _records_client(settings: CrmSettings) -> RecordsClient | None:
    """The token is read for each request, so the CRM also starts where it is missing."""
    url, token = settings.crm.records_url, settings.crm.records_token
    return RecordsClient(url, partial(settings.secret, token)) if url and token else None


async def read_only(settings: CrmSettings) -> ReadOnlyState:
    """The read-only mode that is stored in the database."""
    async with database_of(settings, SystemClock()) as database, database.read() as connection:
        return await read_only_state.read(connection)


async def set_read_only(settings: CrmSettings, wanted: ReadOnlyState) -> None:
    async with database_of(settings, SystemClock()) as database, database.write(SYSTEM) as tx:
        await read_only_state.keep(tx, wanted)
