"""`threefold protect`: runs the DRaaS server, for an existing PostgreSQL."""

from __future__ import annotations

import asyncio
import os
import socket
from dataclasses import replace
from functools import partial
from pathlib import Path

from threefold.cli.protect.options import ProtectOptions
from threefold.cli.shared.serve_systems import MonitoredWork, serve_systems
from threefold.cli.shared.store_reload import StoreReload
from threefold.features.desk_feed.desk_feeder import DeskFeeder
from threefold.features.drill.reports.stored_reports import StoredReports
from threefold.features.failover.failover_checks import overdue_of
from threefold.features.patroni.store_source import serve_catch_up
from threefold.health.alerts.last_alert import LastAlert
from threefold.health.checks.settings_file import SettingsFile
from threefold.health.monitor.leader_checks import leader_checks
from threefold.health.monitor.monitor_wiring import Monitors
from threefold.host.init.known_systems import note_in_use
from threefold.host.serving.extra_snapshots import DatabaseHealer, LogBound, RecoveryFollower, SnapshotAccess
from threefold.host.serving.guard_upkeep import GuardUpkeep, report_replaced
from threefold.host.serving.settings_keeper import SettingsKeeper
from threefold.kernel.clock import SystemClock
from threefold.kernel.errors import BadInput, Refused, ThreefoldError
from threefold.kernel.machine.machine_id import this_machine
from threefold.kernel.machine.malloc import return_entries_if_memory_is_short, return_large_blocks
from threefold.kernel.process.child_process import python_command
from threefold.kernel.report import log_event
from threefold.protect.components import (
    Components,
    active_site_reader,
    agent_lock,
    journal_of,
    open_parts,
    write_requests,
)
from threefold.protect.guard.guard_wiring import start_marks
from threefold.protect.leader.agent_process import AgentProgram, keep_agent
from threefold.protect.leader.background_tasks import StartTask, background_tasks
from threefold.protect.leader.draas_server import protect as protect_until
from threefold.protect.leader.leader_context import LeaderContext
from threefold.protect.leader.log_comparison import FormerSystem
from threefold.protect.leader.production_choice import judge_after_failure, refuse_take_over_if_retired, with_way_back
from threefold.protect.leader.site_paths import spool_of
from threefold.protect.leader.snapshot_process import run_at_low_priority
from threefold.protect.leader.stream import Durability
from threefold.protect.primary.active_site import APPLICATION_NAME
from threefold.protect.reports.leader_feed import LeaderFeed
from threefold.protect.reports.start_marks import StartMarks
from threefold.recover.estimate.estimate import Rates
from threefold.settings.master_keys import wrapped_key_if_needed
from threefold.settings.opened_stores import named_stores
from threefold.settings.price_table import terms_of
from threefold.settings.sections.sections import Settings
from threefold.storage.quorum.membership import Membership, StoreReplacedError
from threefold.upkeep.prune.prune_wiring import renewal_of
from threefold.upkeep.prune.renew import keep_locked


def protect(given: ProtectOptions) -> None:
    return_large_blocks()
    return_entries_if_memory_is_short()
    if given.all_systems and given.take_over:
        raise BadInput("--take-over applies to one system", hint="run: threefold protect --system NAME --take-over")
    snapshot_turn = asyncio.Lock()
    work = partial(_protect, snapshot_turn, take_over=given.take_over, waits=given.wait, stays=given.all_systems)
    if given.all_systems:
        marks: dict[Path, StartMarks] = {}
        serve_systems("protect", partial(_keeping_failure, marks, work), given)
        for each in marks.values():  # also of a system that was waiting for its restart
            each.forget_failure(APPLICATION_NAME)
    else:
        with start_marks(given.settings).keeping_failure(APPLICATION_NAME):
            serve_systems("protect", work, given)
    given.output.result({"stopped": True}, "stopped")


