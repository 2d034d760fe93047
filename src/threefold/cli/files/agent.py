"""`threefold files run`: runs the files agent.

The agent starts again, within its process, when its settings, its keys or the members have changed. Commits may wait
for the agent, so it follows a key rotation or a store replacement without an operator's restart. Each start scans the
folders, so changes of other settings are ignored, and a store that does not vote is left to the next start. A changed
login is tested first (cli/shared/store_reload.py). An idle agent only reads local files.
"""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Final

from threefold.cli.files.options import FilesRunOptions
from threefold.cli.shared.common import execute, until_signal
from threefold.cli.shared.settings_reload import SettingsReload
from threefold.cli.shared.store_reload import tables_in_use, with_tested_logins
from threefold.health.alerts.last_alert import LastAlert
from threefold.kernel.clock import SystemClock
from threefold.kernel.crypto.keys import REPLACE_HINT
from threefold.kernel.errors import BadInput, ThreefoldError, UnknownMasterKey
from threefold.kernel.machine.malloc import return_large_blocks
from threefold.kernel.majority import STORES
from threefold.kernel.process.tasks import first_to_end
from threefold.kernel.report import log_event
from threefold.protect.components import Components, open_parts, read_membership, site_of
from threefold.protect.files.storing.files_agent import Agent
from threefold.protect.files.wiring.agent_wiring import agent_of, keep_single_copies, sets_of_agent
from threefold.protect.files.wiring.files_secrets import withheld
from threefold.protect.guard.guard_wiring import start_marks
from threefold.protect.reports.start_marks import STARTED_AFTER_S
from threefold.settings.master_keys import until_newer_keys
from threefold.settings.opened_stores import named_stores
from threefold.settings.replacement_mark import mark_file
from threefold.settings.sections.sections import Settings
from threefold.storage.quorum.membership import StoreReplacedError
from threefold.storage.stores.connecting.connection_policy import CallerRole
from threefold.storage.traffic.request_counts import FILES
from threefold.storage.traffic.traffic_recorder import while_idle

_MEMBERS_INTERVAL_S: Final = 10.0
_UNKNOWN_KEY_PAUSE_S: Final = 60.0
_USED_SECTIONS: Final = ("system", "keys", "files", "locks", "recovery", "source")

_SWITCH_INTERVAL_S: Final = 0.0005  # how long a confirmation waits for a thread that scans


async def run_reopening(given: FilesRunOptions, agent_of: Callable[[Components], Agent]) -> None:
    """Runs until it is cancelled. Changed settings with which the agent cannot start are not used."""
    settings = given.settings
    standby = sets_of_agent(settings, given.standby)[0].standby

    def check_usable(new: Settings) -> None:
        if new.system.name != settings.system.name or sets_of_agent(new, given.standby)[0].standby != standby:
            raise BadInput(
                "a running agent cannot change [system] name or its standby name",
                hint="restart the agent, or restore the old settings",
            )

    reload = SettingsReload(given.config, check_usable, SystemClock(), log_event, mark=mark_file(settings))
    before: Settings | None = None
    while True:
        try:
            async with open_parts(settings, verb=FILES, two_suffice=True) as parts:
                agent, before = agent_of(parts), None
                settings, before = await _until_change(agent, parts, reload, given), settings
        except ThreefoldError as error:
            if before is None or before is settings:
                from threefold.protect.leader.production_choice import naming_successor  # noqa: PLC0415 - saves the agent's memory

                async with naming_successor(settings, "store files"):
                    raise
            reload.report_refusal(error)
            settings, before = before, None


