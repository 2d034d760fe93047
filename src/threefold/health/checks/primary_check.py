"""Checks that the primary, its log and its files meet the requirements of the protection."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from datetime import timedelta
from functools import partial
from pathlib import Path

from threefold.health.checks.context import Context
from threefold.health.health_feature import HealthFeatures
from threefold.health.requirements import unattended
from threefold.health.requirements.cluster_rules import judge_cluster, with_catch_up
from threefold.health.requirements.log_check import LogCheck, check_log
from threefold.health.requirements.queries import judge, query_primary, try_replication
from threefold.health.requirements.recovery_machine import check_machines
from threefold.kernel.errors import ThreefoldError
from threefold.kernel.output.finding import Finding, Origin, Severity
from threefold.protect.components import Components, active_site_reader, primary_of
from threefold.protect.guard.guard_wiring import start_marks
from threefold.protect.leader.site_paths import spool_of
from threefold.protect.primary.active_site import PrimaryAddress
from threefold.settings.sections.sections import Settings
from threefold.storage.vault.chunk_store import Vault


async def check_primary(context: Context, features: HealthFeatures) -> list[Finding]:
    """Check the active site. The leader checks only the primary's settings, because it observes the rest anyway."""
    if not context.in_leader:
        return await _active_site(context.parts, features)
    primary = context.primary()
    facts = await query_primary(primary.dsn, primary.slot)
    found = judge(facts, sync=context.settings.system.durability == "sync", application_name=primary.application_name)
    return [each.extended(f"{each.subject}: ") for each in found]


async def _active_site(parts: Components, features: HealthFeatures) -> list[Finding]:
    """Check the active site's primary, its log and its files. If that site is unknown, the configured primary."""
    primary = primary_of(parts.settings)
    try:
        active = await active_site_reader(parts)()
    except ThreefoldError as error:
        unchecked = error.as_finding("log-unchecked", Severity.WARNING, subject="log")
        return [
            *await _primary(parts, features, primary, parts.settings.sites()[0].name),
            unchecked.within("cannot check whether the primary continues the log: "),
        ]
    primary = active.primary or primary
    findings, log = await asyncio.gather(
        _primary(parts, features, primary, active.site), _log(parts, primary, active.switch)
    )
    return [*with_catch_up(findings, log.caught_up), log.finding]


async def _primary(parts: Components, features: HealthFeatures, primary: PrimaryAddress, site: str) -> list[Finding]:
    try:
        facts = await query_primary(primary.dsn, primary.slot)
    except ThreefoldError as error:
        failed = error.as_finding("primary-connection", Severity.CRITICAL, subject="primary")
        failed = replace(failed, origin=Origin.DATABASE)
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
        is_starting=start_marks(parts.settings).is_starting(),
    )
    findings += judge_cluster(facts, sync=sync, us=primary.application_name, awaited=primary.agents)
    if facts.manager is not None:
        for feature in features.each:
            findings += feature.cluster_findings(parts.settings, facts.manager)
    findings += await _files(parts, primary.dsn, site)
    findings += unattended.of_guard(facts, 1 + len(primary.agents)) if parts.settings.system.max_wait else ()
    return [connection, *findings, *await check_machines(primary.dsn, facts.major, parts.binaries)]


async def _files(parts: Components, dsn: str | None, site: str) -> list[Finding]:
    if not parts.settings.files:
        return []
    from threefold.health.checks.files_check import check_files  # noqa: PLC0415 - only with [[files]]

    return await check_files(parts, dsn, site)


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