async def _keeping_failure(
    marks: dict[Path, StartMarks],
    work: MonitoredWork,
    monitors: Monitors,
    found: Settings,
    config: Path,
    stop: asyncio.Event,
) -> None:
    """Do the work of one of several systems, and leave its error for `threefold status`. ``marks`` gets its marks."""
    marks[config] = start_marks(found)
    with marks[config].keeping_failure(APPLICATION_NAME):
        await work(monitors, found, config, stop)


def agent_of(found: Settings, config: Path) -> AgentProgram | None:
    """The agent to run on this host: if the settings name a warm standby and its data folder. Otherwise None."""
    recovery = found.recovery
    if recovery.standby != "warm" or recovery.data_dir is None:
        return None
    if {config.stem, "*"} & set(os.environ.get("THREEFOLD_AGENT_SERVICES", "").split()):
        return None  # the agent is a service of its own
    folder = found.path(recovery.data_dir)
    command = python_command("threefold", "standby", "--config", str(config.resolve()))
    return AgentProgram(command, agent_lock(folder), folder.with_name(f"{folder.name}.agent.log"))


def snapshot_command(config: Path, source: str = "primary") -> tuple[str, ...]:
    """Return the command line that runs `threefold snapshot` with the same settings.

    By default it reads the primary: a standby may still hold an earlier part of the log.
    """
    options = ("--config", str(config.resolve()), "--from", source, "--json", "--quiet")
    return python_command("threefold", "snapshot", *options)


def _snapshot_tasks(parts: Components, feed: LeaderFeed, config: Path, turn: asyncio.Lock) -> dict[str, StartTask]:
    """Create the tasks that take a snapshot after a loss or a recovery, and for max_replay. They may read a standby."""

    async def measured_rates() -> Rates:
        history = await StoredReports(parts.stores, parts.keyring, parts.clock).history()
        return history.rates

    access = SnapshotAccess(parts, snapshot_command(config, "auto"), measured_rates)
    tasks: dict[str, StartTask] = {"the replacement of lost data": DatabaseHealer(feed, access, turn).run}
    tasks["the snapshot after a recovery"] = RecoveryFollower(feed, access, turn).run
    if (limit_s := parts.settings.snapshot.max_replay_s) is not None:
        tasks["the bound on the log"] = LogBound(limit_s, feed, access, turn, parts.clock, log_event).run
    return tasks


def _upkeep_tasks(parts: Components, feed: LeaderFeed, guard: GuardUpkeep, config: Path) -> dict[str, StartTask]:
    """Create the tasks that keep the records in the stores, the emergency desk and the retention locks up to date."""
    tasks: dict[str, StartTask] = {"the versions": partial(parts.registry.review, log_event)}
    tasks["the guard's records"] = guard.run
    tasks["the search for a successor"] = guard.look_for_successor
    tasks["the stored settings"] = SettingsKeeper(parts, feed, config).run
    tasks["the emergency desk"] = _desk_feeder(parts, feed, config).run
    if renewal := renewal_of(parts):
        tasks["the locks"] = partial(keep_locked, renewal, parts.clock, log_event, parts.settings.locks.period)
    return tasks


def _desk_feeder(parts: Components, feed: LeaderFeed, config: Path) -> DeskFeeder:
    command = python_command("threefold", "desk", "feed", "--config", str(config.resolve()), "--json", "--quiet")
    file = SettingsFile(config, parts.settings, lambda _: None)
    return DeskFeeder(file, feed, partial(run_at_low_priority, command), parts.clock)


def _deployment(
    found: Settings, parts: Components, feed: LeaderFeed, lag: float | None, snapshot: tuple[str, ...]
) -> LeaderContext:
    named = named_stores(found)
    return LeaderContext(
        stores=parts.stores,
        health=parts.health,
        keyring=parts.keyring,
        clock=parts.clock,
        report=log_event,
        host=socket.gethostname(),
        machine=this_machine(),
        durability=Durability(max_lag=lag),
        puts=lambda: write_requests(parts),
        spool=spool_of(found),
        terms=terms_of(found),
        membership=parts.membership,
        named=named if named.joining or parts.membership.is_joint else None,
        all_stores=parts.all_stores,
        snapshot_command=snapshot,
        waits_forever=found.system.max_wait is None and lag is None,
        feed=feed,
        gate=partial(parts.registry.gate, takes_over=True),
        may_idle=parts.registry.leader_may_idle,
        seems_newest=journal_of(parts).seems_newest,
    )


