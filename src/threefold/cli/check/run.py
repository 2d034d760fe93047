"""`threefold check`: verifies the requirements of protection, and prints how to fix what does not meet them."""

from __future__ import annotations

import asyncio
import textwrap
from collections.abc import Iterator
from dataclasses import replace
from datetime import timedelta
from functools import partial
from pathlib import Path
from typing import Final

from rich.markup import escape
from rich.table import Table

from threefold.assembly.bootstrap.alerts import check_secrets
from threefold.assembly.bootstrap.calls import call_switch_of
from threefold.assembly.bootstrap.components import Components, active_site_reader, open_parts, primary_of
from threefold.assembly.bootstrap.failover_checks import failover_readiness
from threefold.assembly.bootstrap.files_rows import coverage_of
from threefold.assembly.bootstrap.site_paths import spool_of
from threefold.assembly.settings.sections import Settings
from threefold.cli.check.options import CheckOptions
from threefold.engine.check import unattended
from threefold.engine.check.applications import NO_FILES, of_left_out, without_files, written_after_row
from threefold.engine.check.cluster_rules import judge_cluster, with_catch_up
from threefold.engine.check.log_check import LogCheck, check_log
from threefold.engine.check.queries import judge, query_primary, try_replication
from threefold.engine.check.recovery_machine import check_machines
from threefold.engine.failover.preflight import check_cluster_site, check_readiness
from threefold.engine.files.rows_elsewhere import find_elsewhere
from threefold.engine.health.active_site import PrimaryAddress
from threefold.engine.health.applications import Application, lacking_files
from threefold.engine.health.manager_advice import is_verbatim
from threefold.kernel.errors import Refused, ThreefoldError
from threefold.kernel.finding import Finding, Severity
from threefold.kernel.finding_format import json_fields
from threefold.kernel.majority import QUORUM
from threefold.kernel.words import duration
from threefold.storage.files.set_stores import stored_sets
from threefold.storage.quorum.object_keys import WRAPPED
from threefold.storage.stores.lock_proof import probe_lock
from threefold.storage.stores.probe import ProbeReport, probe
from threefold.storage.stores.store import Page
from threefold.storage.vault.chunk_store import Vault
from threefold.workflows.status.health import forecast_of

_LOCK_OFF: Final = "set lock = true for this store if it can lock objects (docs/howto/lock-the-copies.md)"
_SHORT_LOCK: Final = timedelta(days=3)
_WITH_FILES: Final = "Outside the database, only the paths in [[files]] are protected."
_NAME_WIDTH: Final = 26
_FORECAST_S: Final = 5.0
_LISTING_S: Final = 10.0
_ROWS_S: Final = 20.0
_LEVELS: Final = {Severity.OK: "fine", Severity.WARNING: "warning", Severity.CRITICAL: "failed"}
_MARKS = {Severity.OK: "[green]✓[/]", Severity.WARNING: "[yellow]![/]", Severity.CRITICAL: "[bold red]✗[/]"}


async def check(given: CheckOptions) -> None:
    output = given.output
    async with open_parts(given.settings, verb="check") as parts:
        with output.progress() as progress:
            progress.step("check", "checking the primary and the three stores", unit="objects")
            primary, stores, locks, readiness, calls, forgotten = await asyncio.gather(
                _active_site(parts),
                asyncio.gather(*(probe(store, parts.clock) for store in parts.stores.values())),
                _locks(parts),
                failover_readiness(parts),
                _calls(parts),
                _forgotten_sets(parts),
            )
        tried = [finding for report in stores for finding in _store(report)]
        findings = [
            *primary,
            *forgotten,
            *tried,
            *locks,
            *await _keys(parts),
            *_alerts(given.settings),
            *_spool(given.settings),
        ]
        findings += [*check_readiness(readiness), *calls]
    failed = [finding for finding in findings if finding.severity is Severity.CRITICAL]
    scope = _WITH_FILES if given.settings.files else NO_FILES
    facts = {
        "findings": [
            {"name": each.subject, "level": _LEVELS[each.severity], "detail": each.text, **json_fields(each)}
            for each in findings
        ],
        "ready": not failed,
        "note": scope,
    }
    output.result(facts, *_tables(findings), escape(scope), "" if failed else "[green]Ready.[/]")
    if failed:
        names = ", ".join(finding.subject for finding in failed)
        raise Refused(
            f"not ready to protect; failed checks: {names}",
            hint="follow the instruction below each ✗, then run `threefold check` again",
        )


async def _active_site(parts: Components) -> list[Finding]:
    """Check the active site's primary, its log and its files. If that site is unknown, the configured primary."""
    primary = primary_of(parts.settings)
    try:
        active = await active_site_reader(parts)()
    except ThreefoldError as error:
        cause = f"cannot check whether the primary continues the log: {error.message}"
        return [
            *await _primary(parts, primary, parts.settings.sites()[0].name),
            Finding("log-unchecked", Severity.WARNING, cause, error.hint, subject="log"),
        ]
    primary = active.primary or primary
    findings, log = await asyncio.gather(_primary(parts, primary, active.site), _log(parts, primary, active.switch))
    return [*with_catch_up(findings, log.caught_up), log.finding]


