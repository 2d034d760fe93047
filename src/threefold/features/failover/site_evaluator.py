"""Evaluates the active site for the agent of another site, and orders a switch where the policy says so.

The order states when the failure began, and when it was first diagnosed.

The policy has to know whether the active site is a cluster with a fail-over of its own, and which nodes are alive. The
manager is read from the settings that the leader has stored, so it is also known while no node answers. The stores are
asked when a failure begins, so that the answer is there when the policy needs it. A healthy site causes no request.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from contextlib import aclosing, suppress
from datetime import datetime, timedelta
from typing import Any, Final

from threefold.features.failover.agent_deps import AgentDeps, JournalView, OnceLog
from threefold.features.failover.detection.diagnosis import Diagnosis, DiagnosisKind
from threefold.features.failover.detection.monitor import SiteDiagnoser
from threefold.features.failover.failover_policy import (
    CLUSTER_GRACE_S,
    Advice,
    AdvisedAction,
    ClusterSeen,
    StandbyReadiness,
    advise,
)
from threefold.features.failover.states import SystemEvent, SystemState, is_allowed, next_state, state_after
from threefold.features.failover.upgrade_hold import UpgradeHold
from threefold.features.standby.machine_fit import build_obstacle
from threefold.health.requirements.nodes import managed_nodes
from threefold.kernel.clock import Clock
from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.errors import ThreefoldError
from threefold.kernel.process.tasks import cancel_and_wait
from threefold.postgres import hosts
from threefold.protect.primary.cluster_manager import Manager, recorded_manager
from threefold.protect.sites.switch_steps import Active, StepKind
from threefold.storage.quorum.declarations import list_declarations
from threefold.storage.quorum.documents import StoredDocuments
from threefold.storage.stores.store import ObjectStore
from threefold.storage.vault.server_record import DOCUMENT_KIND, DocumentName, from_document

_DATED_FAILURES: Final = {DiagnosisKind.SERVICE_DISRUPTION, DiagnosisKind.NETWORK_FAILURE, DiagnosisKind.SITE_FAILURE}

_REREAD_S: Final = 30.0
_READ_WAIT_S: Final = 3.0
_ASK_INTERVAL_S: Final = 2.0

_EVALUATION_INTERVAL_S: Final = 0.2
_FAILURES: Final = frozenset({DiagnosisKind.SERVICE_DISRUPTION, DiagnosisKind.SITE_FAILURE, DiagnosisKind.SLOW})


def failure_times(known: dict[str, Any], verdict: Diagnosis, now: datetime) -> dict[str, Any]:
    """Return when the active site's failure began and when it was first diagnosed, as facts for an order.

    ``known`` is this function's result for the previous diagnosis, and is kept while the failure lasts. The result is
    empty if ``verdict`` is no failure.
    """
    if verdict.kind not in _DATED_FAILURES:
        return {}
    began = now - timedelta(seconds=max(verdict.lasted_s, verdict.silent_s))
    return known or {"began_at": began.isoformat(), "reported_at": now.isoformat()}


class ClusterWatch:
    """Watches whether a cluster manager, such as Patroni, may still repair the active site.

    An instance serves one period in which the site of ``dsn`` is active.
    """

    def __init__(self, dsn: str, stores: Mapping[str, ObjectStore], keyring: Keyring, clock: Clock) -> None:
        """Prepare to watch the site of ``dsn``. Whether it has a cluster manager is not known yet."""
        self._dsn = dsn
        self._documents = StoredDocuments(stores, keyring, clock, DOCUMENT_KIND)
        self._clock = clock
        self._manager: Manager | None = None
        self._is_known = False
        self._reading: asyncio.Task[None] | None = None
        self._read_at = 0.0
        self._alive: dict[str, Manager] = {}
        self._asked_at = 0.0

    def prepare(self) -> None:
        """Start reading the cluster's manager from the stores in the background, unless that was done recently."""
        now = self._clock.monotonic()
        if self._reading is None or (self._reading.done() and now - self._read_at > _REREAD_S):
            self._reading, self._read_at = asyncio.create_task(self._read()), now

    async def seen(self, failed_s: float) -> ClusterSeen | None:
        """Return what the policy needs to know about the failed site's cluster, or None if it is a plain server.

        ``failed_s`` is how long the failure has lasted. If the stored settings name a manager, the nodes are asked only
        after its grace period. If they name none, the hosts of a DSN with several hosts are asked immediately.
        """
        self.prepare()
        if self._reading is not None and not self._is_known:
            await asyncio.wait({self._reading}, timeout=_READ_WAIT_S)
        if self._manager is not None and failed_s < CLUSTER_GRACE_S:
            return ClusterSeen(str(self._manager), failed_s)
        if self._manager is None and not (self._dsn and hosts.has_several(self._dsn)):
            return None
        if not self._alive or self._clock.monotonic() - self._asked_at > _ASK_INTERVAL_S:
            self._alive, self._asked_at = await managed_nodes(self._dsn) if self._dsn else {}, self._clock.monotonic()
        manager = self._manager or next(iter(self._alive.values()), None)
        return ClusterSeen(str(manager), failed_s, tuple(self._alive)) if manager else None

    async def aclose(self) -> None:
        """Cancel the watch's background read, if one was started, and wait until it has ended."""
        if self._reading is not None:
            await cancel_and_wait(self._reading)

    async def _read(self) -> None:
        """Learn the cluster's manager from the newest stored settings. A failed read keeps what was known."""
        with suppress(ThreefoldError):
            name = max(filter(DocumentName.parse, await self._documents.names()), default=None)
            self._manager = recorded_manager(from_document(name, await self._documents.read(name))) if name else None
            self._is_known = True


