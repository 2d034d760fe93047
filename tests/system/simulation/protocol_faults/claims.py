"""Deliberate faults of claims and members: skipped, deleted or reused epochs, and a vote of a store without data."""

from __future__ import annotations

from contextlib import contextmanager
from typing import Any
from unittest.mock import patch

from tests.system.simulation.leader import Client
from tests.system.simulation.protocol_faults.patching import patched
from tests.system.simulation.world import STORES
from threefold.kernel.errors import Unavailable
from threefold.storage.quorum import claim, leader_change, object_keys, store_status, trim
from threefold.storage.quorum.membership import INITIAL_MEMBERSHIP
from threefold.storage.quorum.requests import Create, Delete, FanOut, Pause
from threefold.storage.stores.store import CreateResult


@contextmanager
def deletes_seals() -> Any:
    """Trims a finished epoch completely, with the seals after its last slot."""

    def make(trim_epoch: Any) -> Any:
        def trim_everything(store: str, epoch: int, first: int, below: int, receipt: str) -> Any:
            return trim_epoch(store, epoch, first, below + 100, receipt)

        return trim_everything

    with patch.object(trim, "SEAL_BYTES", 0), patched(trim, "_trim_epoch", make):
        yield


def skips_epoch_numbers() -> Any:
    def claim_with_gaps(scope: Any, _purpose: str) -> Any:
        body = scope.writer.encode()
        lost = 0
        while True:
            highest = yield from claim.highest_claim(scope, copies=2)
            number = max(highest, lost) + 2
            answers = yield FanOut(tuple(Create(store, object_keys.epoch_key(number), body) for store in scope.stores))
            if sum(answer is CreateResult.CREATED for answer in answers.values()) >= 2:
                return number
            lost = number
            yield Pause(0.3)

    return patch.object(leader_change, "claim", claim_with_gaps)


def deletes_claims() -> Any:
    def make(trimmed: Any) -> Any:
        def trim_claims(scope: Any, spans: Any, epoch: int, covered: Any) -> Any:
            asked = yield from trimmed(scope, spans, epoch, covered)
            old = tuple(object_keys.epoch_key(span.epoch) for span in spans[:-1])
            if old:
                yield FanOut(tuple(Delete(store, old) for store in scope.stores))
            return asked

        return trim_claims

    return patched(trim, "trim", make)


def counts_a_store_without_data() -> Any:
    """Counts every store that responds, even without its format object."""

    def connect(self: Client, stores: tuple[str, ...] | None = None, membership: Any = INITIAL_MEMBERSHIP) -> Any:
        for _ in range(200):
            statuses = yield from store_status.read_store_statuses(stores or STORES)
            responding = [*statuses.members, *statuses.uninitialised]
            if len(responding) >= 2:
                for store in responding:
                    found = statuses.members.get(store)
                    self.incarnations[store] = int(found.incarnation) if found else self.world.stores[store].incarnation
                return self.run.scope(tuple(sorted(responding)), self.writer, membership)
            yield Pause(0.5)
        raise Unavailable("fewer than two stores respond")

    return patch.object(Client, "connect", connect)


def reuses_an_epoch() -> Any:
    """A restarted server continues the newest epoch instead of claiming a new one."""

    def make(claimed: Any) -> Any:
        def reusing(scope: Any, _purpose: str) -> Any:
            highest = yield from claim.highest_claim(scope, copies=2)
            return highest or (yield from claimed(scope))

        return reusing

    return patched(leader_change, "claim", make)
