"""Simulates the catch-ups of a cluster: replicas that fence the log, replay it and are promoted.

The tested decisions are production code: `fence`, `opening`, `start`, and quorum/heirs.py. The hook takes the steps of
protect/leader/catch_up_fence.py, the leader those of protect/leader/heir_admission.py. Hooks are killed and stall at
every point, several run at the same time, and a replica may be promoted long after another one was elected. Deposed
primaries run on, and leaders keep starting for them.

Invariant: the newest replica whose hook has succeeded has every confirmed byte, unless it has confirmed that itself. So
no commit is lost, and two servers never confirm at the same time.
"""

from __future__ import annotations

from collections.abc import Callable, Generator
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

from tests.system.simulation.checker import Checker, Violation
from tests.system.simulation.final_checks import LIVE_WITHIN_S, FinalChecks, FinalPrimary
from tests.system.simulation.leader import PROCESS_TIMEOUT_S, Client, Leader
from tests.system.simulation.plan import Plan
from tests.system.simulation.run import Run
from tests.system.simulation.wal import Primary, Timeline
from tests.system.simulation.world import World
from threefold.kernel.errors import Fenced, NotFound, Refused
from threefold.kernel.lsn import Lsn
from threefold.storage.quorum import heirs, leader_change, start
from threefold.storage.quorum.claim import CATCH_UP
from threefold.storage.quorum.log_walk import LogState
from threefold.storage.quorum.requests import Pause
from threefold.storage.quorum.slot_view import Scope


@dataclass
class Replica:
    """A server that has replayed ``timeline`` up to the end of a record. ``promoted``: what it has become."""

    name: str
    timeline: Timeline
    replayed: int
    promoted: Primary | None = None

    def has(self, timeline: Timeline, lsn: int) -> bool:
        """Whether it has all whole records of ``timeline`` up to ``lsn``."""
        return timeline.last_record_end(lsn) <= min(self.replayed, _shared(self.timeline, timeline))


def _shared(one: Timeline, other: Timeline) -> int:
    """Returns the LSN up to which two timelines are the same."""
    ancestor = other
    while (fork := one.fork_from(ancestor)) is None:
        ancestor = ancestor.parent
    return min(fork, other.fork_from(ancestor))


class Hook(Client):
    """The catch-up of one replica, and its promotion."""

    def __init__(self, run: CatchUpRun, replica: Replica, kind: type[Primary] = Primary) -> None:
        super().__init__(run, replica.name)
        self._replica = replica
        self._kind = kind
        self.later(PROCESS_TIMEOUT_S, lambda: self.crash("times out"))
        self.execute(self._catch_up(), lambda _: self.crash("is done"), lambda error: self.crash(f"gives up: {error}"))

    def _catch_up(self) -> Generator[Any, Any, None]:
        replica, rng = self._replica, self.world.rng
        while True:
            try:
                heir, timeline, replay_to = yield from self._fence()
            except Fenced:
                continue
            if not heir.ready:
                yield Pause(rng.expovariate(2))
                if replica.timeline.fork_from(timeline) is None:
                    replica.timeline = timeline
                replica.replayed = replay_to
            if self._may_promote(heir):
                break
        self.run.checker.on_ready(heir.epoch, replica)
        yield Pause(rng.expovariate(1 if self._kind is FinalPrimary else rng.choice((0.2, 5))))
        self._promote()

    def _fence(self) -> Generator[Any, Any, tuple[heirs.Heir, Timeline, int]]:
        replica = self._replica
        self.writer = f"{self.world.rng.getrandbits(128):032x}"  # a new writer for each epoch
        scope = yield from self.connect()
        epoch, found = yield from leader_change.fence(scope, CATCH_UP)
        if found is None:
            raise NotFound("the log has not begun")
        timeline = self.run.checker.on_fence(epoch, found, self)
        replay_to, shared = timeline.last_record_end(found.end), _shared(replica.timeline, timeline)
        lags = timeline.fork_from(replica.timeline) is not None and replica.replayed <= shared
        if not lags and (replica.timeline.fork_from(timeline) is None or shared < replay_to):
            raise Refused("it has another history")
        number = max(replica.timeline.number, found.timeline)
        heir = heirs.Heir(replica.name, replica.name, number, replica.replayed >= replay_to, epoch)
        begin = start.opening(found, found.timeline, found.end)
        yield from start.start(scope, epoch, replace(begin, heirs=heirs.with_heir(begin.heirs, heir)))
        self.world.note(f"{self.name} fences at {int(found.end)} of {timeline}: {heir}")
        return heir, timeline, replay_to

    def _may_promote(self, heir: heirs.Heir) -> bool:
        return heir.ready

    def _promote(self) -> None:
        replica, rng = self._replica, self.world.rng
        parent = replica.timeline
        # It may still have received WAL from the old primary.
        fork = parent.last_record_end(rng.choice((replica.replayed, rng.randint(replica.replayed, parent.end))))
        number = parent.number + 1
        primary = self._kind(Timeline(f"{self.world.seed}/{number}-{replica.name}", number, parent, fork), fork)
        replica.promoted, self.run.started[primary] = primary, replica.name
        self.world.note(f"{self.name} is promoted to {primary.timeline} at {fork}")
        self.run.on_promoted(primary)