async def _protect(
    snapshot_turn: asyncio.Lock,
    monitors: Monitors,
    found: Settings,
    config: Path,
    stop: asyncio.Event,
    *,
    take_over: bool,
    waits: bool,
    stays: bool,
) -> None:
    """Protect one system until ``stop`` is set."""
    if take_over:
        refuse_take_over_if_retired(found)
    note_in_use(config)
    agent, snapshot = agent_of(found, config), snapshot_command(config)
    lag = found.system.max_lag.total_seconds() if found.system.durability == "async" else None
    clock, report = SystemClock(), log_event
    agents: dict[str, StartTask] = {"the agent": partial(keep_agent, agent, clock, report)} if agent else {}
    name = found.system.name
    has_started = partial(_has_started, monitors, name)
    start = {"the mark of the start": partial(start_marks(found).show_start, APPLICATION_NAME, has_started, clock)}
    checks = partial(leader_checks, config)
    reopened_for: Membership | None = None
    reload = StoreReload(config, found)
    async with LastAlert(found, APPLICATION_NAME, stop.is_set) as last, background_tasks(agents | start, clock, report):
        while not stop.is_set():
            try:
                async with monitors.observing(found, open_parts(found, verb="protect"), checks) as (parts, feed):
                    guard = GuardUpkeep(
                        parts, feed, last.following(active_site_reader(parts, overdue_of(parts, log_event)))
                    )
                    tasks = _upkeep_tasks(parts, feed, guard, config) | _snapshot_tasks(
                        parts, feed, config, snapshot_turn
                    )
                    deployment = _deployment(found, parts, feed, lag, snapshot)
                    deployment = replace(deployment, on_judgement=guard.judged, copy_id=guard.copy_id)
                    if found.catch_up.token:
                        tasks["the catch-up listener"] = partial(serve_catch_up, parts, deployment.cache, report)
                    async with background_tasks(tasks, parts.clock, report):
                        work = protect_until(
                            deployment,
                            guard.read_active_site,
                            wrapped_key=await wrapped_key_if_needed(found, parts.stores),
                            take_over=take_over,
                            reopened=reopened_for is not None,
                            waits=waits,
                            stays=stays,
                            stop=stop,
                        )
                        reloaded = await reload.run(work, parts)
                if reloaded is None:
                    break
                found = reloaded
                last.use(found)
                # The election recognises this process's own beacon. Another server may have taken over since.
                take_over = take_over and not feed.has_led
            except StoreReplacedError as moved:
                # If reopening has not helped, the settings may be those of an old machine.
                if moved.membership == reopened_for and await _stays_replaced(moved, found, monitors, stop):
                    break
                log_event("reopening the stores", members=", ".join(moved.membership.stores))
                reopened_for = moved.membership
                take_over = take_over or moved.ours  # this process led the previous epoch: no other leader to wait for
            except (Refused, BadInput) as error:
                # With --take-over, a person wants this primary back, and has to correct the settings or the keys.
                if take_over or not await _stays_replaced(error, found, monitors, stop):
                    if isinstance(error, FormerSystem):
                        raise await with_way_back(error, found) from None
                    raise


def _has_started(monitors: Monitors, system: str) -> bool:
    """Decide whether this process leads, or has found that its primary is not production."""
    feed = monitors.feed(system)
    return feed.leads(SystemClock().monotonic()) or feed.not_production is not None


async def _stays_replaced(obstacle: ThreefoldError, found: Settings, monitors: Monitors, stop: asyncio.Event) -> bool:
    """If the primary has a successor, report that until ``stop`` is set. Otherwise return False at once."""
    if (replaced := await judge_after_failure(obstacle, found)) is None:
        return False
    report_replaced(replaced, found, monitors.feed(found.system.name))
    await stop.wait()
    return True
