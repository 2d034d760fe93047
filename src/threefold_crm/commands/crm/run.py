"""`threefold crm`: serves the included CRM, and provides its maintenance commands."""

from __future__ import annotations

import asyncio
import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from datetime import UTC, datetime
from functools import partial
from pathlib import Path

from threefold.cli.shared.common import execute
from threefold.cli.shared.output import Output
from threefold.health.monitor.endpoint import serve_metrics
from threefold.host.systemd.notify import notify_ready
from threefold.kernel.clock import SystemClock
from threefold.kernel.errors import Damaged, ThreefoldError, Unavailable
from threefold.kernel.machine.malloc import return_large_blocks
from threefold.kernel.parsing.time_text import read_moment, read_time_of_day
from threefold.kernel.process import log_format
from threefold.kernel.report import log_event
from threefold.protect import components
from threefold.settings import master_keys
from threefold.settings.sections.sections import CrmSettings, load, load_crm
from threefold.settings.web_listener import certificate_of
from threefold.ui.web.web_server import check_address, run_public
from threefold_crm.commands.crm.options import (
    InviteOptions,
    ReadOnlyAction,
    ReadOnlyOptions,
    SampleOptions,
    ServeOptions,
    VerifyLogOptions,
)
from threefold_crm.datalog import hash_chains
from threefold_crm.edge import read_only_state
from threefold_crm.edge.headers import origin_of
from threefold_crm.edge.invitations import first_administrator, invite_contact
from threefold_crm.erasing.erasure_ledger import ErasureLedger
from threefold_crm.model.permissions import SYSTEM
from threefold_crm.wiring import crm_wiring as crm
from threefold_crm.wiring import ledger_wiring
from threefold_crm.wiring.database_wiring import database_of, primary_of
from threefold_crm.wiring.deferral import DeferralStores, site_names_by_address
from threefold_crm.wiring.ledger_wiring import has_protection, ledger_of

_DATABASE_TIMEOUT_S = 60.0


def serve(given: ServeOptions) -> None:
    output, settings = given.output, load_crm(given.config)
    if given.listen is not None:
        check_address(given.listen, "127.0.0.1:8080")
        settings = settings.model_copy(update={"crm": settings.crm.model_copy(update={"listen": given.listen})})
    for warning in settings.warnings():
        output.warn(warning)
    sites, protection = _protection(given.config, output)
    ledger = ledger_of(settings, given.config, output.warn)
    system = load(given.config).system.name if has_protection(given.config) else ""
    name = system or settings.crm.listen.rpartition(":")[2]
    metrics = partial(serve_metrics, "crm", name, given.metrics_listen, log_event)

    async def prepare() -> bool:
        async with metrics():  # /livez answers while the database is awaited or migrated
            if given.read_only:
                await _check_for_reading(settings, ledger)
                return True
            try:
                return await _prepare(settings, ledger, output, allow_standby=True)
            finally:  # also what a single store has shown
                await ledger.save_fetched()

    prepared = execute(prepare(), output, logs=True, ready=False)
    log_format.configure(quiet=output.quiet)
    return_large_blocks()  # uploaded files use large blocks
    app = crm.application(settings, protection, sites, ledger=ledger, read_only=given.read_only, prepared=prepared)

    @asynccontextmanager
    async def serving() -> AsyncIterator[None]:
        notify_ready()
        facts = {"url": settings.crm.public_url, "listening": settings.crm.listen}
        output.result(facts, f"the CRM is at {settings.crm.public_url}")
        async with metrics() as endpoint:
            with endpoint.publishing(app.samples, app.not_ready, system=system):
                yield

    run_public(app, settings.crm.listen, serving, "the CRM", certificate_of(settings.desk, settings.folder))


def _protection(config: Path, output: Output) -> tuple[dict[str, str], DeferralStores | None]:
    """The names of the sites by address, and access to the stores, where the settings describe them.

    The stores keep the requests that customers send while the database is unavailable, and show the protection.
    That requires the master key.
    """
    if not has_protection(config):
        return {}, None
    settings = load(config)
    sites = site_names_by_address(settings) if settings.system.site != settings.recovery.site else {}
    try:
        master_keys.keyring_from(settings)
    except ThreefoldError as error:
        if not {master_keys.PASSPHRASE, master_keys.SHARE_FILES} & os.environ.keys():
            output.warn(f"no requests can be kept while the database is unavailable: {error.message}")
            return sites, None
    return sites, DeferralStores(partial(components.open_parts, settings, verb="crm"))


async def _check_for_reading(settings: CrmSettings, ledger: ErasureLedger) -> None:
    """Refuse to serve a recovered database with erased customers. A standby gets the erasures from its primary."""
    async with database_of(settings, SystemClock()) as database:
        if (await database.watch.check()).writer is not None:
            await ledger_wiring.refuse_restored_customers(database, ledger)


