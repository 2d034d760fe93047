"""Asks for the standing of a system's primary by its settings, and passes a person's choice of production on."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from typing import Final

from threefold.kernel.clock import SystemClock
from threefold.kernel.errors import BadInput, Refused, ThreefoldError, Unavailable
from threefold.kernel.output.finding import Finding, Severity
from threefold.kernel.output.remedy import Command, Remedy
from threefold.postgres.replication.connection import ReplicationLink
from threefold.protect.components import (
    Components,
    active_site_reader,
    open_parts,
    open_unchecked,
    primary_of,
    with_members,
)
from threefold.protect.guard.guard_wiring import guard_files, knowledge_in_folder
from threefold.protect.leader.continuity import other_system
from threefold.protect.leader.idle_leader import awake_leader
from threefold.protect.primary.active_site import RESERVE_SESSION, PrimaryAddress
from threefold.protect.production.open_fork import OpenFork
from threefold.protect.production.primary_judgement import (
    SESSION,
    Judgement,
    find_successor,
    judge_primary,
    too_few_stores,
)
from threefold.protect.production.server_marks import ServerMarks
from threefold.protect.production.standing import ProductionRole, Standing, advice, explanation, is_chosen
from threefold.protect.production.stored_fork import StoredFork
from threefold.protect.production.succession import Succession, next_choice
from threefold.protect.reports.leader_beacon import LeaderStatus
from threefold.settings.deployment_reader import deployment_of
from threefold.settings.sections.sections import Settings
from threefold.storage.quorum.recovery_reader import read_extent
from threefold.storage.quorum.upgrade_notice import read_notice

_TIMEOUT_S: Final = 15.0
_SUCCESSOR_TIMEOUT_S: Final = 10.0
_HINT_TIMEOUT_S: Final = 3.0


def standing_reason(
    standing: Standing, leader: LeaderStatus | None, settings: Settings, *, is_other_system: bool = False
) -> Finding:
    """Explain why a copy or a replaced primary is not protected, with this user's commands.

    ``is_other_system`` is that of the primary's `Judgement`: a take-over is then not enough.
    """
    deployment = deployment_of(settings)
    if standing.role is ProductionRole.REPLACED and guard_files(settings).is_retired():
        text = f"{explanation(standing, leader)}; it is retired"
        return Finding("not-production", Severity.CRITICAL, text, _unretire_hint(settings))
    if standing.role is ProductionRole.REPLACED:
        detach = retire_command(settings)
    elif deployment.up_has_started:
        runs_only_with_up = deployment.ownership.owns_primary
        detach = "" if runs_only_with_up else Command("down", settings.folder, "--release", "--drop-slot")
    else:
        detach = "stop Threefold here, and reset synchronous_standby_names"
    if is_other_system:
        hint: str = Remedy.of_steps(advice(standing, take_over="", detach=detach), _way_back(standing, settings))
    else:
        hint = advice(standing, take_over=_take_over_command(settings), detach=detach)
    return Finding("not-production", Severity.CRITICAL, explanation(standing, leader), hint)


def replacement_reason(by: Succession, settings: Settings) -> Finding:
    """Explain a replacement to the reader of an alert, who may be on either machine. So it offers no take-over."""
    standing = Standing(ProductionRole.REPLACED, by)
    hint = advice(standing, take_over="", detach=retire_command(settings))
    return Finding("not-production", Severity.CRITICAL, explanation(standing), hint)


def retire_command(settings: Settings) -> str:
    """Return the command that retires a replaced machine and is refused on production, or "" without a folder."""
    return Command("down", settings.folder, "--retire") if deployment_of(settings).has_own_folder else ""


def refuse_take_over_if_retired(settings: Settings) -> None:
    """Raise Refused for a retired primary: after its take-over, no application could save on either machine."""
    if guard_files(settings).is_retired():
        raise Refused("cannot take over: this database is retired", hint=_unretire_hint(settings))


def _unretire_hint(settings: Settings) -> str:
    return Remedy("to admit its application again: ", Command("down", settings.folder, "--unretire"))


def open_fork_hint(settings: Settings) -> str:
    """Say how a person decides an open fork in favour of the protected server."""
    if deployment_of(settings).up_has_started:
        return f"if this is production, detach the other server, or run here: {_take_over_command(settings)}"
    return f"if this is production, {_take_over_command(settings)}"


def _take_over_command(settings: Settings) -> str:
    """Return how this user makes the primary production."""
    if deployment_of(settings).up_has_started:
        return Command("up", settings.folder, "--take-over")
    return Remedy("run once: ", Command("protect", "--take-over"))


def _way_back(standing: Standing, settings: Settings) -> str:
    """Say how a person gives up an upgrade, at a primary from before it. A copy refuses `threefold upgrade`."""
    if standing.role is ProductionRole.COPY:
        return Remedy("to undo the upgrade, recover a moment before it: ", Command("list"))
    commands = (
        Command("upgrade accept", "--back", "--no-wait"),
        _take_over_command(settings),
        Command("upgrade accept", "--back"),  # waits for the first snapshot, which needs the take-over
        Command("upgrade finish"),
    )
    steps = (Remedy("  ", each) for each in commands)
    return Remedy.of_steps("to undo the upgrade and all later changes, stop the new cluster, then:", *steps)


async def other_system_error(judgement: Judgement, settings: Settings) -> ThreefoldError | None:
    """Return why no DRaaS server leads for the judged primary, if the log is that of another database system.

    None means that the primary's system is the log's or is accepted, or that this is unknown.
    """
    if not judgement.is_other_system:
        return None
    system = judgement.server.system
    with suppress(ThreefoldError):
        async with open_parts(settings, verb="look") as parts:
            log = await read_extent(parts.stores, parts.keyring, parts.clock, hurried=True)
            notice = await read_notice(parts.stores, parts.keyring)
        if system == log.system_identifier or notice.accepts(system, after_part=log.part):
            return None
        if system not in log.systems:
            return other_system(log.system_identifier, system)
        hint = _way_back(judgement.standing, settings)
        return Refused("this database is from before an upgrade of PostgreSQL", hint=hint)
    return None


async def with_way_back(refusal: ThreefoldError, settings: Settings) -> ThreefoldError:
    """Replace the DRaaS server's ``refusal`` of a primary from before an upgrade by the error of `threefold up`."""
    with suppress(ThreefoldError):
        async with open_parts(settings, verb="look") as parts:
            judgement = await judge_active_primary(parts)
        if judgement is not None:
            return await other_system_error(judgement, settings) or refusal
    return refusal