async def _until_change(agent: Agent, parts: Components, reload: SettingsReload, given: FilesRunOptions) -> Settings:
    """Run the agent, and return the settings for its next start."""
    joining = parts.membership.joining
    is_known = joining in {*parts.all_stores, named_stores(parts.settings).leaving}
    if joining and not is_known and (parts.membership.is_joint or len(parts.stores) < STORES):
        log_event(
            f"{joining} is not in these settings: files need both of {' and '.join(parts.stores)}",
            level="warning",
            hint="copy the [[store]] sections from the protection service's settings",
        )
    newest = parts.settings

    async def follow_settings() -> None:
        nonlocal newest
        while not _needs_start(newest, parts):
            newest = await reload.wait(newest, lambda: True, partial(with_tested_logins, parts))

    keys = until_newer_keys(parts.settings, parts.keyring, parts.clock)
    single_copies = keep_single_copies(parts, given.standby, given.site)
    await first_to_end(_work(agent, parts), single_copies, keys, _members(parts), follow_settings())
    return newest


async def _work(agent: Agent, parts: Components) -> None:
    try:
        await agent.run()
    except StoreReplacedError as moved:
        log_event("reopening the stores", members=", ".join(moved.membership.stores))
    except UnknownMasterKey as error:
        log_event("waiting", level="error", reason=error.message, hint=REPLACE_HINT)
        await parts.clock.sleep(_UNKNOWN_KEY_PAUSE_S)


def _needs_start(new: Settings, parts: Components) -> bool:
    """Decide whether the agent of ``parts`` has to start again for the ``new`` settings.

    A store whose successor has its address leaves the settings early. That can wait for the leader's fence.
    """
    named = named_stores(new)
    dropped = "" if named.leaving in named.stores else named.leaving
    return _used(new, parts, dropped) != _used(parts.settings, parts, dropped)


def _used(settings: Settings, parts: Components, dropped: str) -> object:
    """Return what the agent of ``parts`` would use of these settings, without the store ``dropped``."""
    voters = {*(parts.membership.stores or (each.name for each in settings.store if not each.replaces))} - {dropped}
    folders = [each for each in settings.files if not each.is_bucket]
    # The key of a store that does not vote yet can be in a set too.
    secrets = [withheld(settings, each, settings.path(Path(each.path))) for each in folders]
    return [getattr(settings, name) for name in _USED_SECTIONS], tables_in_use(settings, voters), secrets


async def _members(parts: Components) -> None:
    """Return when a replacement has ended. Its beginning is left to the leader, which fences the agent anyway.

    Commits wait for each start of the agent, so one start must not directly follow another.
    """
    if parts.membership.is_joint:
        await parts.clock.sleep(_MEMBERS_INTERVAL_S)
    while True:
        await while_idle(FILES, parts.stores, parts.clock)
        now = await read_membership(parts.all_stores, parts.keyring, parts.clock)
        if now.generation > parts.membership.generation and not now.is_joint:
            log_event("reopening the stores", members=", ".join(now.stores))
            return
        await parts.clock.sleep(_MEMBERS_INTERVAL_S)


def run_agent(given: FilesRunOptions) -> None:
    standby = sets_of_agent(given.settings, given.standby)[0].standby
    return_large_blocks()
    sys.setswitchinterval(_SWITCH_INTERVAL_S)
    agent = partial(agent_of, standby=given.standby, site=given.site, store_all=given.store_all)
    with start_marks(given.settings).keeping_failure(standby):
        execute(_run(given, standby, agent), given.output, logs=True, role=CallerRole.URGENT)
    given.output.result({"stopped": True, "standby": standby}, f"the agent {standby} has stopped")


async def _run(given: FilesRunOptions, standby: str, agent: Callable[[Components], Agent]) -> None:
    stopped, settings = False, given.settings
    asyncio.get_running_loop().call_later(STARTED_AFTER_S, start_marks(settings).forget_failure, standby)
    last = LastAlert(settings, standby, lambda: stopped, site_of(settings, given.site).dsn if given.site else None)

    def start(parts: Components) -> Agent:
        last.use(parts.settings)
        return agent(parts)

    async with last:
        await until_signal(run_reopening(given, start), hangup=True)
        stopped = True
