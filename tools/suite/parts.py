"""Divides the tests into parts, and decides which tests of a part fit into the time that is left. Pure.

The parts depend only on the tests and on tests/durations.tsv, so every machine finds the same ones for a commit.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from statistics import fmean

Durations = Mapping[str, float]

PART_S = 8 * 60  # what a part of the extra tests takes, on the machine that recorded the durations
UNRECORDED_S = 30.0  # assumed for a new extra test
QUICKEST_S = 3 * 60  # `make test` has five minutes; the rest is for collecting, and for a slower machine
TURN_S = 3 * 3600


@dataclass(frozen=True)
class Kind:
    """A group of tests that one target of the Makefile runs, with so many workers."""

    target: str
    workers: int
    extra: bool = False


QUICK, LONG = Kind("test", 4), Kind("test-slow", 3)
EXTRA = Kind("test-slow", 3, extra=True)
EXTRA_SCENARIOS = Kind("scenarios", 1, extra=True)  # the switches run one at a time
CONTAINERS = Kind("containers", 2, extra=True)


@dataclass(frozen=True)
class Part:
    number: int
    kind: Kind
    tests: tuple[str, ...]

    def __str__(self) -> str:
        first, last = (test.removeprefix("tests/").rpartition(".py::")[0] for test in (self.tests[0], self.tests[-1]))
        span = first if first == last else f"{first} to {last}"
        return f"part {self.number} ({span if self.kind.extra else f'make {self.kind.target}'})"


def function_of(test: str) -> str:
    return test.partition("[")[0]


def only_in_soak(marks: Mapping[str, Collection[str]]) -> list[str]:
    """Returns the test functions that no part would run, because each of their cases has the mark `soak`."""
    in_parts = {function_of(test) for test, its in marks.items() if "soak" not in its}
    return sorted(set(map(function_of, marks)) - in_parts)


def _kind(marks: Collection[str]) -> Kind:
    if "scenarios" in marks:
        return EXTRA_SCENARIOS
    if "slow" in marks and "invariant" not in marks:
        return CONTAINERS if "podman" in marks else EXTRA
    return LONG if "slow" in marks else QUICK


def divide(marks: Mapping[str, Collection[str]], durations: Durations) -> list[Part]:
    """Returns the two parts of every CI run, and then the extra ones. ``marks`` has all tests with their marks."""
    tests: dict[Kind, list[str]] = defaultdict(list)
    for test in sorted(marks, key=lambda test: test.partition("::")[0]):  # a file's tests keep their order
        if "soak" not in marks[test]:
            tests[_kind(marks[test])].append(test)
    groups = [(kind, tests[kind]) for kind in (QUICK, LONG)]
    for kind in (EXTRA, EXTRA_SCENARIOS, CONTAINERS):
        groups += [(kind, piece) for piece in _cut(tests[kind], durations, PART_S * kind.workers)]
    filled = [(kind, group) for kind, group in groups if group]
    return [Part(number, kind, tuple(group)) for number, (kind, group) in enumerate(filled, start=1)]


def _cut(tests: Sequence[str], durations: Durations, max_s: float) -> list[list[str]]:
    """Cuts the tests into pieces of similar duration. Neighbours stay together, because they share servers."""
    total_s = seconds_of(tests, durations)
    pieces: list[list[str]] = [[] for _ in range(max(1, math.ceil(total_s / max_s)))]
    before_s = 0.0
    for test in tests:
        pieces[int(len(pieces) * before_s / (total_s + 1))].append(test)
        before_s += durations.get(test, UNRECORDED_S)
    return pieces


def seconds_of(tests: Iterable[str], durations: Durations) -> float:
    return sum(durations.get(test, UNRECORDED_S) for test in tests)


def quickest(tests: Iterable[str], durations: Durations) -> set[str]:
    """Returns the tests of `make test`: the files with the least time per test, as many as fit into `QUICKEST_S`.

    A file stays whole, because its tests share servers. A new test counts as quick.
    """
    files: dict[str, dict[str, float]] = defaultdict(dict)
    for test in tests:
        files[test.partition("::")[0]][test] = durations.get(test, 0.0)
    room_s: float = QUICKEST_S * QUICK.workers
    chosen: set[str] = set()
    for file in sorted(files.values(), key=lambda file: fmean(file.values())):
        room_s -= sum(file.values())
        if room_s >= 0:
            chosen.update(file)
    return chosen


def count_turns(commit_times: Iterable[int]) -> int:
    """Counts the turns in a history, oldest commit first. A turn ends with the first commit `TURN_S` after its start.

    CI remembers nothing, so the history has to say whose turn it is. The number of commits would jump with each push,
    and the date with each pause. This count grows by at most one for a push of up to `TURN_S` of work.
    """
    turns, began = 0, -math.inf
    for committed in commit_times:
        if committed - began >= TURN_S:
            turns, began = turns + 1, committed
    return turns


def turn_of(parts: Sequence[Part], turns: int) -> Part:
    """Returns the extra part that CI runs for a history with so many turns."""
    extra = [part for part in parts if part.kind.extra]
    return extra[turns % len(extra)]


def slowness(measured: Durations, recorded: Durations) -> float:
    """Returns how many times longer than recorded the tests take on this machine, and at least 1."""
    both = measured.keys() & recorded.keys()
    return max(1.0, seconds_of(both, measured) / max(1.0, seconds_of(both, recorded)))


def fitting(part: Part, durations: Durations, seconds: float, commit: int) -> list[str]:
    """Returns the tests of a part that its workers can finish in so many seconds.

    The commit decides where the choice begins, so that a slow machine does not always leave the same tests.
    """
    first = commit % len(part.tests)
    room_s = seconds * part.kind.workers
    chosen = set()
    for test in part.tests[first:] + part.tests[:first]:
        needs_s = durations.get(test, UNRECORDED_S)
        if needs_s <= min(seconds, room_s):
            chosen.add(test)
            room_s -= needs_s
    return [test for test in part.tests if test in chosen]