async def missing_take_over(parts: Components) -> str:
    """Return the command that a replaced primary needs before a DRaaS server leads for it, or "" if it needs none."""
    judgement = await judge_active_primary(parts)
    if (
        judgement
        and judgement.standing.role is ProductionRole.REPLACED
        and not is_chosen(judgement.server, judgement.chain)
    ):
        return _take_over_command(parts.settings)
    return ""


async def judge_despite(
    obstacle: ThreefoldError, parts: Components, primary: PrimaryAddress | None = None
) -> Judgement | None:
    """Look for the primary's successor, although the ``obstacle`` keeps this machine from using the stores.

    Every process calls this before it reports such an obstacle: outdated settings or keys, and too few stores, are what
    an old machine has. The result is None unless the primary is replaced. ``primary`` is by default the last known one.
    """
    settings = parts.settings
    known = knowledge_in_folder(settings)
    with suppress(ThreefoldError, TimeoutError):
        async with asyncio.timeout(_SUCCESSOR_TIMEOUT_S):
            primary = primary or primary_of(settings, known.dsn)
            if judgement := await find_successor(primary, parts.all_stores, parts.keyring, known.successions):
                return replace(judgement, obstacle=obstacle)
    return None


async def judge_after_failure(obstacle: ThreefoldError, settings: Settings) -> Judgement | None:
    """Do the same as `judge_despite`, for a process that has no open stores."""
    with suppress(ThreefoldError):
        async with open_unchecked(settings) as parts:
            return await judge_despite(obstacle, parts)
    return None


async def successor_of(settings: Settings, timeout_s: float) -> Succession | None:
    """Ask single stores for the succession that has replaced this folder's primary. None means "unknown"."""
    with suppress(TimeoutError):
        async with asyncio.timeout(timeout_s):
            judgement = await judge_after_failure(too_few_stores(), settings)
            return judgement.standing.by if judgement else None
    return None


async def is_replaced(settings: Settings) -> bool:
    """Decide within seconds whether the hints of this folder must be those for a replaced machine."""
    is_remembered = guard_files(settings).role() is ProductionRole.REPLACED
    return is_remembered or await successor_of(settings, _HINT_TIMEOUT_S) is not None


async def judge_server(settings: Settings, primary: PrimaryAddress) -> Judgement | None:
    """Judge the server at this address, also with the settings of an old machine. None means "unknown"."""
    with suppress(ThreefoldError):
        async with open_unchecked(settings) as unchecked:
            try:
                async with asyncio.timeout(_TIMEOUT_S), with_members(unchecked, verb="look") as parts:
                    return await judge_primary(primary, parts.stores, parts.keyring, parts.clock)
            except ThreefoldError as error:
                return await judge_despite(error, unchecked, primary)
            except TimeoutError:
                return await judge_despite(too_few_stores(), unchecked, primary)
    return None