async def _primary(parts: Components, primary: PrimaryAddress, site: str) -> list[Finding]:
    try:
        facts = await query_primary(primary.dsn, primary.slot)
    except ThreefoldError as error:
        failed = Finding("primary-connection", Severity.CRITICAL, error.message, error.hint, subject="primary")
        return [await try_replication(primary.dsn), failed, *await _files(parts, None, site)]
    connection = await try_replication(primary.dsn, facts)
    sync = parts.settings.system.durability == "sync"
    interval = await _snapshot_interval(parts) if facts.settings.get("summarize_wal") == "on" else None
    findings = judge(
        facts,
        sync=sync,
        application_name=primary.application_name,
        snapshot_interval=interval,
        agents=tuple({each.standby for each in parts.settings.files}),
        awaited=primary.agents,
    )
    findings += judge_cluster(facts, sync=sync, us=primary.application_name, awaited=primary.agents)
    if facts.manager is not None:
        has_folder = parts.settings.sites()[0].data_dir is not None
        findings += check_cluster_site(facts.manager, parts.settings.failover.policy, data_dir_set=has_folder)
    known = [each.application for each in facts.databases if each.application]
    findings += await _applications(parts, primary.dsn, known)
    findings += await _files(parts, primary.dsn, site)
    findings += unattended.of_forecast(await forecast_of(parts.settings, primary.dsn, parts.clock, _FORECAST_S))
    findings += unattended.of_guard(facts, 1 + len(primary.agents)) if parts.settings.system.max_wait else ()
    return [connection, *findings, *await check_machines(primary.dsn, facts.major, parts.binaries)]


async def _applications(parts: Components, dsn: str, known: list[Application]) -> list[Finding]:
    """Name the files of known applications that no set protects."""
    coverage = coverage_of(parts.settings.files, parts.settings.system.accept)
    counted = await find_elsewhere(dsn, coverage.to_count(known), parts.clock, _ROWS_S)
    return [
        *map(without_files, lacking_files(known, coverage.sets)),
        *of_left_out([*coverage.missing_keys(known), *coverage.files_elsewhere(counted)]),
        *(
            Finding(f"files-unchecked/{each.application.database}", Severity.WARNING, text, error.hint, subject="files")
            for each in counted
            for text, error in coverage.not_counted([each])
        ),
        *(written_after_row(known) if coverage.sets else ()),
    ]


async def _files(parts: Components, dsn: str | None, site: str) -> list[Finding]:
    if not parts.settings.files:
        return []
    from threefold.workflows.files_check import check_files  # noqa: PLC0415 - only with [[files]]

    return await check_files(parts, dsn, site)


async def _forgotten_sets(parts: Components) -> list[Finding]:
    """The sets that only the stores know. The stores have their own findings if too few answer."""
    coverage = coverage_of(parts.settings.files, parts.settings.system.accept)
    try:
        async with asyncio.timeout(_LISTING_S):
            return of_left_out(coverage.forgotten_sets(await stored_sets(parts.stores)))
    except (ThreefoldError, TimeoutError):
        return []


async def _snapshot_interval(parts: Components) -> timedelta | None:
    """The time between the two newest snapshots, if it is known."""
    try:
        summaries = (await Vault(parts.stores, parts.keyring, parts.clock).catalogue()).summaries
    except ThreefoldError:
        return None
    return summaries[-1].stopped - summaries[-2].started if len(summaries) > 1 else None


async def _log(parts: Components, primary: PrimaryAddress, switch: int) -> LogCheck:
    """Check whether `threefold protect` would continue the log in the stores."""
    gate = partial(parts.registry.gate, takes_over=True)
    return await check_log(
        parts.stores,
        parts.keyring,
        parts.clock,
        primary,
        parts.membership,
        spool=_leftover_spool(parts.settings),
        gate=gate,
        switch=switch,
    )


def _leftover_spool(found: Settings) -> Path | None:
    spool = spool_of(found)
    return spool.path if spool is not None and spool.path.exists() else None


def _store(report: ProbeReport) -> list[Finding]:
    if report.passed:
        latency = f"creates take {report.create_p50 * 1000:.1f} ms (p50), {report.create_p99 * 1000:.1f} ms (p99)"
        return [
            Finding(
                f"store-probe/{report.store}",
                Severity.OK,
                f"passes all tests; {latency}",
                subject=f"store {report.store}",
            )
        ]
    return [
        replace(finding, subject=f"store {report.store}: {finding.subject}")
        for finding in report.findings
        if finding.is_fault
    ]


