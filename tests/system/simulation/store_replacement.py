"""Replaces stores in a simulated run: the operator who changes the settings, and the steps of the leader.

The operator adds a store to the settings, which is to replace another one. Only processes that start later use the new
settings, and some still start with old ones. The replaced store is often lost already, and may return with its old disk
at any time. The operator may cancel a replacement, and a second operator may request another one at the same time.

The tested decisions are production code (quorum/membership.py, start.py, takeover.py). The new store is filled in two
passes, as in production: the first runs ahead and may miss objects, the second is done by the leader of the joint
membership.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from itertools import combinations
from typing import TYPE_CHECKING

from tests.system.simulation.checker import Violation
from tests.system.simulation.world import STORES, SimStore, run_immediately
from threefold.kernel.errors import Refused, ThreefoldError
from threefold.storage.quorum import deferred_entries, object_keys, read_procedure
from threefold.storage.quorum.membership import INITIAL_MEMBERSHIP, ConfiguredStores, Membership, MembershipChangedError
from threefold.storage.quorum.objects import SEAL_BYTES
from threefold.storage.quorum.validation import entry_filter, fits_slot

if TYPE_CHECKING:
    from tests.system.simulation.leader import Leader
    from tests.system.simulation.run import Run

STALE = 0.35  # how many processes start with settings from an earlier time


class Operator:
    """Replaces stores, and starts processes with current or old settings."""

    def __init__(self, run: Run) -> None:
        self._run = run
        self._world = run.world
        self._settings = [run.configured]  # all that were ever in use
        self.in_force = INITIAL_MEMBERSHIP  # the newest one under which a leader has led
        self.memberships = [INITIAL_MEMBERSHIP]
        self.refusals = 0  # how many processes were refused because of old settings

    @contextmanager
    def process_settings(self) -> Iterator[None]:
        """A process that is started within this context gets the newest settings, or old ones."""
        run, now, rng = self._run, self._run.configured, self._world.rng
        if run.replaces_stores and not run.faults_stopped and rng.random() < STALE:
            run.configured = rng.choice(self._settings)
            if rng.random() < 0.5:
                run.reachable = tuple(sorted(rng.sample(run.configured.stores, len(run.configured.stores) - 1)))
        try:
            yield
        finally:
            run.configured, run.reachable = now, None

    def change_settings(self) -> None:
        """Begins a replacement, cancels one, or requests a competing one."""
        run, rng, configured = self._run, self._world.rng, self._run.configured
        live_primaries = [primary for primary in run.primaries if primary.alive]
        if not configured.joining:
            self._set_stores(self._begin_replacement(configured.stores, dead=0.6))
        elif rng.random() < 0.6 and live_primaries:
            if rng.random() < 0.5:
                return
            if self.in_force.is_joint:
                run.start_leader_with(rng.choice(live_primaries), configured, cancel_replacement)
            else:
                self._set_stores(
                    ConfiguredStores(tuple(store for store in configured.stores if store != configured.joining))
                )
        elif live_primaries:
            three = tuple(store for store in configured.stores if store != configured.joining)
            rival = self._begin_replacement(three, dead=0.0)
            run.start_leader_with(rng.choice(live_primaries), rival, begin_replacement(rival))

    def _begin_replacement(self, three: tuple[str, ...], *, dead: float) -> ConfiguredStores:
        rng, world = self._world.rng, self._world
        leaving, joining = rng.choice(three), f"S{len(world.stores) + 1}"
        world.add(joining)
        world.note(f"the operator replaces {leaving} by {joining}")
        if rng.random() < dead:
            store = world.stores[leaving]
            store.gone = True  # its provider has closed; the disk may return

            def restore() -> None:
                world.note(f"{leaving} is back with its old disk")
                store.gone = False

            world.at(rng.expovariate(1 / 10), restore)
        return ConfiguredStores((*three, joining), leaving, joining)

    def _set_stores(self, configured: ConfiguredStores) -> None:
        self._run.configured = configured
        self._settings.append(configured)

    # --- the steps of a leader ---

    def on_leading(self, leader: Leader) -> None:
        """Called when a leader starts to lead. Each epoch takes one step of the requested replacement."""
        now, rng = leader.membership, self._world.rng
        if now.generation > self.in_force.generation:
            self._world.note(f"{now} is in force")
            self.in_force = now
            self.memberships.append(now)
            self._follow(now)
        if now.is_joint:
            leader.later(rng.expovariate(1 / 1.0), lambda: self.fill(leader, now))
        elif leader.configured.joining:
            leader.later(rng.expovariate(1 / 1.0), lambda: self.prefill(leader))
            leader.later(rng.expovariate(1 / 1.5), lambda: self._begin_change(leader, now))

    def on_refused_settings(self, configured: ConfiguredStores, now: Membership) -> None:
        """Called when settings do not match the membership. If they are the newest, the operator follows the hint."""
        self.refusals += 1
        if configured == self._run.configured:
            self._follow(now)

    def _follow(self, now: Membership) -> None:
        """Updates the settings of the operator to the membership that is in force."""
        configured = self._run.configured
        if now.is_joint:
            if (configured.leaving, configured.joining) != (now.leaving, now.joining):
                self._set_stores(ConfiguredStores((*now.stores, now.leaving, now.joining), now.leaving, now.joining))
        elif not configured.joining or configured.joining in now.stores or now.leaving == configured.joining:
            self._set_stores(ConfiguredStores(now.stores))

    def _begin_change(self, leader: Leader, now: Membership) -> None:
        next_membership = begin_replacement(leader.configured)
        if next_membership(now) is not None:
            self._run.restart_with_change(leader, next_membership)
        elif leader.configured == self._run.configured:
            self._follow(now)  # the replacement was cancelled in the meantime; the error tells the operator

    def prefill(self, leader: Leader) -> None:
        """Copies ahead of the membership change, to shorten it. The second pass copies what this one misses."""
        joining = self._world.stores[leader.configured.joining]
        sources = [self._world.stores[store] for store in leader.appender.queues]
        if not joining.gone:
            self.copy(leader, [source for source in sources if source.up and not source.gone], joining)

    def fill(self, leader: Leader, joint: Membership) -> None:
        """Completes the new store from the two remaining stores, so that it may vote from the next epoch on."""
        world = self._world
        joining, sources = world.stores[joint.joining], [world.stores[store] for store in joint.stores]
        if not all(store.up and not store.gone for store in [joining, *sources]):
            leader.later(1.0, lambda: self.fill(leader, joint))
            return
        self.copy(leader, sources, joining)
        self._run.disk_faults.format(joining)
        world.note(f"{leader.name} has filled {joining.name}")
        leader.later(
            world.rng.expovariate(1 / 0.5), lambda: self._run.restart_with_change(leader, complete_replacement(joint))
        )

    def copy(self, leader: Leader, sources: list[SimStore], target: SimStore) -> None:
        """Copies the objects that count, like leader/fill.py, but in one step. Deferred entries never follow."""
        codec, now = self._run.codec, self._world.now
        counts = entry_filter(leader.spans, leader.epoch, lambda: leader.appender.settled_slot)
        for source in sources:
            for key, body in source.objects.items():
                if (
                    key == object_keys.FORMAT
                    or key.startswith(f"{object_keys.BUNDLES}/")
                    or len(target.objects.get(key, b"")) > SEAL_BYTES
                ):
                    continue
                sizes = [len(each.objects.get(key, b"")) for each in sources]
                if deferred_entries.is_deferred(key, sizes, leader.first_deferred):
                    continue
                if key.startswith(f"{object_keys.LOG}/") and not fits_slot(codec.open(body), counts):
                    continue
                target.put(key, body, now)

    # --- the end of a run ---

    def check_old_memberships(self) -> None:
        """A reader with an earlier membership must be refused by any two of its stores."""
        for membership in self.memberships:
            three = membership.stores or STORES
            for pair in combinations(three, 2) if membership.generation < self.in_force.generation else ():
                scope = self._run.scope(pair, "0" * 32, membership)
                try:
                    run_immediately(self._world, read_procedure.read_log(scope), pair)
                except (MembershipChangedError, TimeoutError, ThreefoldError):
                    continue
                raise Violation(f"7 one membership: {pair} accept {membership}, although {self.in_force} is in force")


def begin_replacement(configured: ConfiguredStores) -> Callable[[Membership], Membership | None]:
    """From the three old stores to the joint membership, in which two of them vote."""

    def next_membership(now: Membership) -> Membership | None:
        try:
            return None if now.is_joint else configured.following(now)
        except Refused:
            return None

    return next_membership


def cancel_replacement(now: Membership) -> Membership | None:
    return now.abandoned() if now.is_joint else None


def complete_replacement(joint: Membership) -> Callable[[Membership], Membership | None]:
    """From this joint membership only, because the new store was filled under it."""

    def next_membership(now: Membership) -> Membership | None:
        return now.completed() if now == joint else None

    return next_membership