class HeirLeader(Leader):
    """A leader that asks the heirs in the log whether it may lead for its primary."""

    def _continues(self, found: LogState | None) -> bool:
        return super()._continues(found) and self._is_admitted(found)

    def _claim(self, scope: Scope) -> Generator[Any, Any, tuple[int, LogState | None]]:
        if self.reads_first and self.world.rng.random() < 0.4:  # a whole catch-up fits between its read and its claim
            yield Pause(self.world.rng.expovariate(1 / 4))
        return (yield from super()._claim(scope))

    def _is_admitted(self, found: LogState | None) -> bool:
        if found is None:
            return True
        started, timeline = self.run.started.get(self.primary, "first"), self.primary.timeline.number
        heir = heirs.barring_heir(found.heirs, found.timeline, started=started, timeline=timeline, lacks=False)
        return heir is None or self._stops_waiting(heir)

    def _stops_waiting(self, heir: heirs.Heir) -> bool:
        """Production waits for a time. Safety must not depend on how long."""
        return not heir.ready and self.world.rng.random() < 0.3

    def _opening(self, found: LogState | None) -> tuple[start.EpochOpening, bool]:
        begin, last = super()._opening(found)
        return replace(begin, heirs=heirs.ready_heirs(begin.heirs)), last


class HeirChecker(Checker):
    """Also checks the invariant of this module."""

    _newest_ready: tuple[int, Replica] | None = None

    def on_ready(self, epoch: int, replica: Replica) -> None:
        if self._newest_ready is None or self._newest_ready[0] < epoch:
            self._newest_ready = epoch, replica
            for timeline, lsn in self._acked.items():
                if not replica.has(timeline, lsn):
                    self._fail(f"8 one heir: {replica.name} may be promoted without {lsn} of {timeline}")

    def on_acknowledged(self, leader: Leader, lsn: Lsn) -> None:
        super().on_acknowledged(leader, lsn)
        if self._newest_ready is not None:
            replica, timeline = self._newest_ready[1], leader.primary.timeline
            if leader.primary is not replica.promoted and not replica.has(timeline, lsn):
                self._fail(f"8 one heir: {leader.name} acknowledges {int(lsn)} of {timeline} after {replica.name}")


class _FinalCatchUp(FinalChecks):
    def check_liveness(self) -> None:
        """Whatever fences were left behind, the next election makes commits continue."""
        run, world = self._run, self._world
        for process in (*run.hooks, *run.live_leaders()):
            process.crash("ends with the faults")
        run.primaries = []

        def supervise() -> None:
            if not run.live_leaders() and not any(hook.alive for hook in run.hooks):
                if run.primaries and not run.primaries[-1].obsolete:
                    run.start_leader(run.primaries[-1], reads_first=True)
                else:
                    first = run.first.timeline
                    run.hooks.append(Hook(run, Replica(run.name("replica"), first, first.fork), FinalPrimary))
            world.at(1.0, supervise)

        if run.checker.acks:
            supervise()
            world.run(world.now + LIVE_WITHIN_S, lambda: run.appended)
            if not run.appended:
                raise Violation(f"4 live: no promoted replica confirmed within {LIVE_WITHIN_S} s")


class CatchUpRun(Run):
    """A run in which only catch-ups promote servers."""

    def __init__(self, seed: object, plan: Callable[[World], Plan], *, verbose: bool = False) -> None:
        super().__init__(seed, plan, verbose=verbose)
        self.world.observers.clear()
        self.world.deletion_checks.clear()
        self.checker = HeirChecker(self.world, self.codec)
        self._final_checks = _FinalCatchUp(self)
        for store in self.world.stores.values():  # with the slowest ones, a run has too few promotions
            store.latency = min(store.latency, 0.03)
        self.hooks: list[Hook] = []
        self.started: dict[Primary, str] = {}  # of the promoted servers
        self._all: list[Primary] = []

    @property
    def first(self) -> Primary:
        return self._all[0]

    def start_leader(self, primary: Primary, *, reads_first: bool, next_membership: Any = None) -> Leader:
        if primary not in self._all:
            self._all.append(primary)
        leader = HeirLeader(self, self.name("leader"), primary, reads_first=reads_first)
        self.leaders.append(leader)
        return leader

    def recover(self, stores: tuple[str, ...] | None) -> None:
        """Elects a replica of a recent primary. It may be behind the log, or ahead of it."""
        rng = self.world.rng
        self.hooks = [hook for hook in self.hooks if hook.alive]
        if self.faults_stopped or len(self.hooks) > 2 or (self.hooks and rng.random() < 0.6):
            return
        source = rng.choice(self._all[-2:])
        at = source.timeline.last_record_end(max(source.timeline.fork, source.flushed - rng.choice((0, 0, 30, 200))))
        hook = Hook(self, Replica(self.name("replica"), source.timeline, at))
        self.hooks.append(hook)
        for primary in self.primaries:
            if primary.alive and rng.random() < 0.5:
                self.start_leader(primary, reads_first=True)
        if rng.random() < 0.25:
            self.world.at(rng.random() * 2, partial(hook.crash, "is killed"))
        elif rng.random() < 0.2:
            self.world.at(rng.random() * 2, partial(hook.stall, rng.expovariate(1 / 4)))

    def on_promoted(self, primary: Primary) -> None:
        if isinstance(primary, FinalPrimary):
            self._final_checks.start_final_primary(primary)
            return
        if self.world.rng.random() < 0.2:
            self.started[primary] = self.name("restart")
        self.primaries.append(primary)
        self.start_leader(primary, reads_first=self.world.rng.random() > self.plan.skip_read)
