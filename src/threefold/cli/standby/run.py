"""`threefold standby`: runs the agent of a site, which manages the standby and carries out switches to the site.

With ``--datadir``, it is a method for Patroni's create_replica_methods.
"""

from __future__ import annotations

import asyncio
from functools import partial
from pathlib import Path

from threefold.cli.shared.common import execute, on_signal
from threefold.cli.shared.settings_reload import SettingsReload
from threefold.cli.shared.store_reload import with_tested_logins
from threefold.cli.standby.options import StandbyOptions
from threefold.features.failover.failover_health import STANDBY_READY
from threefold.features.failover.failover_wiring import agent_of, lock_data_dir
from threefold.features.failover.site_agent import SiteAgent
from threefold.features.registered import FEATURES
from threefold.features.standby.patroni_replica import make_replica
from threefold.features.standby.standby_restore import CopyDeps
from threefold.health.monitor.monitor_wiring import Monitors, monitoring
from threefold.kernel.clock import SystemClock
from threefold.kernel.errors import BadInput, ThreefoldError
from threefold.kernel.machine.malloc import keep_large_blocks
from threefold.kernel.output.metrics import Sample
from threefold.kernel.output.words import size
from threefold.kernel.report import log_event
from threefold.protect.components import open_parts, site_of
from threefold.protect.leader.site_paths import data_dir_of
from threefold.settings.opened_stores import store_configs
from threefold.settings.sections.sections import Settings, Site
from threefold.storage.stores.connecting.connection_policy import CallerRole


async def create_replica(given: StandbyOptions, folder: Path) -> None:
    if given.site or given.rebuild:
        raise BadInput("--datadir excludes --site and --rebuild", hint="remove them from Patroni's method")
    if not given.connstring:
        raise BadInput("--connstring is required with --datadir", hint="remove no_leader from Patroni's method")
    keep_large_blocks()
    # The verb "standby" would register this command as a site's agent.
    async with open_parts(given.settings, verb="recover") as parts:
        with given.output.progress() as progress:
            deps = CopyDeps(parts.stores, parts.keyring, parts.clock, progress, parts.binaries)
            made = await make_replica(deps, folder, source=given.connstring, wal_dir=given.wal_dir)
    given.output.result(
        {
            "into": folder,
            "snapshot": made.snapshot.id,
            "timeline": made.timeline,
            "wal": {"start": made.start, "end": made.end},
        },
        f"[bold]{folder}[/] contains a replica from the stores: snapshot {made.snapshot.id} "
        f"({size(made.snapshot.size)}), and the log up to {made.end}.",
    )


def standby(given: StandbyOptions) -> None:
    if given.datadir is not None:
        execute(create_replica(given, given.datadir.absolute()), given.output)
        return
    if given.accept_loss and not given.rebuild:
        raise BadInput("--accept-loss requires --rebuild", hint="add --rebuild")
    if given.connstring or given.wal_dir:
        raise BadInput("--connstring and --wal-dir require --datadir", hint="remove no_params from Patroni's method")
    execute(_monitored(given, site_of(given.settings, given.site)), given.output, logs=True, role=CallerRole.URGENT)


async def _monitored(given: StandbyOptions, site: Site) -> None:
    async with monitoring("standby", given.settings.system.name, given.metrics_listen, FEATURES) as monitors:
        await _standby(given, site, monitors)


async def _standby(given: StandbyOptions, site: Site, monitors: Monitors) -> None:
    found, rebuild, stop = given.settings, given.rebuild, on_signal()

    def check_usable(new: Settings) -> None:
        same = new.system.name == found.system.name
        if not same or data_dir_of(new, site_of(new, site.name)) != data_dir_of(found, site_of(found, site.name)):
            raise BadInput(
                f"a running agent cannot change [system] name or the data folder of {site.name}",
                hint="restart the agent, or restore the old settings",
            )
        store_configs(new)

    reload = SettingsReload(given.config, check_usable, SystemClock(), log_event)
    before: Settings | None = None
    while not stop.is_set():
        run = _AgentRun(reload, stop, monitors, given)
        try:
            with monitors.endpoint.publishing(partial(run.samples, site), run.not_ready, system=found.system.name):
                new = await run.until_reload(
                    found, site_of(found, site.name), rebuild=rebuild, goes_on=before is not None
                )
        except ThreefoldError as error:
            # Return to the previous settings only if the agent did not start with the new ones. A later error would
            # have occurred with any settings.
            if before is None or run.agent is not None:
                raise
            reload.report_refusal(error)
            found, before = before, None
            continue
        if new is None:
            break
        rebuild = rebuild and not run.had_copy
        found, before = new, found
    given.output.result(
        {"stopped": True, "site": site.name}, f"the agent of {site.name} has stopped; its PostgreSQL keeps running"
    )


class _AgentRun:
    """Runs the agent with one version of the settings. PostgreSQL and the standby keep running when it ends."""

    def __init__(self, reload: SettingsReload, stop: asyncio.Event, monitors: Monitors, given: StandbyOptions) -> None:
        self._config = given.config
        self._accepts_loss = given.accept_loss
        self._monitors = monitors
        self._reload = reload
        self._stop = stop
        self.agent: SiteAgent | None = None

    @property
    def had_copy(self) -> bool:
        return self.agent is not None and self.agent.had_copy

    def not_ready(self) -> str:
        return self.agent.not_ready() if self.agent else "starting"

    def samples(self, site: Site) -> list[Sample]:
        return [STANDBY_READY.of(not self.not_ready(), site=site.name)]

    async def until_reload(self, found: Settings, site: Site, *, rebuild: bool, goes_on: bool) -> Settings | None:
        """Run until the process is stopped (returns None), or until the file has new valid settings (returns them)."""
        async with self._monitors.observing(found, open_parts(found, verb="standby")) as (parts, feed):
            with lock_data_dir(data_dir_of(found, site)):
                agent = self.agent = await agent_of(
                    parts,
                    site,
                    self._config,
                    log_event,
                    rebuild=rebuild,
                    goes_on=goes_on,
                    accepts_loss=rebuild and self._accepts_loss,
                )
                agent.monitor.report_leader_to(feed)
                work = asyncio.create_task(agent.run())
                stopped = asyncio.create_task(self._stop.wait())
                tested = partial(with_tested_logins, parts)
                reloading = self._reload.wait(found, lambda: agent.between_switches, tested, keys=parts.keyring)
                new = asyncio.create_task(reloading)
                try:
                    await asyncio.wait({work, stopped, new}, return_when=asyncio.FIRST_COMPLETED)
                    if work.done():
                        await work
                    return new.result() if new.done() and not self._stop.is_set() else None
                finally:
                    for task in (work, stopped, new):
                        task.cancel()
                    await asyncio.gather(work, stopped, new, return_exceptions=True)
