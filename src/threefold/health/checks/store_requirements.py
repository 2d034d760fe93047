"""Checks that the stores, their locks and the keys meet the requirements of the protection."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from datetime import timedelta
from typing import Final

from threefold.health.checks.context import Context
from threefold.health.checks.site_stores import site_finding
from threefold.kernel.majority import QUORUM
from threefold.kernel.output.finding import Finding, Severity
from threefold.kernel.output.remedy import ManualPage, Remedy
from threefold.kernel.output.words import duration
from threefold.protect.components import Components
from threefold.storage.quorum.object_keys import WRAPPED
from threefold.storage.stores.lock_proof import LockProof, probe_lock
from threefold.storage.stores.probe import ProbeReport, probe
from threefold.storage.stores.store import Page

_SHORT_LOCK: Final = timedelta(days=3)


async def check_stores(context: Context) -> list[Finding]:
    """Test each store with the whole probe."""
    parts = context.parts
    reports = await asyncio.gather(*(probe(store, parts.clock) for store in parts.stores.values()))
    return [finding for report in reports for finding in _store(report)]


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


async def check_locks(context: Context) -> list[Finding]:
    """Check that the credentials of `threefold protect` cannot delete locked objects."""
    parts = context.parts
    settings = parts.settings
    names = settings.locked_stores
    period = settings.locks.period
    proofs = await asyncio.gather(*(probe_lock(parts.stores[name], parts.clock) for name in names))
    findings = [
        Finding(
            f"lock/{proof.store}",
            _lock_severity(proof, context),
            f"lock on {proof.store}: {proof.detail}" if context.in_leader else proof.detail,
            proof.hint,
            subject=f"lock on {proof.store}",
        )
        for proof in proofs
    ]
    if names and period < _SHORT_LOCK:
        cause = f"locks expire after {duration(period.total_seconds())}"
        effect = "an attacker can then delete the objects"
        findings.append(
            Finding("lock-period", Severity.WARNING, cause, 'period = "30d" in [locks]', effect, subject="lock period")
        )
    return findings


def _lock_severity(proof: LockProof, context: Context) -> Severity:
    """Rate a store's locks. That a delete can hide objects is advice for the set-up, and no fault."""
    if proof.locked:
        return Severity.WARNING if proof.hides and not context.in_leader else Severity.OK
    return Severity.UNKNOWN if proof.unanswered and context.in_leader else Severity.CRITICAL


async def check_keys(context: Context) -> list[Finding]:
    """Check that the master key would survive a disaster, and that the stores fail independently."""
    parts = context.parts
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
        for warning in parts.settings.warnings(also_accepted=True)
    ]
    if at_site := site_finding(parts.settings):
        findings.append(at_site)
    return findings


async def _wrapped_copies(parts: Components) -> list[Finding]:
    """A warning unless a store lists a wrapped key."""
    pages = await asyncio.gather(*(store.list(WRAPPED, limit=1) for store in parts.stores.values()))
    answers = [page for page in pages if isinstance(page, Page)]
    if any(page.objects for page in answers):
        return []
    if len(answers) < QUORUM:
        cause = "unknown whether the stores hold a wrapped copy of the key: too few answer"
        return [Finding("wrapped-key-unchecked", Severity.WARNING, cause, subject="key for recovery")]
    cause = "the stores hold no wrapped copy of the key"
    effect = "if this machine is lost, so is the key"
    remedy = Remedy("set [keys] wrapped (", ManualPage("docs/howto/keep-the-key.md"), ")")
    return [Finding("wrapped-key", Severity.WARNING, cause, remedy, effect, subject="key for recovery")]
