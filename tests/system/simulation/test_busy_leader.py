"""A take-over and a read end although the leader appends many slots during each of their round trips."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from tests.support.sampling import sampled
from tests.system.simulation.short_log import WRITER, short_log, small_scope, world_with
from tests.system.simulation.soak import check_seed
from tests.system.simulation.world import STORES
from threefold.kernel.lsn import Lsn
from threefold.storage.quorum.leader_change import fence
from threefold.storage.quorum.object_keys import BUNDLE_SLOTS, slot_key
from threefold.storage.quorum.objects import Header, ObjectKind
from threefold.storage.quorum.read_procedure import read_log
from threefold.storage.quorum.requests import Create, FanOut
from threefold.storage.stores.store import CreateResult

MAX_ROUND_TRIPS = 120


class BusyLeader:
    def __init__(self, slots_per_round_trip: int) -> None:
        self.scope = replace(small_scope(), bundle_slots=BUNDLE_SLOTS)
        self.log = short_log(self.scope)
        self.stores = world_with(self.scope, self.log, {}).stores
        self.rate, self.fenced = slots_per_round_trip, False

    def append(self) -> None:
        last, slot = self.log[-1], len(self.log)
        header = Header(ObjectKind.ENTRY, 1, slot, WRITER, 1, last.header.end, Lsn(last.header.end + 1), last.digest)
        entry = self.scope.codec.encode(header, b"x")
        answers = [self.perform(Create(store, slot_key(1, slot), entry.body)) for store in STORES]
        self.fenced = CreateResult.EXISTS in answers
        if not self.fenced:
            self.log.append(entry)

    def perform(self, request: Any) -> Any:
        return self.stores[request.store].perform(request, 0.0, stale=False)

    def race(self, procedure: Any) -> Any:
        """Runs a procedure that never gets the answers of S3 in time."""
        answers = None
        for _ in range(MAX_ROUND_TRIPS):
            try:
                step = procedure.send(answers)
            except StopIteration as done:
                return done.value
            for _ in range(self.rate):
                if not self.fenced:
                    self.append()
            requests = step.requests if isinstance(step, FanOut) else ()
            answers = {place: self.perform(each) for place, each in enumerate(requests) if each.store != "S3"}
        pytest.fail(f"no end after {MAX_ROUND_TRIPS} round trips; the leader is at slot {len(self.log)}")


@pytest.mark.parametrize("rate", [1, 10, 150])
def test_a_take_over_stops_a_leader_of_any_speed(rate: int) -> None:
    leader = BusyLeader(rate)
    _, found = leader.race(fence(leader.scope))
    assert leader.fenced
    assert found.end == leader.log[-1].header.end


def test_a_take_over_stops_a_leader_soon_after_it_has_reached_it() -> None:
    leader = BusyLeader(6)
    leader.race(fence(leader.scope))
    assert len(leader.log) < BUNDLE_SLOTS


@pytest.mark.parametrize("seed", sampled(range(60), quick=2, slow=6))
def test_log_keeps_its_invariants_with_seals_far_ahead(monkeypatch: pytest.MonkeyPatch, seed: int) -> None:
    monkeypatch.setattr("threefold.storage.quorum.log_walk._FEW_SLOTS", 0)  # simulated bundles have only four slots
    for world in ("any", "trimming", "switching"):
        assert not check_seed((world, seed))[-1], world


def test_a_reader_does_not_follow_the_leader() -> None:
    leader = BusyLeader(2)
    confirmed = leader.log[-1].header.end
    assert leader.race(read_log(replace(leader.scope, thorough=True))).end >= confirmed
    assert not leader.fenced