def remember_replacement(judgement: Judgement, settings: Settings) -> None:
    """Keep in the folder that its primary is replaced, for the guard and for later hints. Raises OSError."""
    files = guard_files(settings)
    files.learn(knowledge_in_folder(settings).with_heard(judgement.chain))
    files.keep_role(ProductionRole.REPLACED, "", 0, SystemClock().new_id(), judgement.standing.by)


@asynccontextmanager
async def naming_successor(settings: Settings, action: str) -> AsyncIterator[None]:
    """Enclose work that only production does. If it fails on an old machine, name the successor instead of the symptom.

    ``action`` follows "cannot" in the error.
    """
    try:
        yield
    except (Refused, BadInput, Unavailable) as error:
        if (judgement := await judge_after_failure(error, settings)) is None:
            raise
        raise _refusal(action, standing_reason(judgement.standing, None, settings)) from None


def _refusal(action: str, reason: Finding) -> Refused:
    """Build the error for an ``action`` that a copy or a replaced primary must not take."""
    return Refused(f"cannot {action}: {reason.text}", hint=reason.remedy)


async def judge_active_primary(parts: Components, *, displaces: str = "") -> Judgement | None:
    """Judge the primary of the active site. Returns None if its standing is unknown."""
    try:
        async with asyncio.timeout(_TIMEOUT_S):
            primary = (await active_site_reader(parts)()).primary
            if not primary:
                return None
            return await judge_primary(primary, parts.stores, parts.keyring, parts.clock, displaces=displaces)
    except ThreefoldError as error:
        return await judge_despite(error, parts)
    except TimeoutError:
        return await judge_despite(too_few_stores(), parts)


async def require_production(parts: Components, action: str) -> Judgement | None:
    """Keep a copy or a replaced site from changing production's stores. ``action`` follows "cannot" in the error.

    A host that cannot ask the primary, such as an administrator's, is refused only by what its folder remembers.
    It gets None instead of the judgement.
    Raises Refused, or Unavailable while production seems to run on another server.
    """
    # The guard's reserve must not keep this check from its WAL sender.
    judgement = await judge_active_primary(parts, displaces=RESERVE_SESSION)
    if judgement is not None:
        standing, leader = judgement.standing, judgement.leader
    elif role := guard_files(parts.settings).role():
        standing, leader = Standing(role), None
    else:
        return None
    if standing.needs_person:
        is_other_system = judgement is not None and judgement.is_other_system
        raise _refusal(action, standing_reason(standing, leader, parts.settings, is_other_system=is_other_system))
    if judgement is not None and judgement.contested:
        raise Unavailable(
            f"cannot {action}: the protection service's last report is about another server, or an earlier start "
            "of this one",
            hint="run this where production runs; `threefold status` shows the protection service",
        )
    return judgement


async def choose_as_production(primary: PrimaryAddress, judgement: Judgement) -> None:
    """Record on the primary that a person has chosen it. Its DRaaS server then takes over, on whichever host."""
    if judgement.is_led and not judgement.standing.needs_person:
        return  # no epoch would use the mark up, and each later clone would have it
    async with await ReplicationLink.connect(primary.dsn, application_name=SESSION) as link:
        await link.create_empty_slot(ServerMarks(primary.slot).chosen(next_choice(judgement.chain)))


async def decide_open_fork(settings: Settings, leader: LeaderStatus) -> OpenFork | None:
    """Record that a person has kept the leader's primary, and return the fork that was open. Raises ThreefoldError."""
    async with open_parts(settings, verb="look") as parts:
        forks = StoredFork(parts.stores, parts.keyring, parts.clock)
        if leader.is_sparse and await forks.read_open():  # the decision covers the log up to its present end
            current = await awake_leader(parts)
            leader = current if current and current.epoch == leader.epoch else leader
        return await forks.decide((leader.part, leader.settled))


async def withdraw_open_fork(settings: Settings) -> None:
    """Tell the stores that this folder's copy is not production, if it has noted a fork. Otherwise that lapses."""
    if copy := guard_files(settings).copy_id():
        with suppress(ThreefoldError):
            async with open_parts(settings, verb="look") as parts:
                await StoredFork(parts.stores, parts.keyring, parts.clock).withdraw(copy)


async def withdraw_choice(primary: PrimaryAddress, judgement: Judgement) -> None:
    """Take back a choice that no succession has used, so that a later boot does not replace production."""
    async with await ReplicationLink.connect(primary.dsn, application_name=SESSION) as link:
        await link.drop_slot(ServerMarks(primary.slot).chosen(next_choice(judgement.chain)))
