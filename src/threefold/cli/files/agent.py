"""`threefold files run`: runs the files agent."""

from __future__ import annotations

import sys
from collections.abc import Callable
from functools import partial
from typing import Final

from threefold.cli.files.options import RunOptions
from threefold.cli.files.reopening import run_reopening
from threefold.cli.shared.common import execute, until_signal
from threefold.health.alerts.last_alert import LastAlert
from threefold.kernel.machine.malloc import return_large_blocks
from threefold.protect.files.storing.agent import Agent
from threefold.protect.files.wiring.agent_wiring import agent_of, sets_of_agent
from threefold.settings.components import Components, site_of
from threefold.storage.stores.connecting.policy import Role

_SWITCH_INTERVAL_S: Final = 0.0005  # how long a confirmation waits for a thread that scans


def run_agent(given: RunOptions) -> None:
    standby = sets_of_agent(given.settings, given.standby)[0].standby
    return_large_blocks()
    sys.setswitchinterval(_SWITCH_INTERVAL_S)
    agent = partial(agent_of, standby=given.standby, site=given.site, store_all=given.store_all)
    execute(_run(given, standby, agent), given.output, logs=True, role=Role.URGENT)
    given.output.result({"stopped": True, "standby": standby}, f"the agent {standby} has stopped")


async def _run(given: RunOptions, standby: str, agent: Callable[[Components], Agent]) -> None:
    stopped, settings = False, given.settings
    async with LastAlert(settings, standby, lambda: stopped, site_of(settings, given.site).dsn if given.site else None):
        await until_signal(run_reopening(given, agent), hangup=True)
        stopped = True
