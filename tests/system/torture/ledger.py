"""The ledger of a campaign: all operations and responses, and the allowed states of each key."""

from __future__ import annotations

import hashlib
import time
from collections import defaultdict
from dataclasses import dataclass

from tests.system.torture.model import Observation, Operation, Outcome, State, Verb, Version, Violation, allowed_after

Name = tuple[str, str]  # bucket and key
_ABSENT: frozenset[State] = frozenset({None})


@dataclass(frozen=True, slots=True)
class ListedObject:
    """An object in a listing."""

    etag: str
    size: int


class Ledger:
    def __init__(self) -> None:
        self.allowed: dict[Name, frozenset[State]] = {}
        self.bodies: dict[str, bytes] = {}
        self.buckets: set[str] = set()  # that certainly exist
        self.requested_buckets: set[str] = set()  # that may exist
        self.files: set[str] = set()  # ETags of multipart uploads: stored as files whatever their size
        self.operations = 0
        self.last_etags: dict[Name, str] = {}  # the last known ETag, which a conditional write expects
        self._pending: dict[Name, list[Operation]] = defaultdict(list)
        self._last_event = 0

    # --- operations ---

    def add_body(self, data: bytes) -> str:
        """Records content that may be written. Returns its ETag."""
        etag = hashlib.sha256(data).hexdigest()
        self.bodies[etag] = data
        return etag

    def next_event(self) -> int:
        self._last_event += 1
        return self._last_event

    def begin(self, name: Name, verb: Verb, **more: object) -> Operation:
        operation = Operation(verb, self.next_event(), from_ms=time.time() * 1000, **more)  # type: ignore[arg-type]
        self._pending[name].append(operation)
        return operation

    def end(self, operation: Operation, outcome: Outcome, observed: Observation | None = None) -> None:
        operation.ended, operation.outcome, operation.observed = self.next_event(), outcome, observed
        operation.to_ms = time.time() * 1000

    def discard(self, name: Name, operation: Operation) -> None:
        self._pending[name].remove(operation)

    def record_listing(self, name: Name, began: int, shown: ListedObject | None) -> None:
        """Records one key of a listing that was requested at ``began``. ``shown``: None if it was not listed."""
        observed = self.listed_observation(name, shown)
        self._pending[name].append(
            Operation(Verb.READ, began, observed=observed, outcome=Outcome.DONE, ended=self.next_event())
        )

    def listed_observation(self, name: Name, shown: ListedObject | None) -> Observation:
        if shown is None:
            return Observation(None)
        if shown.etag not in self.bodies or len(self.bodies[shown.etag]) != shown.size:
            raise Violation(f"{name} was listed as {shown}, which was never written")
        return Observation(shown.etag)

    def known_keys(self, bucket: str) -> set[str]:
        """Returns the keys that may exist, or were requested since the last crash."""
        return {key for its_bucket, key in [*self.allowed, *self._pending] if its_bucket == bucket}

    # --- the state after a crash ---

    def crash(self) -> None:
        """Derives the allowed states. No further responses will arrive. Raises Violation."""
        for name, operations in self._pending.items():
            try:
                allowed = allowed_after(self.allowed.get(name, _ABSENT), operations)
            except Violation as error:
                raise Violation(f"{name}: {error}") from None
            self._allow(name, allowed)
        self._pending.clear()

    def narrow(self, name: Name, observed: Observation) -> None:
        """Narrows the allowed states to what a restarted server shows. Raises Violation."""
        allowed = self.allowed.get(name, _ABSENT)
        fitting = frozenset(state for state in allowed if observed.fits(state))
        if not fitting:
            raise Violation(f"{name}: found {observed}, allowed {set(allowed)}")
        self._allow(name, fitting)

    def _allow(self, name: Name, states: frozenset[State]) -> None:
        if states == _ABSENT:
            self.allowed.pop(name, None)
        else:
            self.allowed[name] = states

    def objects_in(self, bucket: str) -> dict[str, Version]:
        """Returns the objects of a bucket. Requires a completed check."""
        objects = {}
        for (its_bucket, key), states in self.allowed.items():
            if its_bucket == bucket:
                (state,) = states
                if state is not None:
                    objects[key] = state
        return objects
