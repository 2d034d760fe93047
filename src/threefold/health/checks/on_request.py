"""Runs all checks now, for `threefold check`, and brings the leader's results up to date."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from typing import Final

from threefold.health.checks.check_list import checks_of
from threefold.health.checks.context import Context
from threefold.health.checks.subjects import store_named_in
from threefold.health.facts.fact_table import access_of
from threefold.health.health_feature import HealthFeatures
from threefold.health.monitor.check_runner import attempt
from threefold.kernel.errors import ThreefoldError
from threefold.kernel.output.finding import Finding, Severity
from threefold.postgres.sql import read_only_session
from threefold.protect.applications.acceptance import accepts, is_gap_key, quoted
from threefold.protect.components import Components, active_site_reader, primary_of
from threefold.protect.primary.active_site import PrimaryAddress
from threefold.protect.reports.check_results import ERASED, OVERDUE, Check, Results, reported, updated
from threefold.protect.reports.leader_beacon import LeaderStatus, read_leader, sequence
from threefold.protect.reports.survival import Kept
from threefold.protect.reports.suspected_attack import SUSPECTED_ATTACK
from threefold.protect.reports.wake_up import CHECK_SESSION

_LEADER_S: Final = 7.0  # until the leader has seen the request, run its checks, and written a beacon
_CHECK_S: Final = 30.0
_IS_STREAMING: Final = "SELECT 1 FROM pg_replication_slots WHERE slot_name = %s AND active"
_HEALED_BY_UP: Final = "data-lost"  # so it must not keep `threefold up` from starting
_OF_THE_LOG: Final = ("log", "log-unchecked", "snapshot")  # they take erased stores for new or silent ones
_POLL_S: Final = 0.5
_OBSERVED: Final = ("files", "guard-absent", "archiver")  # acceptable, and without a `Check`


@dataclass(frozen=True, slots=True)
class Checked:
    """A finding of `threefold check`. ``required`` says that it concerns a requirement of the set-up."""

    finding: Finding
    required: bool = False
    accepted: bool = False


async def run_all(parts: Components, features: HealthFeatures) -> list[Checked]:
    """Run every check, and add what only the leader can know. A passed one is shown only if it has a subject."""
    primary = asyncio.create_task(_active_primary(parts))
    access = access_of(parts)
    keeping: list[Kept] = []
    context = Context(
        parts=parts, primary=primary.result, read_fact=lambda fact: fact.read(access), on_keeping=keeping.extend
    )
    checks = checks_of(context, features)
    answers = await asyncio.gather(*(_answer(check, primary) for check in checks))
    own = {check.name: updated(check, (), found) for check, found in zip(checks, answers, strict=True)}
    of_leader = await _leaders_results(context, partial(_agrees, own, tuple(keeping)))
    result = [
        Checked(each, check.required and each.kind != _HEALED_BY_UP, _is_accepted(each, check, context))
        for check, found in zip(checks, answers, strict=True)
        for each in (*found, *(of_leader.get(check.name, ()) if check.of_leader else ()))
        if each.subject or each.severity is not Severity.OK
    ]
    result += [Checked(each, accepted=accepts(context.accepted(), each)) for each in of_leader.get(OVERDUE, ())]
    result += map(Checked, _unused(context.accepted(), checks, features, result))
    return list(_without_repetitions(result))


def verdict(checked: Sequence[Checked]) -> str:
    """Say what the failed checks mean. One failed store says nothing of the protection, which needs only two."""
    failed = [each for each in checked if each.finding.severity is Severity.CRITICAL and not each.accepted]
    if any(each.finding.kind == SUSPECTED_ATTACK for each in failed):
        return "an attack is suspected"
    stores = {store_named_in(each.finding.subject) for each in failed}
    if len(stores) == 1 and all(stores):
        return "not all stores are in order"
    return "not ready to protect" if any(each.required for each in failed) else "not protected"


async def _active_primary(parts: Components) -> PrimaryAddress:
    """Return the active site's primary, or the configured one if that site is unknown."""
    with suppress(ThreefoldError):
        if primary := (await active_site_reader(parts)()).primary:
            return primary
    return primary_of(parts.settings)


