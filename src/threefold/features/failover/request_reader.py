"""Reads the state that an operator's switch is checked against, for `threefold failover` and the console.

That includes whether the leader still reports, or has been lost since its last beacon.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from dataclasses import replace
from datetime import datetime
from pathlib import Path
from typing import Any, Final

from threefold.features.drill.reports.drill_schedule import day_of
from threefold.features.drill.reports.stored_reports import StoredReports
from threefold.features.failover.switching.copy_id import is_promoted_copy
from threefold.features.failover.switching.switch_request import (
    Expected,
    SwitchRequest,
    check_site,
    describe,
    expected_time,
)
from threefold.features.standby.standby_rules import choose_action
from threefold.features.standby.warm_standby import inspect_folder
from threefold.health.requirements.nodes import managed_nodes
from threefold.kernel.errors import Refused, ThreefoldError, TooFewStores, Unavailable
from threefold.kernel.output.words import duration
from threefold.postgres.hosts import has_several
from threefold.protect.components import Components, conninfo_of, site_of
from threefold.protect.leader.idle_leader import awake_leader
from threefold.protect.leader.site_paths import data_dir_of
from threefold.protect.reports.leader_beacon import PERIOD_S, SILENCE_S, LeaderStatus, find_leader, sequence
from threefold.protect.reports.wake_up import may_wake, next_beacon, wake_by_stores
from threefold.protect.sites.agent_beacon import wait_for_agent
from threefold.protect.sites.switch_journal import SwitchJournal
from threefold.protect.sites.switch_steps import Active
from threefold.recover.folder.durable_writes import disk_errors
from threefold.settings.sections.sections import Settings
from threefold.storage.quorum.declarations import Declared, list_declarations
from threefold.storage.quorum.period_keys import PERIODS
from threefold.storage.quorum.upgrade_notice import read_notice

_DRILL_TIMEOUT_S: Final = 3.0


async def last_beacon(parts: Components) -> tuple[LeaderStatus | None, bool]:
    """Return the leader's beacon, and whether it is so old that the leader counts as silent.

    A recent beacon is returned without a wait, although its writer may be gone. `proven_beacon` checks that.
    """
    leader = await awake_leader(parts)
    if leader is None or _age_s(parts, leader) < SILENCE_S:
        return leader, False
    later = await _wait_for_beacon(parts, leader)
    return later or leader, later is None


async def proven_beacon(
    parts: Components, last: LeaderStatus | None, *, silent: bool
) -> tuple[LeaderStatus | None, bool]:
    """Check the result of `last_beacon`, and return the newest beacon and whether the leader is silent.

    A leader that says it streams has to write a later beacon. Raises Unavailable if the stores do not answer, because
    that shows neither silence nor that there is no leader.
    """
    last = last or await _read_beacon(parts, None)
    if last is None or not (last.state == "streaming" or last.waits_for_line):
        return last, silent
    if silent:
        later = None
    elif may_wake(last, parts.clock):
        later = await wake_by_stores(parts.stores, parts.keyring, parts.clock, last)
    else:
        later = await _wait_for_beacon(parts, last)
    if later is None or later == last:
        later = await _read_beacon(parts, last) or last
    return later, sequence(later) == sequence(last)


async def _read_beacon(parts: Components, last: LeaderStatus | None) -> LeaderStatus | None:
    """Return the leader's beacon, or None if there is none. Raises Unavailable without a copy as new as ``last``."""
    leader, certain = await find_leader(parts.stores, parts.keyring)
    if not certain or (last is not None and (leader is None or sequence(leader) < sequence(last))):
        raise Unavailable(
            "the stores do not answer in time to show whether the active site works",
            hint="try again; if that site is lost: threefold failover --yes",
        )
    return leader


async def _wait_for_beacon(parts: Components, last: LeaderStatus) -> LeaderStatus | None:
    """Wait for a later beacon until ``last`` is `SILENCE_S` old, and return it, or None.

    The clocks of the two machines may differ, so the wait is always longer than the leader's period, and never longer
    than `SILENCE_S`.
    """
    within_s = min(max(SILENCE_S - _age_s(parts, last), 1.25 * PERIOD_S), SILENCE_S)
    return await next_beacon(parts.stores, parts.keyring, parts.clock, last, within_s)


def _age_s(parts: Components, leader: LeaderStatus) -> float:
    """Return the age of a beacon in seconds, by this machine's clock."""
    return (parts.clock.now() - datetime.fromisoformat(leader.at)).total_seconds()