async def _locks(parts: Components) -> list[Finding]:
    """Check that the credentials of `threefold protect` cannot delete locked objects."""
    settings = parts.settings
    names, period = settings.locked_stores, settings.locks.period
    proofs = await asyncio.gather(*(probe_lock(parts.stores[name], parts.clock) for name in names))
    findings = [
        Finding(
            f"lock/{proof.store}",
            Severity.CRITICAL if not proof.locked else Severity.WARNING if proof.hides else Severity.OK,
            proof.detail,
            proof.hint,
            subject=f"lock on {proof.store}",
        )
        for proof in proofs
    ]
    findings += [
        Finding(
            f"no-lock/{name}",
            Severity.WARNING,
            "no retention locks",
            _LOCK_OFF,
            "these credentials can delete all objects",
            subject=f"lock on {name}",
        )
        for name in (parts.stores.keys() - set(names) if names else ())
    ]
    if names and period < _SHORT_LOCK:
        cause = f"locks expire after {duration(period.total_seconds())}"
        effect = "an attacker can then delete the objects"
        findings.append(
            Finding("lock-period", Severity.WARNING, cause, 'period = "30d" in [locks]', effect, subject="lock period")
        )
    return findings


async def _keys(parts: Components) -> list[Finding]:
    keyring = parts.keyring
    more = f"; {keyring.newest} is prepared (threefold keys rotate --activate)" if keyring.prepared else ""
    findings = [Finding("master-key", Severity.OK, f"key {keyring.key_id}{more}", subject="master key")]
    if parts.settings.keys.wrapped is None:
        findings += await _wrapped_copies(parts)
    findings += [
        Finding(
            "failure-domains" if "failure domain" in warning else "too-few-locks",
            Severity.WARNING,
            warning,
            "choose another provider or region for one of them",
            subject="failure domains",
        )
        for warning in parts.settings.warnings()
    ]
    return findings


def _spool(found: Settings) -> list[Finding]:
    waits_for_files = found.files_standbys and found.system.max_wait is None
    return [unattended.SPOOL_WITH_FILES] if found.failover.without_quorum == "spool" and waits_for_files else []


def _alerts(found: Settings) -> list[Finding]:
    """Check that the secrets of [alerts] are readable. A failure only warns: commits are protected anyway."""
    try:
        check_secrets(found)
    except ThreefoldError as error:
        return [
            Finding("alerts", Severity.WARNING, f"cannot send messages: {error.message}", error.hint, subject="alerts")
        ]
    return []


async def _calls(parts: Components) -> list[Finding]:
    """Check that calls could be switched to both contact centres. A failure is only a warning.

    A webhook is not called, because that would move the calls.
    """
    calls = call_switch_of(parts)
    if calls is None:
        return []
    try:
        await asyncio.gather(calls.preview("second"), calls.preview("main"))
    except ThreefoldError as error:
        return [
            Finding("calls", Severity.WARNING, f"cannot switch calls: {error.message}", error.hint, subject="calls")
        ]
    cause = "Kamailio has both centres" if parts.settings.calls.kamailio else "a webhook is set; it was not called"
    return [Finding("calls", Severity.OK, cause, subject="calls")]


async def _wrapped_copies(parts: Components) -> list[Finding]:
    """A warning unless a store lists a wrapped key."""
    pages = await asyncio.gather(*(store.list(WRAPPED, limit=1) for store in parts.stores.values()))
    answers = [page for page in pages if isinstance(page, Page)]
    if any(page.objects for page in answers):
        return []
    if len(answers) < QUORUM:
        cause = "unknown whether the stores hold a wrapped copy of the key: too few answer"
        return [Finding("wrapped-key-unchecked", Severity.WARNING, cause, subject="key for recovery")]
    cause, effect = "the stores hold no wrapped copy of the key", "if this machine is lost, so is the key"
    remedy = "set [keys] wrapped (docs/howto/keep-the-key.md)"
    return [Finding("wrapped-key", Severity.WARNING, cause, remedy, effect, subject="key for recovery")]


def _tables(findings: list[Finding]) -> Iterator[Table | str]:
    """A command or YAML stands between two tables, because a cell would wrap it."""
    is_split = any(is_verbatim(each.remedy) for each in findings)
    width = min(max(len(each.subject) for each in findings), _NAME_WIDTH) if is_split else None
    rows = _table(width)
    shown: set[str] = set()
    for finding in findings:
        rows.add_row(_MARKS[finding.severity], escape(finding.subject), escape(finding.text))
        if "\n" in finding.remedy and finding.remedy in shown:  # a failed login fails several checks
            rows.add_row("", "", "[bold]→[/] as above")
        elif is_verbatim(finding.remedy):
            yield from (rows, f"   [bold]→[/] {escape(textwrap.indent(finding.remedy, ' ' * 5).lstrip())}")
            rows = _table(width)
        elif finding.remedy:
            rows.add_row("", "", f"[bold]→[/] {escape(finding.remedy)}")
        shown.add(finding.remedy)
    if rows.row_count:
        yield rows


def _table(name_width: int | None) -> Table:
    rows = Table(show_header=False, box=None, pad_edge=False)
    rows.add_column()
    rows.add_column(overflow="fold", width=name_width)
    rows.add_column(overflow="fold")  # a long path continues on the next line
    return rows
