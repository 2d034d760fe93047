"""The end of a run: all faults stop, a new leader must start, and any two members must have all acknowledged data."""

from __future__ import annotations

from typing import TYPE_CHECKING

from tests.system.simulation.checker import Violation
from tests.system.simulation.leader import Reader
from tests.system.simulation.switching import Agent
from tests.system.simulation.wal import ORIGIN, Primary, Timeline
from tests.system.simulation.world import STORES, Faults, run_immediately
from threefold.kernel.errors import Damaged
from threefold.storage.quorum import read_procedure
from threefold.storage.quorum.log_walk import LogState
from threefold.storage.quorum.membership import INITIAL_MEMBERSHIP, Membership, MembershipChangedError

if TYPE_CHECKING:
    from tests.system.simulation.run import Run

LIVE_WITHIN_S = 600.0


class FinalPrimary(Primary):
    """The primary that must start and append at the end of a run."""

    target = 0


class FinalChecks:
    """Checks the end of one run."""

    def __init__(self, run: Run) -> None:
        self._run = run
        self._world = run.world
        self._plan = run.plan

    def stop_faults(self) -> None:
        self._world.note("all faults stop")
        for store in self._world.stores.values():
            store.up, store.gone, store.faults = True, False, Faults()

    def check_liveness(self) -> None:
        """Check 4, live: a new leader starts and appends within a limited time."""
        world = self._world
        before = self._run.checker.acknowledged_so_far()
        until = world.now + LIVE_WITHIN_S

        def is_done() -> bool:  # a requested store replacement must be complete as well
            return self._run.appended and not (self._run.replaces_stores and self._run.configured.joining)

        def promote(reader: Reader, found: LogState, timeline: Timeline) -> None:
            fork = timeline.last_record_end(found.end)
            number = found.timeline + 1
            self.start_final_primary(
                FinalPrimary(Timeline(f"{world.seed}/{number}-{reader.name}", number, timeline, fork), fork)
            )

        def start_over() -> None:
            first = Timeline(f"{world.seed}/1 again", 1)
            self.start_final_primary(FinalPrimary(first, ORIGIN))

        def supervise() -> None:
            last = [p for p in self._run.primaries if isinstance(p, FinalPrimary)]
            for leader in self._run.live_leaders():
                if leader.stuck and not leader.stalled:
                    leader.crash("is stuck and is restarted")
            newest = max((leader.epoch for leader in self._run.live_leaders() if leader.appender), default=0)
            for leader in self._run.live_leaders():
                # A leader without new WAL meets no seal, so it learns from the beacon that it was replaced.
                if leader.appender and leader.epoch < newest and not leader.stalled:
                    leader.crash("finds the beacon of a newer epoch")
            busy = [leader for leader in self._run.live_leaders() if leader.primary in last and not leader.stuck]
            if not busy and not any(r.alive for r in [*recovering, *self._run.agents]):
                usable = [p for p in last if not p.obsolete]
                if usable:
                    self._run.start_leader(usable[-1], reads_first=True)
                    if self._run.switches_sites:
                        self._run.agents.append(Agent(self._run, self._run.name("agent"), orders=False))
                elif self._run.switches_sites and self._run.checker.acks:
                    self._run.agents.append(Agent(self._run, self._run.name("agent"), last=True))
                else:
                    recovering.append(Reader(self._run, self._run.name("recovery"), None, promote, start_over))
            world.at(1.0, supervise)

        recovering: list[Reader] = []
        if self._plan.write_damage:  # only the primary has intact copies of all entries
            old = next(primary for primary in reversed(self._run.primaries) if primary.alive)
            old.alive = False
            self.start_final_primary(FinalPrimary(old.timeline, old.flushed))
        supervise()
        world.run(until, is_done)
        if not is_done():
            raise Violation(
                f"4 live: no leader appended, or a replacement did not end, within {LIVE_WITHIN_S} s after {before}"
            )

    def start_final_primary(self, last: FinalPrimary) -> None:
        for _ in range(12):
            last.timeline.grow()
        last.flushed = last.target = last.timeline.end
        self._run.primaries.append(last)
        self._run.start_leader(last, reads_first=True)

    def check_recovery(self) -> None:
        """Any two members must be enough to rebuild everything that was acknowledged."""
        self._run.checker.settled_reading = True
        if self._run.replaces_stores:
            self._run.operator.check_old_memberships()
        membership = self._in_force()
        members = [store for store in self._run.disk_faults.members() if store in (membership.stores or STORES)]
        scopes = [tuple(members)]
        if len(members) == 3:
            scopes += [(members[0], members[1]), (members[0], members[2]), (members[1], members[2])]
        acked = self._run.checker.acknowledged_so_far()
        for stores in scopes:
            scope = self._run.scope(stores, "0" * 32, membership)
            try:
                found = run_immediately(self._world, read_procedure.read_log(scope), stores)
                if found is None:
                    self._run.checker.check_empty_log(acked, f"the reader of {stores}")
                else:
                    checked = self._run.checker.verify(scope, found, acked, f"the reader of {stores}")
                    run_immediately(self._world, checked, stores)
            except MembershipChangedError as changed:
                raise Violation(f"7 one membership: {stores} report {changed}, not {membership}") from None
            except (TimeoutError, Damaged):
                # With one damaged copy, two stores may be too few to decide. They must report that and not guess.
                if not self._plan.damage_every or len(stores) == 3:
                    raise Violation(f"1 durable: {stores} cannot be read") from None

    def _in_force(self) -> Membership:
        membership = INITIAL_MEMBERSHIP
        for _ in range(8 if self._run.replaces_stores else 0):
            stores = membership.stores or STORES
            try:
                run_immediately(
                    self._world, read_procedure.read_log(self._run.scope(stores, "0" * 32, membership)), stores
                )
            except MembershipChangedError as changed:
                membership = changed.membership
            else:
                return membership
        if self._run.replaces_stores:
            raise Violation("7 one membership: each of two memberships names the other one as its successor")
        return membership
