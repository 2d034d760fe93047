"""Decides which responses a storage server may give, and which states an object may have after a crash.

An operation takes effect at one moment between its request and its response. Without a response, it took effect at one
moment before the crash, or never. The *allowed states* of an object after a crash are therefore the results of all
orders of its operations in which every response is correct at its moment. The first read after the restart shows one of
these states, which is the only one from then on: an operation that had no effect before the crash never gets one.

The search is just-in-time linearization (Lowe, "Testing for Linearizability", 2017; see also Wing and Gong, 1993). It
processes the responses in order and keeps all pairs of a state and the set of operations that have taken effect without
a response yet. Objects are independent, so each key is checked on its own. A listing counts as a read of each key.
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import Enum


class Violation(AssertionError):
    """No order of the operations explains a response or the content of the server."""


@dataclass(frozen=True, slots=True)
class Version:
    """An object, identified by its ETag. ``locked_until`` in ms; 0 without a lock."""

    etag: str
    locked_until: int = 0


State = Version | None


@dataclass(frozen=True, slots=True)
class Observation:
    """What a response shows of an object. ``etag``: None if absent. ``locked_until``: None if not shown."""

    etag: str | None
    locked_until: int | None = None

    def fits(self, state: State) -> bool:
        """Whether the object may be in this state. The server may round the end of a lock up by a millisecond."""
        if state is None or self.etag is None:
            return state is None and self.etag is None
        rounded = 0 if self.locked_until is None else self.locked_until - state.locked_until
        return self.etag == state.etag and rounded in {0, 1}


class Verb(Enum):
    PUT = "put"
    DELETE = "delete"
    READ = "read"
    LOCK = "lock"


class Outcome(Enum):
    """The outcome of an operation according to its response."""

    DONE = "done"
    PRECONDITION_FAILED = "precondition failed"
    ABSENT = "not found"
    LOCKED = "locked"
    UNKNOWN = "no response"


@dataclass(slots=True, eq=False)
class Operation:
    """One request for one key. ``began`` and ``ended``: positions in the order of all events; ``ended`` 0: no response.

    ``match``: the required ETag, "*" for any, None without a condition. ``lock``: the end of the lock in ms.
    ``from_ms`` and ``to_ms``: the interval in which the server checked whether a lock has ended.
    """

    verb: Verb
    began: int
    etag: str = ""
    create: bool = False
    match: str | None = None
    lock: int = 0
    observed: Observation | None = None
    outcome: Outcome = Outcome.UNKNOWN
    ended: int = 0
    from_ms: float = 0
    to_ms: float = float("inf")

    def __str__(self) -> str:
        parts = [self.verb.value, self.etag[:8], "create" if self.create else ""]
        parts += [
            f"match {self.match[:8]}" if self.match is not None else "",
            f"until {self.lock}" if self.lock else "",
        ]
        response = (
            f"{self.observed.etag and self.observed.etag[:8]} {self.observed.locked_until}"
            if self.observed
            else self.outcome.value
        )
        return f"[{self.began}..{self.ended or ''}] {' '.join(filter(None, parts))}: {response}"

    def next_states(self, state: State) -> set[State]:
        """Returns the possible states after it, from ``state``. Empty: the response would be wrong in this state."""
        match self.verb:
            case Verb.READ:
                return {state} if self.observed is None or self.observed.fits(state) else set()
            case Verb.PUT:
                return self._put(state)
            case Verb.DELETE:
                return self._unless_locked(state, None)
            case Verb.LOCK:
                return self._lock(state)

    def _put(self, state: State) -> set[State]:
        holds = state is None if self.create else self.match is None or (
            state is not None and self.match in {"*", state.etag}
        )  # fmt: skip
        if not holds:
            return (
                {state} if self._may_report(Outcome.ABSENT if state is None else Outcome.PRECONDITION_FAILED) else set()
            )
        return self._unless_locked(state, Version(self.etag, self.lock))

    def _unless_locked(self, state: State, then: State) -> set[State]:
        left: set[State] = set()
        if state is not None and self._may_be_locked(state) and self._may_report(Outcome.LOCKED):
            left.add(state)
        if (state is None or self._may_be_unlocked(state)) and self._may_report(Outcome.DONE):
            left.add(then)
        return left

    def _lock(self, state: State) -> set[State]:
        if state is None:
            return {None} if self._may_report(Outcome.ABSENT) else set()
        left: set[State] = set()
        longer = self.lock >= state.locked_until
        if not longer and self._may_be_locked(state) and self._may_report(Outcome.LOCKED):
            left.add(state)
        if (longer or self._may_be_unlocked(state)) and self._may_report(Outcome.DONE):
            left.add(Version(state.etag, max(state.locked_until, self.lock)))
        return left

    def _may_report(self, outcome: Outcome) -> bool:
        return self.outcome in {outcome, Outcome.UNKNOWN}

    def _may_be_locked(self, state: Version) -> bool:
        return state.locked_until + 1 > self.from_ms and state.locked_until > 0

    def _may_be_unlocked(self, state: Version) -> bool:
        return state.locked_until <= self.to_ms


def allowed_after(before: frozenset[State], operations: list[Operation]) -> frozenset[State]:
    """Returns the states that are allowed after a crash. Raises Violation if a response was wrong."""
    moments = [(operation.began, False, operation) for operation in operations]
    moments += [(operation.ended, True, operation) for operation in operations if operation.ended]
    moments.sort(key=lambda moment: moment[:2])
    paths = {(state, frozenset[Operation]()) for state in before}
    pending: list[Operation] = []
    for _, ends, operation in moments:
        if not ends:
            pending.append(operation)
            continue
        reached = {
            (state, done - {operation}) for state, done in _extend(paths, pending, operation) if operation in done
        }
        if not reached:
            raise Violation(_explain(operation, {state for state, _ in paths}, operations))
        paths = reached
        pending.remove(operation)
    return frozenset(state for state, _ in _extend(paths, pending, None))


_Path = tuple[State, frozenset[Operation]]


def _extend(paths: set[_Path], pending: list[Operation], until: Operation | None) -> set[_Path]:
    """Extends each path by the pending operations in every order, until ``until`` has taken effect."""
    reached, to_do = set(paths), list(paths)
    while to_do:
        state, done = to_do.pop()
        if until in done:
            continue
        for operation in pending:
            if operation in done:
                continue
            for left in operation.next_states(state):
                if left == state and not operation.ended:
                    continue  # the same as without this operation
                path = (left, done | {operation})
                if path not in reached:
                    reached.add(path)
                    to_do.append(path)
    return reached


def _explain(operation: Operation, states: set[State], operations: list[Operation]) -> str:
    history = "\n".join(f"  {each}" for each in sorted(operations, key=lambda each: each.began))
    return f"no order explains {operation}\nstates before it: {states}\nall operations on this key:\n{history}"


def page(
    keys: list[str], *, prefix: str, after: str, delimiter: str, limit: int
) -> tuple[list[str], list[str], bool]:  # fmt: skip
    """Returns what a listing of sorted ``keys`` contains: keys, common prefixes, and whether more follow.

    A common prefix that contains ``after`` was on the previous page and is not repeated.
    """
    shown: list[str] = []
    groups: list[str] = []
    for key in keys:
        if not key.startswith(prefix) or key <= after:
            continue
        group = group_of(key, prefix, delimiter)
        if group and (after.startswith(group) or group in groups):
            continue
        if len(shown) + len(groups) == limit:
            return shown, groups, True
        (groups if group else shown).append(group or key)
    return shown, groups, False


def group_of(key: str, prefix: str, delimiter: str) -> str:
    """Returns the common prefix that replaces the key in a listing, or "" if the key itself is listed."""
    cut = key.find(delimiter, len(prefix)) if delimiter else -1
    return key[: cut + len(delimiter)] if cut >= 0 else ""
