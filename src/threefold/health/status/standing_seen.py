"""Measures for a status whether the primary is production. Otherwise the leader's reports are another server's."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from dataclasses import replace

from threefold.health.rules.protection import Protection
from threefold.health.status.standing_form import StandingSeen, only_here_reason, original_reason
from threefold.health.status.system_status import ProtectionStatus
from threefold.kernel.errors import ThreefoldError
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
from threefold.protect.reports.lost_commits import LossCount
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
        return replace(seen, reasons=(*seen.reasons, original_reason(fork))) if is_own else seen
    return replace(seen, open_fork=fork, fork_hint=open_fork_hint(settings))


async def with_only_here(seen: StandingSeen, parts: Components, dsn: str) -> StandingSeen:
    """Add to the standing of a replaced primary which commits exist only there."""
    if seen.standing is None or seen.standing.role is not ProductionRole.REPLACED:
        return seen
    count = await _count(primary_of(parts.settings, dsn), seen, parts)
    return replace(seen, only_here=count, reasons=(*seen.reasons, only_here_reason(count, seen.obstacle)))


def with_standing(status: ProtectionStatus, seen: StandingSeen) -> ProtectionStatus:
    """Add the standing to a status. For a copy or a replaced primary, it takes the place of all other reasons."""
    if not seen.reasons:
        return replace(status, standing=seen)
    alone = replace(
        status.assessment, protection=Protection.UNPROTECTED, protected=False, reasons=seen.reasons, way_out=""
    )
    return replace(status, standing=seen, assessment=alone, database=alone, files=())


async def _count(primary: PrimaryAddress, seen: StandingSeen, parts: Components) -> LossCount | None:
    """Count the commits that only this replaced primary has, or return None if that fails."""
    from threefold.features.undo.losses import count  # noqa: PLC0415 - only on a replaced site

    if by := seen.standing and seen.standing.by:
        with suppress(ThreefoldError, TimeoutError):
            async with asyncio.timeout(_COUNT_TIMEOUT_S):
                if seen.obstacle is not None:
                    return await count.count_after_succession(primary, by, parts.clock)
                return await count.count_unstored(primary, by, parts.stores, parts.keyring, parts.clock)
    return None
