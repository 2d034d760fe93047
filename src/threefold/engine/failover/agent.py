"""The agent of a site: maintains the standby, monitors the active site, and carries out every switch to its own site.

Four concurrent loops, so that none blocks another: read the journal, evaluate the active site, act, publish the
beacon. They share the last observed state (`AgentState`). Safety does not depend on it: the journal is read again
before a step is proposed.

Stopping the agent leaves its PostgreSQL running, active or standby. The next agent process adopts the running server.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace
from datetime import datetime
from typing import Any, Final

from threefold.engine.failover.agent_beacon import AgentStatus, BeaconWatch, read_agent, write_agent
from threefold.engine.failover.deficiency import Deficiency, missing_redundancy
from threefold.engine.failover.detection.diagnosis import Diagnosis
from threefold.engine.failover.detection.diagnosis import DiagnosisKind as VerdictKind
from threefold.engine.failover.detection.diagnosis_rules import FailoverTimeouts
from threefold.engine.failover.detection.monitor import Monitor, SiteDiagnoser
from threefold.engine.failover.failure_times import failure_times
from threefold.engine.failover.policy import Action, Advice, FailoverPolicy, advise
from threefold.engine.failover.states import SystemEvent, SystemState, is_allowed, next_state, state_after
from threefold.engine.failover.switching import switch as procedure
from threefold.engine.failover.switching.journal import SwitchJournal
from threefold.engine.failover.switching.standby_manager import StandbyManager
from threefold.engine.failover.switching.steps import Active, StepKind, Switch, Switches
from threefold.engine.failover.switching.switch import AbandonedError, SwitchDeps
from threefold.engine.failover.upgrade_hold import UpgradeHold
from threefold.engine.health.beacon import SILENCE_S as LEADER_SILENCE_S
from threefold.engine.health.beacon import read_leader
from threefold.engine.protect.read_ahead import ReadAhead
from threefold.kernel.clock import Clock
from threefold.kernel.errors import NotFound, Refused, ThreefoldError, Unavailable
from threefold.kernel.keys import Keyring
from threefold.kernel.lsn import Lsn
from threefold.kernel.report import Report
from threefold.storage.quorum.recovery_reader import read_extent
from threefold.storage.stores.store import ObjectStore

# Each poll costs a dozen small reads, which a provider bills: poll faster only while a switch is likely or under way.
_JOURNAL_IDLE_INTERVAL_S: Final = 0.5
_JOURNAL_INTERVAL_S: Final = 0.1
_EVALUATION_INTERVAL_S: Final = 0.2
_ACT_INTERVAL_S: Final = 0.2
_ACT_RETRY_S: Final = 2.0
_BEACON_INTERVAL_S: Final = 1.0
# The last journal contents are discarded when the journal has been unreadable for longer than this.
_JOURNAL_MAX_AGE_S: Final = 3.0
_SHUTDOWN_LOGGED_TIMEOUT_S: Final = 10.0
_VOTING: Final = frozenset({"voting", "behind"})


@dataclass(frozen=True, slots=True)
class AgentSite:
    """The agent's site, and the DSN by which other sites reach its PostgreSQL (without the password)."""

    site: str
    dsn: str
    host: str
    machine: str


@dataclass(frozen=True, slots=True)
class AgentDeps:
    """The dependencies of an agent."""

    place: AgentSite
    stores: Mapping[str, ObjectStore]
    keyring: Keyring
    clock: Clock
    report: Report
    journal: SwitchJournal
    standby_manager: StandbyManager
    watch: Monitor
    timeouts: FailoverTimeouts
    policy: FailoverPolicy
    hands: SwitchDeps  # the dependencies of a switch to this site
    others: tuple[str, ...]  # the names of the other sites
    follow: Callable[[Active], str | None]  # the DSN by which this site's standby streams from the active site


@dataclass(slots=True)
class AgentState:
    """The last observed state, shared by the agent's loops."""

    switches: Switches | None = None
    active: Active | None = None
    read_at: float | None = None
    verdict: Diagnosis | None = None
    advice: Advice = field(default_factory=lambda: Advice(Action.NOTHING, "no observation yet"))
    state: SystemState = SystemState.PROTECTED
    role: str = "preparing"
    deficiency: Deficiency = field(default_factory=Deficiency)