async def _answer(check: Check, primary: asyncio.Task[PrimaryAddress]) -> Sequence[Finding]:
    """Run one check, and say in one finding what it could not find out."""
    if check.required:
        return await check.run()
    await primary
    found = await attempt(check, _CHECK_S)
    if isinstance(found, str):
        found = [Finding(check.name, Severity.UNKNOWN, found)]
    known = [each for each in found if each.severity is not Severity.UNKNOWN]
    if unknown := [each for each in found if each.severity is Severity.UNKNOWN and each.cause]:
        overdue = replace(unknown[0], id=f"{OVERDUE}/{check.name}", consequence="", subject=check.name)
        known.append(overdue.within(f"it is unknown whether {check.question} (", ")"))
    return known


async def _leaders_results(context: Context, agrees: Callable[[LeaderStatus], bool]) -> Results:
    """If the leader's results differ from ours, ask it to check again, and return its new results.

    So `threefold status` and the alerts follow a repair or a new fault at once. A leader that has ended has no results.
    """
    parts = context.parts
    with suppress(ThreefoldError):
        first = await read_leader(parts.stores, parts.keyring)
        if first is None or first.state == "stopped" or agrees(first):
            return {}
        async with read_only_session(context.primary().dsn, application_name=CHECK_SESSION) as sql:
            if await sql.rows(_IS_STREAMING, context.primary().slot):
                newest = await _agreeing_beacon(parts, first, agrees)
                return newest.checks if sequence(newest) > sequence(first) else {}
    return {}


async def _agreeing_beacon(
    parts: Components, leader: LeaderStatus, agrees: Callable[[LeaderStatus], bool]
) -> LeaderStatus:
    """Wait for a beacon that ``agrees``. Returns the newest one if none comes in time."""
    deadline = parts.clock.monotonic() + _LEADER_S
    while not agrees(leader) and parts.clock.monotonic() < deadline:
        await parts.clock.sleep(_POLL_S)
        leader = await read_leader(parts.stores, parts.keyring) or leader
    return leader


def _agrees(own: Results, keeping: tuple[Kept, ...], leader: LeaderStatus) -> bool:
    """Decide whether the leader has found the same faults, and the same keeping if it reports any."""
    return _faults(leader.checks) == _faults(own) and leader.keeping in {(), keeping}


def _faults(results: Results) -> set[str]:
    return {each.id for each in reported(results) if each.is_fault}


def _is_accepted(finding: Finding, check: Check, context: Context) -> bool:
    """Decide whether the settings accept a fault. A requirement without which nothing works cannot be accepted."""
    is_indispensable = finding.severity is Severity.CRITICAL and finding.kind not in check.kinds
    return finding.is_fault and not is_indispensable and accepts(context.accepted(), finding)


def _unused(
    accepted: Iterable[str], checks: Sequence[Check], features: HealthFeatures, found: Sequence[Checked]
) -> Iterator[Finding]:
    """Name each id in [system] accept that matches nothing, if its kind is unknown or has another fault."""
    kinds = {OVERDUE, *_OBSERVED, *(kind.partition("/")[0] for check in checks for kind in check.kinds)}
    kinds |= {kind for feature in features.each for kind in feature.observed_kinds}
    kinds |= {each.finding.kind for each in found}
    open_kinds = {each.finding.kind for each in found if each.finding.is_fault and not each.accepted}
    for value in accepted:
        kind = value.partition("/")[0]
        is_doubtful = not is_gap_key(value) and (kind in open_kinds or kind not in kinds)
        if is_doubtful and not any(accepts([value], each.finding) for each in found):
            cause = f"{quoted(value)} accepts nothing now: it is misspelt, or its finding is gone or cannot be accepted"
            remedy = "correct it, or remove it from `accept` in [system]"
            yield Finding(f"accept/{value}", Severity.NOTE, cause, remedy, subject="accept")


def _without_repetitions(found: Sequence[Checked]) -> Iterator[Checked]:
    """Leave out an id that was shown already, reminders, and the unknown answers that a failed requirement explains."""
    has_failed = any(each.required and each.finding.severity is Severity.CRITICAL for each in found)
    is_erased = any(each.finding.id == ERASED for each in found)
    shown = set()
    for each in found:
        finding = each.finding
        if is_erased and finding.id in _OF_THE_LOG:
            continue
        is_explained = has_failed and finding.severity is Severity.UNKNOWN
        verdict = (finding.id, finding.is_fault)  # a requirement that is met must not hide a warning with its id
        if each.required or not (verdict in shown or is_explained or finding.is_reminder):
            yield each
        shown.add(verdict)