async def _prepare(
    settings: CrmSettings, ledger: ErasureLedger, output: Output, *, allow_standby: bool = False
) -> bool:
    """Migrate the database, replay the erasure ledger, and mark interrupted imports as failed.

    Returns False if the database accepts no writes now, and does none of this then. Without ``allow_standby``, raises
    Unavailable instead.
    """
    clock = SystemClock()
    if not await crm.wait_for_database(settings, clock, _DATABASE_TIMEOUT_S, output.note):
        if not allow_standby:
            raise Unavailable("the CRM's database accepts no writes now", hint="try again when a site has taken over")
        output.warn("the database accepts no writes now: serving the standby's data, read-only")
        return False
    conninfo = await primary_of(settings, sole=not allow_standby)  # a server follows the newest primary
    for migration in await asyncio.to_thread(crm.prepare, settings, conninfo):
        log_event("migration applied", file=migration.name)
    async with database_of(settings, clock, conninfo) as database:
        await ledger_wiring.replay_erasures(database, ledger)
        if interrupted := await crm.fail_interrupted_imports(database):
            log_event("interrupted imports marked as failed", imports=interrupted)
    return True


async def invite(given: InviteOptions) -> None:
    output, settings = given.output, load_crm(given.config)
    await _prepare(settings, ledger_of(settings, given.config, output.warn), output)
    async with database_of(settings, SystemClock(), await primary_of(settings)) as database:
        token = await first_administrator(database, name=given.name, email=given.email, again=given.again)
    link = join_link(settings, token)
    output.result(
        {"link": link}, f"Open this link on the device of {given.email}, within three days; it works once:", f"  {link}"
    )


async def sample(given: SampleOptions) -> None:
    output, settings = given.output, load_crm(given.config)
    await _prepare(settings, ledger_of(settings, given.config, output.warn), output)
    output.note("creating a sample company")
    company = await asyncio.to_thread(crm.load_sample, await primary_of(settings), given.seed, SystemClock())
    async with database_of(settings, SystemClock(), await primary_of(settings)) as database:
        token = await first_administrator(database, name=company.administrator, email=company.administrator_email)
        async with database.write(SYSTEM, "sample") as tx:
            customer = await invite_contact(tx, company.customer)
    links = {"administrator": join_link(settings, token), "customer": join_link(settings, customer.token)}
    people = {"administrator": company.administrator, "customer": customer.person["full_name"]}
    lines = [f"  {people[role]}, {role}:\n    {link}" for role, link in links.items()]
    text = "\n".join(["Each link enrols one device:", *lines])
    output.result({"rows": company.rows, "links": links, "people": people}, text)


async def verify_log(given: VerifyLogOptions) -> None:
    output, settings = given.output, load_crm(given.config)
    with output.progress() as progress:
        async with (
            database_of(settings, SystemClock(), await primary_of(settings)) as database,
            database.read() as connection,
        ):
            report = await hash_chains.verify(connection, progress)
    facts = {"records": report.records, "entries": report.entries, "erased": report.erased, "wrong": report.wrong}
    broken = [{"kind": each.kind, "id": str(each.id), "problem": each.problem} for each in report.broken]
    lines = [
        f"{report.entries:,} changes of {report.records:,} records: every history is intact and matches its record"
    ]
    if not report.sound:
        lines = [f"  {each['kind']} {each['id']}: {each['problem']}" for each in broken]
    output.result({**facts, "sound": report.sound, "broken": broken}, *lines)
    if not report.sound:
        raise Damaged(
            f"records that do not match their history: {report.wrong:,}",
            hint="the database was changed outside the CRM, or is damaged: recover an earlier state and compare",
        )


async def read_only_mode(given: ReadOnlyOptions) -> None:
    output, settings = given.output, load_crm(given.config)
    if given.action is ReadOnlyAction.STATUS:
        current = await crm.read_only(settings)
    else:
        current = read_only_state.WRITABLE
        if given.action is ReadOnlyAction.ON:
            current = read_only_state.checked(given.reason, _parse_time(given.until))
        await crm.set_read_only(settings, current)
    facts = {**current.as_json(), "until": current.until.isoformat() if current.until else None}
    output.result(facts, f"read-only: {current.sentence}" if current.on else "changes are accepted")


def _parse_time(text: str) -> datetime | None:
    """Parse a time, by default in UTC. A time of day means its next occurrence. Raises BadInput."""
    if not text:
        return None
    return read_time_of_day(text, SystemClock().now()) or read_moment(text, default_zone=UTC)


def join_link(settings: CrmSettings, token: str) -> str:
    """The link that enrols a device. The token is in the fragment, which browsers do not send: no server can log it."""
    origin = origin_of(settings.crm.public_url)
    return f"{origin.url if origin else settings.crm.public_url.rstrip('/')}/join#{token}"