async def _cluster_for(cluster: ClusterWatch, verdict: Diagnosis) -> ClusterSeen | None:
    """Return the state of the active site's cluster once ``verdict`` gives the site up, and otherwise None.

    The stored settings are read from the first sign of a failure, so that the answer is there when it is needed.
    """
    if verdict.kind in _FAILURES:
        cluster.prepare()
    return await cluster.seen(verdict.lasted_s) if verdict.give_up else None


def _is_promoting(active: Active) -> bool:
    """Tell whether the active site is being promoted. A recovery that replaces its server clears ``dsn``."""
    return active.step == StepKind.PROMOTING.value and active.dsn is not None


def _is_same_period(one: Active, other: Active) -> bool:
    return one.site == other.site and _is_promoting(one) == _is_promoting(other)


class SiteEvaluator:
    """The agent's loop that keeps the diagnosis, the policy's advice and the system's state current."""

    def __init__(self, deps: AgentDeps, journal: JournalView, hold: UpgradeHold) -> None:
        """Start with no diagnosis and the advice to do nothing. ``hold`` tells of an announced upgrade."""
        self._deps = deps
        self._journal = journal
        self._hold = hold
        self._log_once = OnceLog(deps.report)
        self._failure: dict[str, Any] = {}  # for an order: when the present failure began, and was first diagnosed
        self.verdict: Diagnosis | None = None
        self.advice = Advice(AdvisedAction.NOTHING, "no observation yet")
        self.state = SystemState.PROTECTED

    async def run(self) -> None:
        """Diagnose the active site five times a second, and order a switch if the policy advises one.

        Runs until it is cancelled. Each period in which another site is active gets its own `SiteDiagnoser`. A new one
        also starts when a promotion ends, so that earlier refusals do not count. While this site is active, nothing is
        diagnosed.
        """
        while True:
            active = self._journal.active
            if active is None or active.site == self._deps.place.site:
                self.verdict = None
                self._advise()
                await self._deps.clock.sleep(_EVALUATION_INTERVAL_S)
                continue
            deps = self._deps
            cluster = ClusterWatch(deps.hosts_of(active), deps.stores, deps.keyring, deps.clock)
            async with (
                SiteDiagnoser(deps.watch, watched=active.site, timeouts=deps.timeouts) as judge,
                aclosing(cluster),
            ):
                while self._journal.active is None or _is_same_period(self._journal.active, active):
                    position = self._deps.standby_manager.position
                    if position is not None and position.received is not None and position.streaming:
                        judge.stream(position.received)
                    self.verdict = judge.verdict().during_promotion() if _is_promoting(active) else judge.verdict()
                    seen = await _cluster_for(cluster, self.verdict)
                    self._advise(await self._hold_for(self.verdict), seen)
                    if self.advice.action is AdvisedAction.ORDER:
                        await self._order(self.verdict)
                    await self._deps.clock.sleep(_EVALUATION_INTERVAL_S)

    async def _hold_for(self, verdict: Diagnosis) -> str:
        """Return why the agent must not react to this diagnosis, or "" if it may.

        The reason is an upgrade or, with the automatic policy, a switch that needs consent. The stores are asked only
        if the agent would react.
        """
        asked = self.advice.action is AdvisedAction.ASK and self._deps.policy != "automatic"
        if asked or not verdict.give_up:
            return ""
        if self._deps.policy != "automatic":
            return await self._hold.reason()
        upgrade, limit = await asyncio.gather(self._hold.reason(), self._needs_consent())
        return upgrade or limit

    async def _needs_consent(self) -> str:
        """Return why a switch needs an operator's consent to a loss of commits, or "" if it needs none.

        The stores are asked whether the wait of commits has a limit (``max_wait``), because the settings of another
        host may have one. The old primary could then go on confirming commits while its successor does.
        """
        declared = await list_declarations(self._deps.stores, self._deps.keyring)
        if not (declared := await declared.completed()).complete:
            return "too few stores answer to know whether the wait has a limit"
        if declared.limited:
            return "the wait has a limit, so a switch needs `threefold failover --accept-loss`"
        return ""

    def _advise(self, hold: str = "", cluster: ClusterSeen | None = None) -> None:
        """Apply the policy to the current diagnosis, store its advice, and update the system's state.

        A new request to the operator is logged as an error. ``hold`` and ``cluster`` are passed on to `advise`.
        """
        verdict = self.verdict or Diagnosis(DiagnosisKind.UNKNOWN, "no other site is active", (), 0.0)
        self._failure = failure_times(self._failure, verdict, self._deps.clock.now())
        before = self.advice
        self.advice = advise(
            policy=self._deps.policy,
            site=self._deps.place.site,
            switches=self._journal.switches,
            active=self._journal.active,
            verdict=verdict,
            copy=self._readiness(verdict),
            hold=hold,
            cluster=cluster,
        )
        if self.advice.action is AdvisedAction.ASK and before.action is not AdvisedAction.ASK:
            self._deps.report(self.advice.sentence, level="error")
        self._update_state(verdict)

    def _readiness(self, verdict: Diagnosis) -> StandbyReadiness:
        """Return whether the standby could take over. Production is not fenced for one that would not be promoted."""
        copy = self._deps.standby_manager.copy
        if verdict.give_up and copy.ready and (obstacle := build_obstacle(self._deps.hands.data_dir)):
            return StandbyReadiness(ready=False, why=obstacle)
        return copy

    def _update_state(self, verdict: Diagnosis) -> None:
        """Derive the system's state from the journal and from ``verdict``, and log a change of it.

        The diagnosis counts only between switches, where it decides between protected, suspect and cut-off.
        """
        if self._journal.switches is None and self._journal.read_at is None:
            return  # the journal has not been read yet
        base = state_after(self._journal.switches.all) if self._journal.switches is not None else self.state
        if base in {SystemState.PROTECTED, SystemState.ABANDONED}:
            ill = verdict.kind not in {DiagnosisKind.HEALTHY, DiagnosisKind.UNKNOWN, DiagnosisKind.STORE_FAILURE}
            blind = self._journal.switches is None or verdict.kind is DiagnosisKind.CUT_OFF
            event = SystemEvent.LOST_STORES if blind else SystemEvent.DOUBTED if ill else SystemEvent.CLEARED
            base = next_state(base, event) if is_allowed(base, event) else base
        if base is not self.state:
            self._deps.report("state", before=self.state.value, now=base.value, sentence=verdict.sentence)
            self.state = base

    async def _order(self, verdict: Diagnosis) -> None:
        """Order a switch to this site in the journal, with the diagnosis as its reason.

        A failure is logged, and the next evaluation tries again.
        """
        try:
            switch = await self._deps.journal.order(
                to=self._deps.place.site, reason=verdict.sentence, evidence=verdict.evidence, **self._failure
            )
        except ThreefoldError as error:
            self._log_once("order", f"cannot order a switch: {error.message}")
            return
        self._deps.report("switch: ordered", level="warning", switch=switch.number, reason=verdict.sentence)
        await self._journal.read()
