"""Measures for a status whether the primary is production. Otherwise the leader's reports are another server's."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from dataclasses import replace

from threefold.health.facts.fact_table import access_of
from threefold.health.health_feature import LossCounting
from threefold.health.rules.protection import Protection
from threefold.health.status.system_status import ProtectionStatus, StandingSeen
from threefold.kernel.errors import ThreefoldError
from threefold.kernel.output.finding import Finding, Severity
from threefold.kernel.parsing.time_text import iso
from threefold.protect.components import Components, primary_of
from threefold.protect.guard.guard_wiring import guard_files
from threefold.protect.leader.primary_watch import PrimaryAnswer
from threefold.protect.leader.production_choice import judge_despite, open_fork_hint, standing_reason
from threefold.protect.primary.active_site import PrimaryAddress
from threefold.protect.production.life import RunningPrimary, leads_for
from threefold.protect.production.open_fork import OpenFork
from threefold.protect.production.primary_judgement import judge_primary
from threefold.protect.production.standing import ProductionRole, Standing
from threefold.protect.reports.leader_beacon import LeaderStatus
from threefold.protect.reports.lost_commits import LossCount, amount, period, places
from threefold.settings.sections.sections import Settings

_COUNT_TIMEOUT_S = 20.0


async def read_standing(
    parts: Components, dsn: str, answer: PrimaryAnswer | ThreefoldError, leader: LeaderStatus | None
) -> StandingSeen:
    """Judge the primary that has given ``answer``. One from which the leader streams needs no further request."""
    if isinstance(answer, ThreefoldError) or answer.state.in_recovery:
        return StandingSeen()
    streams = any(each.ours for each in answer.state.senders)
    if leader is not None and leads_for(leader, RunningPrimary(answer.started, streams)):
        return StandingSeen(Standing(ProductionRole.PRODUCTION))
    try:
        judgement = await judge_primary(primary_of(parts.settings, dsn), parts.stores, parts.keyring, parts.clock)
    except ThreefoldError as error:
        return await read_despite(error, parts, dsn)
    standing = judgement.standing
    if standing.needs_person:
        reason = standing_reason(standing, judgement.leader, parts.settings, is_other_system=judgement.is_other_system)
        return StandingSeen(standing, (reason,))
    return StandingSeen(None if judgement.contested and standing.role is ProductionRole.PRODUCTION else standing)


async def read_despite(obstacle: ThreefoldError, parts: Components, dsn: str) -> StandingSeen:
    """Find out whether the primary is replaced, although the ``obstacle`` keeps this machine from using the stores."""
    if (judgement := await judge_despite(obstacle, parts, primary_of(parts.settings, dsn))) is None:
        return StandingSeen()
    return StandingSeen(
        judgement.standing, (standing_reason(judgement.standing, None, parts.settings),), obstacle=obstacle
    )


def or_remembered(seen: StandingSeen, settings: Settings) -> StandingSeen:
    """Fall back on the role in this folder if the standing is unknown. The leader's health is another server's."""
    role = guard_files(settings).role() if seen.standing is None else None
    if role is None:
        return seen
    return StandingSeen(Standing(role), (standing_reason(Standing(role), None, settings),))


def with_open_fork(seen: StandingSeen, fork: OpenFork | ThreefoldError | None, settings: Settings) -> StandingSeen:
    """Add an open fork to the standing of production, with the command that decides it, or to that of its copy.

    ``fork`` is an error if the stores have not shown whether there is one.
    """
    if isinstance(fork, ThreefoldError):
        return seen
    seen = replace(seen, knows_fork=True)
    if fork is None:
        return seen
    if seen.standing == Standing(ProductionRole.COPY):
        is_own = fork.copy == guard_files(settings).copy_id()
        return replace(seen, reasons=(*seen.reasons, _original_reason(fork))) if is_own else seen
    return replace(seen, open_fork=fork, fork_hint=open_fork_hint(settings))


async def with_only_here(seen: StandingSeen, parts: Components, dsn: str, losses: LossCounting) -> StandingSeen:
    """Add to the standing of a replaced primary which commits exist only there."""
    if seen.standing is None or seen.standing.role is not ProductionRole.REPLACED:
        return seen
    count = await _count(primary_of(parts.settings, dsn), seen, parts, losses)
    return replace(seen, only_here=count, reasons=(*seen.reasons, _only_here_reason(count, seen.obstacle)))


def with_standing(status: ProtectionStatus, seen: StandingSeen) -> ProtectionStatus:
    """Add the standing to a status. For a copy or a replaced primary, it takes the place of all other reasons."""
    if not seen.reasons:
        return replace(status, standing=seen)
    alone = replace(
        status.assessment, protection=Protection.UNPROTECTED, protected=False, reasons=seen.reasons, way_out=""
    )
    if seen.standing and seen.standing.role is ProductionRole.REPLACED:  # people save at its successor
        alone = replace(alone, nobody_can_save=False, goes_on_after_s=None)
    return replace(status, standing=seen, assessment=alone, database=alone, files=())


async def _count(
    primary: PrimaryAddress, seen: StandingSeen, parts: Components, losses: LossCounting
) -> LossCount | None:
    """Count the commits that only this replaced primary has, or return None if that fails."""
    if by := seen.standing and seen.standing.by:
        access = access_of(parts) if seen.obstacle is None else None
        with suppress(ThreefoldError, TimeoutError):
            async with asyncio.timeout(_COUNT_TIMEOUT_S):
                return await losses.on_primary(primary, by, access, parts.clock)
    return None


def _only_here_reason(count: LossCount | None, obstacle: ThreefoldError | None = None) -> Finding:
    """Say which commits exist only on a replaced primary. ``count`` is None if they cannot be counted."""
    hint = "copy what you need to production: rows, for example with pg_dump, and the files of that time"
    if count is None or not (count.transactions or count.exact):
        why = f"without the stores ({obstacle.message})" if obstacle else "from its WAL"
        return Finding("only-here", Severity.CRITICAL, f"saves may exist only here: they cannot be counted {why}", hint)
    if not count.transactions:
        return Finding("only-here", Severity.CRITICAL, "the stores have every save of this primary")
    subject = f"{amount(count)} {'transaction exists' if count.transactions == 1 else 'transactions exist'}"
    text = f"{subject} only here: written {period(count)}, in {places(count)}; this includes any that never returned"
    return Finding("only-here", Severity.CRITICAL, text, hint)


def _original_reason(fork: OpenFork) -> Finding:
    """Tell the administrator of a copy with an open fork that this may be the real production."""
    text = (
        f"this may be the original: both servers were started from the same disk of {iso(fork.parted_at)}, and the "
        "other one was first. What is saved here since then exists only here"
    )
    return Finding("open-fork", Severity.CRITICAL, text, "if people work here, make it production")
