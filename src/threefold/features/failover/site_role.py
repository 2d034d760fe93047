"""Does what the journal asks of the agent's site: keep a standby, carry out a switch, serve, or stop for a switch."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Final

from threefold.features.failover.agent_deps import AgentDeps, JournalView, OnceLog
from threefold.features.failover.switching import switch as procedure
from threefold.features.failover.switching.copy_id import is_promoted_copy, require_current
from threefold.features.failover.switching.switch import AbandonedError
from threefold.features.failover.switching.switch_request import copy_elsewhere
from threefold.features.failover.upgrade_hold import UpgradeHold
from threefold.kernel.errors import NotFound, Refused, ThreefoldError
from threefold.kernel.lsn import Lsn
from threefold.protect.sites.switch_steps import Active, StepKind, Switch
from threefold.recover.machine.indexes import NotOpened
from threefold.storage.quorum.recovery_reader import read_extent

_ACT_INTERVAL_S: Final = 0.2
_ACT_RETRY_S: Final = 2.0
_SHUTDOWN_LOGGED_TIMEOUT_S: Final = 10.0


class SiteRole:
    """The agent's loop that acts on this site's PostgreSQL as the journal of switches requires.

    ``name`` is the current role for the beacon: preparing, standby, switching, active or stopped.
    """

    def __init__(
        self,
        deps: AgentDeps,
        journal: JournalView,
        hold: UpgradeHold,
        agent_alive: Callable[[str], bool],
        *,
        goes_on: bool,
    ) -> None:
        """Set up the loop, which begins in the role "preparing".

        ``agent_alive`` tells whether the agent of a site is alive. ``goes_on`` says that an earlier agent of this
        process has already worked, so that a `Refused` error does not end `run`.
        """
        self._deps = deps
        self._journal = journal
        self._hold = hold
        self._agent_alive = agent_alive
        self._log_once = OnceLog(deps.report)
        self._acted = goes_on
        self._stopped_at: float | None = None
        self._checked: tuple[int, int | None] | None = None  # the switch and the server that `_check_folder` accepted
        self.name = "preparing"  # the role in the beacon

    async def run(self) -> None:
        """Act on the journal five times a second, and immediately when it changes, until cancelled.

        An error is published, logged and retried. Only `Refused` before the first successful round is raised: the data
        directory then holds a database on which the operator must decide.
        """
        while True:
            pause = _ACT_INTERVAL_S
            self._journal.changed.clear()  # before acting: an order that arrives meanwhile must end the pause
            try:
                await self._act()
            except ThreefoldError as error:  # retried, also while the first snapshot does not exist yet
                if isinstance(error, Refused) and not isinstance(error, NotOpened) and not self._acted:
                    raise  # the data directory holds a database that the operator did not release: they must decide
                self._deps.standby_manager.failed(error)
                waits = isinstance(error, NotFound) and not self._acted
                self._log_once("act", f"waiting: {error.message}" if waits else error.message, error.hint, waits=waits)
                pause = _ACT_RETRY_S
            else:
                self._acted = self._acted or self._journal.active is not None
                self._log_once.forget("act")
            with suppress(TimeoutError):
                async with asyncio.timeout(pause):
                    await self._journal.changed.wait()

    async def _act(self) -> None:
        """Do one round of the site's duty: continue a switch to it, keep it active, or maintain its standby."""
        active, site = self._journal.active, self._deps.place.site
        if active is None:
            return  # fewer than two stores answer: leave the standby as it is
        own_switch = self._switch_to_this_site()
        if own_switch is not None:
            await self._switch(own_switch)
        elif active.site == site:
            await self._act_as_active(active)
        else:
            await self._act_as_standby(active)

    def _switch_to_this_site(self) -> Switch | None:
        """Return the unfinished switch to this site, or None if there is none or a later switch has taken over."""
        switches = self._journal.switches
        for switch in reversed(switches.all if switches else ()):
            if switch.target == self._deps.place.site and not switch.concluded:
                return switch
            if switch.took_over:
                return None
        return None

    async def _switch(self, switch: Switch) -> None:
        """Carry out a switch to this site from its last decided step, until it is protected or abandoned.

        Raises Refused if the switch promotes a data folder that is not this machine's.
        """
        self.name = "switching"
        hands = replace(self._deps.hands, held_up=self._deps.standby_manager.held_up)
        try:
            if switch.step(StepKind.SERVING) is None:
                switch = await procedure.to_serving(hands, switch)
                await self._journal.read()
            elif not await self._check_folder(switch):
                raise copy_elsewhere(switch)
            self.name = "active"
            self._keep_files_agents(switch.number)
            await self._deps.standby_manager.serve(start=True)
            await procedure.to_protected(hands, switch)
        except AbandonedError as abandoned:
            self._deps.report("switch abandoned", level="warning", switch=switch.number, why=str(abandoned))
        await self._journal.read()

    async def _check_folder(self, switch: Switch) -> bool:
        """Check that this site's data folder is the one that has served since ``switch``, and return True if so.

        Returns False if there is no data folder, or if it does not fit the log during an upgrade. For any other folder
        that does not fit, it stops the files agents and raises Refused. A running server is checked only once.
        """
        manager = self._deps.standby_manager
        if (server := manager.server) is None or not (server.data_dir / "PG_VERSION").exists():
            return False
        seen = switch.number, server.pid
        if seen != self._checked or server.pid is None:
            try:
                await self._compare_with_log(server.data_dir, switch)
            except Refused:
                if await self._hold.reason():  # an upgrade replaces the folder before the log follows
                    return False
                self.name, self._checked = "preparing", None
                if manager.files is not None:
                    await manager.files.stop_agents()
                raise
            self._checked = seen
        return True

    async def _compare_with_log(self, data_dir: Path, switch: Switch) -> None:
        """Raise Refused unless ``data_dir`` fits the log's database system and the timeline of the active site.

        If the log cannot be read, a folder passes if ``switch`` names it or it has passed before.
        """
        try:
            log = await read_extent(self._deps.stores, self._deps.keyring, self._deps.clock)
        except ThreefoldError:
            if is_promoted_copy(data_dir, switch) or (self._checked and self._checked[0] == switch.number):
                return  # a log that cannot be read must not keep a known primary from starting again
            raise
        # The log reaches the promoted timeline only when a DRaaS server streams it.
        promoted = int(switch.last.facts["timeline"]) if switch.last.kind is StepKind.SERVING else 0
        require_current(data_dir, switch.target, system=log.system_identifier, timeline=max(log.timeline, promoted))

    def _switch_numbered(self, number: int) -> Switch | None:
        """Return the switch with this number from the last reading of the journal, or None if it has none."""
        switches = self._journal.switches
        return next((each for each in (switches.all if switches else ()) if each.number == number), None)

    async def _act_as_active(self, active: Active) -> None:
        """Do one round of the active site's duty: keep PostgreSQL running, or stop it for a planned switch.

        Once PostgreSQL has stopped for a planned switch, the agent abandons that switch if the target's agent is
        silent.
        """
        away, site = active.switch, self._deps.place.site
        stops_here = away is not None and away.source == site and away.planned and bool(away.order.facts.get("agent"))
        if away is not None and stops_here and away.under_way and away.step(StepKind.STOPPED) is not None:
            self.name = "active"
            if self._target_timed_out(away):
                await self._deps.journal.abandon(
                    away.number, f"{away.target} has not continued the switch, and its agent is silent"
                )
                await self._journal.read()
            return
        obstacle = await self._obstacle(active)
        self.name = "active"
        if obstacle:
            self._log_once("active", f"this site is active, but {obstacle}")
            return
        if away is not None and stops_here and away.under_way:
            await self._stop_for(away)
            return
        self._stopped_at = None
        self._keep_files_agents(active.made_active)
        # Start PostgreSQL only if a switch made this site active, or if this agent stopped it for an abandoned switch.
        # Any other primary is managed by its operator, and so is every primary during an upgrade.
        stopped = away is not None and stops_here and away.abandoned
        runs = await self._deps.standby_manager.serve(start=False)
        if not runs and (active.made_active > 0 or stopped) and not await self._hold.reason():
            runs = await self._deps.standby_manager.serve(start=True)
        if not runs:
            self._log_once("active", "this site is active, but its PostgreSQL is not running")

    async def _obstacle(self, active: Active) -> str:
        """Return why the agent of the active site must leave its data folder alone for now, or "" if it need not.

        The reason is an upgrade or a missing folder. Only a site that a switch has made active is checked. Raises
        Refused if the folder is not the database that serves the site.
        """
        if (switch := self._switch_numbered(active.made_active)) is None:
            return ""
        server = self._deps.standby_manager.server
        if server is not None and server.pid is None and (reason := await self._hold.reason()):
            return f"its PostgreSQL is not running: {reason}"
        if await self._check_folder(switch):
            return ""
        return await self._hold.reason() or "its PostgreSQL is not running: it has no data folder"

    def _keep_files_agents(self, made_active: int) -> None:
        """Keep the files agents running, if the switch that made this site active has started them."""
        files, switch = self._deps.standby_manager.files, self._switch_numbered(made_active)
        if files is not None and switch is not None and switch.listed(StepKind.PROMOTING, "agents"):
            files.start_agents()

    def _target_timed_out(self, away: Switch) -> bool:
        """Tell whether the target's agent has died after this site stopped for the planned switch ``away``.

        No site serves then. The answer is False until `STOP_TIMEOUT_S` after the first call.
        """
        now = self._deps.clock.monotonic()
        if self._stopped_at is None:
            self._stopped_at = now
        return now - self._stopped_at > procedure.STOP_TIMEOUT_S and not self._agent_alive(away.target)

    async def _stop_for(self, away: Switch) -> None:
        """Shut this site's primary down for the planned switch ``away``, and propose the step ``stopped``."""
        self._deps.report("stopping for a planned switch", switch=away.number, to=away.target)
        checkpoint = await self._deps.standby_manager.stop_source()
        await self._wait_until_logged(checkpoint)
        await self._deps.journal.propose(away, StepKind.STOPPED, lsn=checkpoint)
        await self._journal.read()

    async def _wait_until_logged(self, checkpoint: Lsn) -> None:
        """Wait until the log contains the shutdown checkpoint: without it this data directory must be rebuilt.

        After `_SHUTDOWN_LOGGED_TIMEOUT_S` it logs a warning and returns.
        """
        until = self._deps.clock.monotonic() + _SHUTDOWN_LOGGED_TIMEOUT_S
        while self._deps.clock.monotonic() < until:
            try:
                extent = await read_extent(self._deps.stores, self._deps.keyring, self._deps.clock)
                if extent.end > checkpoint:
                    return
            except ThreefoldError as error:
                self._log_once("settle", error.message)
            await self._deps.clock.sleep(_ACT_INTERVAL_S)
        self._deps.report("the log lacks the end of the source's WAL", level="warning", checkpoint=str(checkpoint))

    async def _act_as_standby(self, active: Active) -> None:
        """Do one round of an inactive site's duty: keep a standby that follows the active site.

        A former primary that was stopped for a planned switch is first turned into a standby.
        """
        self.name = "standby" if self._deps.standby_manager.copy.ready else "preparing"
        won = active.switch if active.switch is not None and active.switch.took_over else None
        if won is not None and won.source == self._deps.place.site and won.step(StepKind.STOPPED) is not None:
            await self._deps.standby_manager.demoted(with_files=not won.order.facts.get("without_files"))
        await self._deps.standby_manager.keep(self._deps.follow(active))
        if self._deps.standby_manager.copy.ready:
            self.name = "standby"
