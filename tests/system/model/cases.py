"""The bounds in which the models are checked, and the broken variants that they must reject."""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar


@dataclass(frozen=True)
class Bounds:
    """The model's parameters; the head of quorum_log.pml explains them."""

    model: ClassVar = "quorum_log.pml"
    leaders: int
    bytes: int
    window: int = 1
    claims: bool = False
    trim: bool = False
    reader: bool = False
    loss: bool = False


@dataclass(frozen=True)
class SuccessionBounds:
    """The parameters of successions.pml, whose head explains them."""

    model: ClassVar = "successions.pml"
    servers: int
    epochs: int
    clone: bool = False


@dataclass(frozen=True)
class Case:
    """An exhaustive search. It must reach the ``witnesses``, so that it cannot pass because nothing happens."""

    bounds: Bounds | SuccessionBounds
    witnesses: frozenset[str]
    large: bool = False  # needs more memory, and an optimised verifier


@dataclass(frozen=True)
class Variant:
    """A wrong protocol. It must violate ``guarantee`` within ``bounds``, which the correct protocol passes."""

    bounds: Bounds | SuccessionBounds
    guarantee: str


_CONFIRMATION = frozenset({"the last epoch confirms"})
_TAKE_OVER = _CONFIRMATION | {
    "a take-over seals a slot 0 that is on its way",
    "a take-over adopts an unconfirmed entry",
    "a confirmed entry moves into the new slot 0",
    "an old leader confirms after a take-over",
}
_TRIMMED_SLOTS = frozenset({"a walk finds an entry in a trimmed slot", "a walk ends at a trimmed slot"})
_TRIM = _TAKE_OVER | _TRIMMED_SLOTS | {"a take-over seals a trimmed slot", "a new leader trims an earlier epoch"}
_MISSING = frozenset({"a walk misses a slot that must exist"})
_CLAIM = frozenset({"a leader loses a contested claim"})
_READER = frozenset({"a reader returns the log after a take-over"})
_LOSS = frozenset({"a reader survives a trim and a loss"})

CASES = {
    "claims": Case(Bounds(2, 1, claims=True, reader=True), _TAKE_OVER | _CLAIM | _READER),
    "window": Case(Bounds(2, 3, window=2, trim=True), _TRIM | _MISSING),
    "three-leaders": Case(Bounds(3, 2, trim=True), _TRIM | _MISSING, large=True),
    "reader": Case(Bounds(2, 2, trim=True, reader=True), _TRIM | _MISSING | _READER, large=True),
    "loss": Case(Bounds(1, 2, window=2, trim=True, reader=True, loss=True), _CONFIRMATION | _TRIMMED_SLOTS | _LOSS),
    "loss-in-take-over": Case(Bounds(2, 2, window=2, trim=True, loss=True), _TRIM),
    "three-leaders-and-reader": Case(Bounds(3, 1, reader=True), _TAKE_OVER | _READER, large=True),
    "loss-and-reader": Case(Bounds(2, 1, reader=True, loss=True), _TAKE_OVER | _READER, large=True),
}

_TWO_LEADERS = Bounds(2, 1)
_ONE_LEADER_AND_A_READER = Bounds(1, 2, trim=True, reader=True)

# The name `seal-on-one` selects SEAL_ON_ONE in the model. Small bounds give short counterexamples.
VARIANTS = {
    "claim-on-one": Variant(Bounds(2, 1, claims=True), "one_history"),
    "start-on-one": Variant(_TWO_LEADERS, "one_history"),
    "seal-on-one": Variant(_TWO_LEADERS, "fenced"),
    "slot-0-not-sealed": Variant(_TWO_LEADERS, "fenced"),
    "tail-dropped": Variant(_TWO_LEADERS, "fenced"),
    "one-copy-stays": Variant(Bounds(2, 1, reader=True), "durable"),
    "confirm-on-one": Variant(_ONE_LEADER_AND_A_READER, "durable"),
    "timeout-is-absent": Variant(_ONE_LEADER_AND_A_READER, "durable"),
    "trim-after-one": Variant(_ONE_LEADER_AND_A_READER, "durable"),
    "no-segment-check": Variant(_ONE_LEADER_AND_A_READER, "durable"),
}

_SUCCESSIONS = frozenset(
    {
        "a recovered server confirms without a person",
        "a person goes back to the replaced server",
        "a continuation beats a late record",
    }
)
_CLONE = SuccessionBounds(3, 2, clone=True)

SUCCESSION_CASES = {
    "clone": Case(_CLONE, _SUCCESSIONS),
    "three-attempts": Case(SuccessionBounds(2, 3), _SUCCESSIONS),
    "two-recoveries": Case(SuccessionBounds(3, 3), _SUCCESSIONS, large=True),
    "clone-and-three-attempts": Case(SuccessionBounds(3, 3, clone=True), _SUCCESSIONS, large=True),
}

SUCCESSION_VARIANTS = {
    "no-continuation": Variant(_CLONE, "asked"),
    "record-after-higher": Variant(_CLONE, "asked"),
    "record-on-one": Variant(_CLONE, "one_production"),
    "last-record-not-copied": Variant(_CLONE, "one_production"),
    "chain-before-fence": Variant(_CLONE, "one_production"),
    "guard-reads-one": Variant(_CLONE, "guard_stops"),
    "files-by-id": Variant(_CLONE, "own_files"),
}