async def read_request(
    parts: Components,
    journal: SwitchJournal,
    *,
    to: str | None = None,
    planned: bool = False,
    here: bool = False,
    without_files: bool = False,
    forced: bool = False,
) -> SwitchRequest:
    """Collect the facts for a requested switch of sites: the active site, the agents and the leader.

    With ``forced``, the operator switches whether or not the active site works, so there is no wait to find that out.
    Raises BadInput for an unknown site, Refused during an upgrade, or Unavailable.
    """
    active = await journal.active()
    site = site_of(parts.settings, to or _default_target(parts.settings, active, here=here))
    stores, keyring, clock = parts.stores, parts.keyring, parts.clock
    target, source, (leader, silent), declared = await asyncio.gather(
        wait_for_agent(stores, site.name, keyring, clock),
        wait_for_agent(stores, active.site, keyring, clock) if planned else _no_agent(),
        last_beacon(parts),
        list_declarations(stores, keyring),
    )
    has_copy = bool(active.switch and site.data_dir and is_promoted_copy(site.data_dir, active.switch))
    request = SwitchRequest(
        site.name, active, planned, target, source, leader, here, without_files, leader_silent=silent, has_copy=has_copy
    )
    if request.running is None and (notice := await read_notice(stores, keyring)).in_progress:
        raise Refused(
            f"cannot switch while {notice.sentence}",
            hint="run `threefold upgrade finish` first; with --force if the primary is lost",
        )
    if request.running:
        return request
    if here and target is None:
        request = replace(request, folder_refusal=_folder_refusal(data_dir_of(parts.settings, site)))
    declared = await declared.completed()
    return await _with_guard(request if forced else await _with_proof_of_health(parts, request), declared)


def _folder_refusal(folder: Path) -> Refused | None:
    """Return the error with which a restore would refuse ``folder``, or None.

    The switch itself finds that out only after its fence, which stops the commits of the active site.
    """
    try:
        with disk_errors(folder):
            choose_action(inspect_folder(folder), rebuild=False)
    except Refused as refused:
        return refused
    return None


async def _with_proof_of_health(parts: Components, request: SwitchRequest) -> SwitchRequest:
    """Wait for the leader's next beacon, if its last one is the only sign that the active site works.

    That beacon may have been written just before the disaster.
    """
    if request.is_diagnosed:
        return request
    leader, silent = await proven_beacon(parts, request.leader, silent=request.leader_silent)
    return replace(request, leader=leader, leader_silent=silent)


async def _with_guard(request: SwitchRequest, declared: Declared) -> SwitchRequest:
    if not declared.complete:
        raise TooFewStores("too few stores answer to know whether saves would be lost")
    leader = request.leader
    found = await declared.sentences(leader.system_identifier, leader.timeline) if leader else {}
    periods = tuple(text for key, text in found.items() if key.startswith(PERIODS))
    return replace(request, periods=periods, limited=declared.limited)


async def dry_run(
    parts: Components, journal: SwitchJournal, request: SwitchRequest, *, forced: bool, accepts_loss: bool = False
) -> dict[str, Any]:
    """The facts of `threefold failover --dry-run`. Raises Refused if the target is active already."""
    check_site(request)
    drill = None if request.warm else await _drill_time(parts)
    expected = expected_time((await journal.read()).all, warm=request.warm, planned=request.planned, drill=drill)
    return describe(request, parts.clock.now(), forced=forced, expected=expected, accepts_loss=accepts_loss)


async def cluster_warning(settings: Settings, request: SwitchRequest) -> str:
    """Return a warning if the active site is a cluster whose manager still runs; otherwise ""."""
    dsn = request.active.dsn or next((each.dsn for each in settings.sites() if each.name == request.active.site), "")
    if request.running or not dsn or not has_several(dsn):
        return ""
    if not (alive := await managed_nodes(conninfo_of(settings, dsn))):
        return ""
    manager = next(iter(alive.values()))
    return (
        f"the {manager} still answers at {', '.join(alive)}, and has its own fail-over. "
        f"After a switch it cannot confirm saves: stop {manager.tool} on every node"
    )


def _default_target(settings: Settings, active: Active, *, here: bool) -> str:
    """That of a switch under way, or of one that was interrupted on this machine; else the site that is not active."""
    switch = active.switch
    if switch is not None and not switch.concluded:
        folders = [site.data_dir for site in settings.sites() if site.name == switch.target and site.data_dir]
        if switch.under_way or (here and any((folder / "PG_VERSION").exists() for folder in folders)):
            return switch.target
    return next(site.name for site in reversed(settings.sites()) if site.name != active.site)


async def _no_agent() -> None:
    return None


async def _drill_time(parts: Components) -> Expected | None:
    with suppress(ThreefoldError, TimeoutError):
        async with asyncio.timeout(_DRILL_TIMEOUT_S):
            passed = (await StoredReports(parts.stores, parts.keyring, parts.clock).history()).passed
        if passed is not None and passed.recovery_seconds:
            took = f"recovered in {duration(passed.recovery_seconds)} on {passed.machine}"
            return Expected(passed.recovery_seconds, f"Drill {passed.number} of {day_of(passed.began)} {took}.")
        return None
    return Expected(None, "The reports of the drills cannot be read.")