class Agent:
    """The agent of one site. `run` works until it is cancelled."""

    def __init__(self, means: AgentDeps, *, goes_on: bool = False) -> None:
        """``goes_on``: an earlier agent of this process already worked, so `Refused` is retried instead of fatal."""
        self._deps = means
        self.sight = AgentState()
        self._run_id = means.clock.new_id()
        self._beat = 0
        self._journal_changed = asyncio.Event()
        self._last_logged: dict[str, str] = {}
        self._pulses = {site: BeaconWatch(means.clock) for site in means.others}
        self._leader = BeaconWatch(means.clock, LEADER_SILENCE_S)
        self._counted_at: float | None = None
        self._stopped_at: float | None = None
        self._acted = goes_on
        self._failure: dict[str, Any] = {}  # for an order: when the present failure began, and was first diagnosed
        self._hold = UpgradeHold(means.stores, means.keyring, means.clock)

    async def run(self) -> None:
        await self._restore_deficiency()
        try:
            # The task group is the inner context: the watch must keep running until all loops have ended.
            async with self._deps.watch, asyncio.TaskGroup() as group:
                for loop in (self._reads(), self._diagnosis_loop(), self._action_loop(), self._publishes()):
                    group.create_task(loop)
        except BaseExceptionGroup as group:
            expected = [each for each in group.exceptions if isinstance(each, ThreefoldError)]
            raise (expected or group.exceptions)[0] from None
        finally:
            self.sight.role = "stopped"
            await asyncio.shield(self._publish())

    # --- read the journal ---

    async def _reads(self) -> None:
        deps = self._deps
        read_ahead = ReadAhead(deps.stores, deps.keyring, deps.clock, deps.standby_manager.cache)
        try:
            while True:
                await self._read()
                # A standby that does not stream is fed from the log, which fills the same cache.
                position = deps.standby_manager.position
                streams = position is not None and position.streaming
                read_ahead.update(switch_likely=streams and self.sight.state is SystemState.SUSPECT)
                waits = self._switch_likely and self.sight.role != "switching"  # a switch reads the journal itself
                await deps.clock.sleep(_JOURNAL_INTERVAL_S if waits else _JOURNAL_IDLE_INTERVAL_S)
        finally:
            await read_ahead.stop()

    @property
    def between_switches(self) -> bool:
        """No known switch is in progress, so restarting the agent now delays none."""
        newest = self.sight.switches.newest if self.sight.switches else None
        return newest is None or newest.concluded

    @property
    def had_copy(self) -> bool:
        """The data directory was turned into a standby of the log once: the permission to rebuild it is used up."""
        return self._deps.standby_manager.had_copy

    @property
    def _switch_likely(self) -> bool:
        """A switch is in progress, or may be ordered at any moment."""
        newest = self.sight.switches.newest if self.sight.switches else None
        return self.sight.state is not SystemState.PROTECTED or (newest is not None and not newest.concluded)

    async def _read(self) -> None:
        sight, now = self.sight, self._deps.clock.monotonic
        try:
            switches = await self._deps.journal.read()
        except Unavailable as error:
            if sight.read_at is None or now() - sight.read_at > _JOURNAL_MAX_AGE_S:
                sight.switches = sight.active = None
                self._log_once("journal", f"the journal of switches cannot be read: {error.message}")
            return
        sight.read_at = now()
        if switches != sight.switches:
            sight.switches, sight.active = switches, switches.active(self._deps.journal.primary_site)
            self._last_logged.pop("journal", None)
            self._journal_changed.set()

    # --- evaluate the active site ---

    async def _diagnosis_loop(self) -> None:
        """Create one `SiteDiagnoser` for each period in which another site is active."""
        while True:
            active = self.sight.active
            if active is None or active.site == self._deps.place.site:
                self.sight.verdict = None
                self._advise()
                await self._deps.clock.sleep(_EVALUATION_INTERVAL_S)
                continue
            async with SiteDiagnoser(self._deps.watch, watched=active.site, timeouts=self._deps.timeouts) as judge:
                while self.sight.active is None or self.sight.active.site == active.site:
                    position = self._deps.standby_manager.position
                    if position is not None and position.received is not None and position.streaming:
                        judge.stream(position.received)
                    self.sight.verdict = judge.verdict()
                    self._advise(await self._hold_for(self.sight.verdict))
                    if self.sight.advice.action is Action.ORDER:
                        await self._order(self.sight.verdict)
                    await self._deps.clock.sleep(_EVALUATION_INTERVAL_S)

    async def _hold_for(self, verdict: Diagnosis) -> str:
        """Why the agent must not react to this diagnosis. The stores are asked only if it would react."""
        asked = self.sight.advice.action is Action.ASK and self._deps.policy != "automatic"
        return await self._hold.reason() if verdict.give_up and not asked else ""

    def _advise(self, hold: str = "") -> None:
        sight = self.sight
        verdict = sight.verdict or Diagnosis(VerdictKind.UNKNOWN, "no other site is active", (), 0.0)
        self._failure = failure_times(self._failure, verdict, self._deps.clock.now())
        before = sight.advice
        sight.advice = advise(
            policy=self._deps.policy,
            site=self._deps.place.site,
            switches=sight.switches,
            active=sight.active,
            verdict=verdict,
            copy=self._deps.standby_manager.copy,
            hold=hold,
        )
        if sight.advice.action is Action.ASK and before.action is not Action.ASK:
            self._deps.report(sight.advice.sentence, level="error")
        self._update_state(verdict)

    def _update_state(self, verdict: Diagnosis) -> None:
        sight = self.sight
        if sight.switches is None and sight.read_at is None:
            return  # the journal has not been read yet
        base = state_after(sight.switches.all) if sight.switches is not None else sight.state
        if base in {SystemState.PROTECTED, SystemState.ABANDONED}:
            ill = verdict.kind not in {VerdictKind.HEALTHY, VerdictKind.UNKNOWN, VerdictKind.STORE_FAILURE}
            blind = sight.switches is None or verdict.kind is VerdictKind.CUT_OFF
            event = SystemEvent.LOST_STORES if blind else SystemEvent.DOUBTED if ill else SystemEvent.CLEARED
            base = next_state(base, event) if is_allowed(base, event) else base
        if base is not sight.state:
            self._deps.report("state", before=sight.state.value, now=base.value, sentence=verdict.sentence)
            sight.state = base

    async def _order(self, verdict: Diagnosis) -> None:
        try:
            switch = await self._deps.journal.order(
                to=self._deps.place.site, reason=verdict.sentence, evidence=verdict.evidence, **self._failure
            )
        except ThreefoldError as error:
            self._log_once("order", f"cannot order a switch: {error.message}")
            return
        self._deps.report("switch: ordered", level="warning", switch=switch.number, reason=verdict.sentence)
        await self._read()

    # --- act ---

    async def _action_loop(self) -> None:
        while True:
            pause = _ACT_INTERVAL_S
            self._journal_changed.clear()  # before acting: an order that arrives meanwhile must end the pause
            try:
                await self._act()
            except ThreefoldError as error:  # retried, also while the first snapshot does not exist yet
                if isinstance(error, Refused) and not self._acted:
                    raise  # the data directory holds a database that the operator did not release: they must decide
                self._deps.standby_manager.failed(error)
                waits = isinstance(error, NotFound) and not self._acted
                self._log_once("act", f"waiting: {error.message}" if waits else error.message, error.hint, waits=waits)
                pause = _ACT_RETRY_S
            else:
                self._acted = self._acted or self.sight.active is not None
                self._last_logged.pop("act", None)
            with suppress(TimeoutError):
                async with asyncio.timeout(pause):
                    await self._journal_changed.wait()

    async def _act(self) -> None:
        active, site = self.sight.active, self._deps.place.site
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
        """The unfinished switch to this site, or None."""
        switches = self.sight.switches
        for switch in reversed(switches.all if switches else ()):
            if switch.target == self._deps.place.site and not switch.concluded:
                return switch
            if switch.took_over:
                return None
        return None

    async def _switch(self, switch: Switch) -> None:
        self.sight.role = "switching"
        hands = replace(self._deps.hands, held_up=self._deps.standby_manager.held_up)
        try:
            if switch.step(StepKind.SERVING) is None:
                switch = await procedure.to_serving(hands, switch)
                await self._read()
            self.sight.role = "active"
            await self._deps.standby_manager.serve(start=True)
            await procedure.to_protected(hands, switch)
        except AbandonedError as abandoned:
            self._deps.report("switch abandoned", level="warning", switch=switch.number, why=str(abandoned))
        await self._read()

    async def _act_as_active(self, active: Active) -> None:
        self.sight.role = "active"
        away, site = active.switch, self._deps.place.site
        stops_here = away is not None and away.source == site and away.planned and bool(away.order.facts.get("agent"))
        if away is not None and stops_here and away.under_way:
            if away.step(StepKind.STOPPED) is None:
                await self._stop_for(away)
            elif self._target_timed_out(away):
                await self._deps.journal.abandon(
                    away.number, f"{away.target} has not continued the switch, and its agent is silent"
                )
                await self._read()
            return
        self._stopped_at = None
        # Start PostgreSQL only if a switch made this site active, or if this agent stopped it for an abandoned switch.
        # Any other primary is managed by its operator, and so is every primary during an upgrade.
        stopped = away is not None and stops_here and away.abandoned
        runs = await self._deps.standby_manager.serve(start=False)
        if not runs and (active.made_active > 0 or stopped) and not await self._hold.reason():
            runs = await self._deps.standby_manager.serve(start=True)
        if not runs:
            self._log_once("active", "this site is active, but its PostgreSQL is not running")

    def _target_timed_out(self, away: Switch) -> bool:
        """Whether the target's agent died after this site stopped for a planned switch: then no site serves."""
        now = self._deps.clock.monotonic()
        if self._stopped_at is None:
            self._stopped_at = now
        pulse = self._pulses.get(away.target)
        return now - self._stopped_at > procedure.STOP_TIMEOUT_S and (pulse is None or not pulse.alive)

    async def _stop_for(self, away: Switch) -> None:
        self._deps.report("stopping for a planned switch", switch=away.number, to=away.target)
        checkpoint = await self._deps.standby_manager.stop_source()
        await self._wait_until_logged(checkpoint)
        await self._deps.journal.propose(away, StepKind.STOPPED, lsn=checkpoint)
        await self._read()

    async def _wait_until_logged(self, checkpoint: Lsn) -> None:
        """Wait until the log contains the shutdown checkpoint: without it this data directory must be rebuilt."""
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
        self.sight.role = "standby" if self._deps.standby_manager.copy.ready else "preparing"
        won = next((each for each in (active.switch,) if each is not None and each.took_over), None)
        if won is not None and won.source == self._deps.place.site and won.step(StepKind.STOPPED) is not None:
            await self._deps.standby_manager.demoted()
        await self._deps.standby_manager.keep(self._deps.follow(active))
        if self._deps.standby_manager.copy.ready:
            self.sight.role = "standby"

    # --- publish the beacon ---

    async def _publishes(self) -> None:
        while True:
            await self._update_deficiency()
            await self._publish()
            await self._deps.clock.sleep(_BEACON_INTERVAL_S)

    async def _publish(self) -> None:
        await write_agent(self._deps.stores, self.status(), self._deps.keyring, self._deps.clock)

    async def _update_deficiency(self) -> None:
        """Update the deficiency: what is missing now, and for how long."""
        sight, now = self.sight, self._deps.clock.monotonic()
        leader = await read_leader(self._deps.stores, self._deps.keyring)
        protected_why = "no DRaaS server protects the active site"
        voting = None
        if leader is not None:
            self._leader.observe(leader.epoch, leader.beat)
            voting = sum(line.state in _VOTING for line in leader.stores)
            protected_why = "" if self._leader.alive and leader.state != "stopped" else "the DRaaS server is silent"
        if sight.state is SystemState.SERVING_UNPROTECTED:
            protected_why = protected_why or "the new timeline has no snapshot yet"
        standby_ready, standby_why = await self._standby_ready()
        missing = missing_redundancy(
            stores_voting=voting if self._leader.alive else None,
            standby_ready=standby_ready,
            standby_why=standby_why,
            protected=not protected_why,
            protected_why=protected_why,
        )
        passed = now - self._counted_at if self._counted_at is not None else 0.0
        before = sight.deficiency.deficient
        if self._leader.watched_long_enough:
            sight.deficiency = sight.deficiency.observe(passed, missing)
        self._counted_at = now
        if sight.deficiency.deficient != before:
            lacks = "; ".join(each.text for each in sight.deficiency.lacks())
            self._deps.report("deficient" if not before else "redundant again", level="warning", lacks=lacks)

    async def _standby_ready(self) -> tuple[bool, str]:
        """Whether a standby is ready: this site's, or, if this site is active, another agent's. With the reason."""
        active = self.sight.active
        if active is not None and active.site != self._deps.place.site:
            copy = self._deps.standby_manager.copy
            return copy.ready, copy.why
        for site, pulse in self._pulses.items():
            status = await read_agent(self._deps.stores, site, self._deps.keyring)
            if status is not None:
                pulse.observe(status.run, status.beat)
                if pulse.alive and status.copy_ready and status.role == "standby":
                    return True, ""
        return False, f"no agent maintains a standby at {' or '.join(self._pulses) or 'another site'}"

    @property
    def monitor(self) -> Monitor:
        return self._deps.watch

    def not_ready(self) -> str:
        """Why this site is neither active nor ready to take over; empty if it is."""
        copy, role = self._deps.standby_manager.copy, self.sight.role
        if self.sight.switches is None:
            return "cannot read the journal of switches"
        if role == "active" or (role == "standby" and copy.ready):
            return ""
        return f"the standby is not ready: {copy.why or role}"

    def status(self) -> AgentStatus:
        means, sight = self._deps, self.sight
        self._beat += 1
        newest = sight.switches.newest if sight.switches else None
        verdict = sight.verdict
        return AgentStatus(
            site=means.place.site,
            run=self._run_id,
            beat=self._beat,
            at=means.clock.now().isoformat(timespec="milliseconds"),
            host=means.place.host,
            machine=means.place.machine,
            pid=os.getpid(),
            state=sight.state.value,
            role=sight.role,
            active=sight.active.site if sight.active else "",
            switch=newest.number if newest else 0,
            step=newest.last.kind.value if newest else "",
            step_at=newest.last.at if newest else "",
            order_at=newest.order.at if newest else "",
            target=newest.target if newest else "",
            copy_ready=means.standby_manager.copy.ready and sight.role == "standby",
            copy_why=means.standby_manager.copy.why,
            position=means.standby_manager.facts(),
            verdict=verdict.kind.value if verdict else "",
            sentence=verdict.sentence if verdict else "",
            evidence=list(verdict.evidence) if verdict else [],
            verdict_s=round(verdict.lasted_s, 1) if verdict else 0.0,
            give_up=verdict.give_up if verdict else False,
            advice=sight.advice.sentence,
            action=sight.advice.action.value,
            policy=means.policy,
            deficiency=sight.deficiency.record(),
        )

    async def _restore_deficiency(self) -> None:
        """Continue the deficiency of the previous run. The gap is the difference of two wall-clock times."""
        before = await read_agent(self._deps.stores, self._deps.place.site, self._deps.keyring)
        if before is not None and before.deficiency:
            away = (self._deps.clock.now() - datetime.fromisoformat(before.at)).total_seconds()
            self.sight.deficiency = Deficiency.from_record(before.deficiency, away_s=away)

    def _log_once(self, about: str, sentence: str, hint: str = "", *, waits: bool = False) -> None:
        """Log ``sentence`` unless it is the last one logged for ``about``.

        ``waits``: the agent waits for something expected, such as the first snapshot, so the level is info.
        """
        if self._last_logged.get(about) != sentence:
            self._last_logged[about] = sentence
            self._deps.report(sentence, level="info" if waits else "warning", **({"hint": hint} if hint else {}))
