"""The three ways to run parts: all of them, those of a CI run, and the one whose turn it is."""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Collection, Sequence
from dataclasses import dataclass

from tools.suite import checkout
from tools.suite.parts import CONTAINERS, UNRECORDED_S, Durations, Part, fitting, function_of, slowness, turn_of
from tools.suite.record import Record

_IMAGES_S = 8 * 60  # building the images on a new machine, which no test's duration includes
_MAX_OVERRUN_S = 15 * 60  # of a CI run's extra part


@dataclass(frozen=True)
class Suite:
    parts: Sequence[Part]
    durations: Durations
    record: Record
    commit: int
    turns: int

    @property
    def turn(self) -> Part:
        return turn_of(self.parts, self.turns)


def _run(suite: Suite, part: Part, lines: Sequence[str], *options: str, within_s: float | None = None) -> bool:
    tests = [line.partition("\t")[0] for line in lines]
    suite.record.forget(tests)
    print(f"\n== {part}: {len(lines)} of its {len(part.tests)} tests", flush=True)
    began = time.monotonic()
    try:
        passed = checkout.run_tests(part.kind, lines, suite.record.file, *options, within_s=within_s)
    finally:
        if checkout.has_changed(suite.record.code):
            suite.record.disown(tests)
            print("warning: the code has changed during this run; only ARGS=--keep counts these results")
    verdict = "passed" if passed else "FAILED"
    print(f"== part {part.number} {verdict} in {(time.monotonic() - began) / 60:.1f} minutes", flush=True)
    return passed


def run_all(suite: Suite, parts: Sequence[Part], *, keep: bool) -> bool:
    """Runs the tests of these parts that have not passed yet. A part that fails does not stop the others."""
    passed = suite.record.passed(also_with_other_code=keep)
    failed = []
    for part in parts:
        tests = [test for test in part.tests if test not in passed]
        if tests and not (checkout.prepare(part.kind) and _run(suite, part, tests, "--no-skips")):
            failed.append(part)
    print()
    show(suite, keep=keep)
    for part in failed:
        print(f"error: {part} failed")
    if failed:
        print("hint: `make test-all` continues with the tests that have not passed;")
        print("      after a correction of the code, add ARGS=--keep")
    passed = suite.record.passed(also_with_other_code=keep)
    return not failed and all(test in passed for part in parts for test in part.tests)


def show(suite: Suite, *, keep: bool) -> None:
    """Prints how many tests of each part have passed, and with which code."""
    by_code = suite.record.by_code() if keep else {suite.record.code: suite.record.passed()}
    tests = {test for part in suite.parts for test in part.tests}
    code_of = {test: code for code, passed in by_code.items() for test in passed if test in tests}
    for part in suite.parts:
        print(f"{len(code_of.keys() & set(part.tests)):5} of {len(part.tests):4} passed: {part}")
    print(f"CI runs part {suite.turn.number} for this commit, after those without extra tests.")
    codes = ", ".join(f"{count} with {code}" for code, count in Counter(code_of.values()).items())
    if len(code_of) == len(tests):
        print(f"All {len(tests)} tests of {len(set(map(function_of, tests)))} functions have passed: {codes}.")
        print("`make test-all ARGS=--again` runs them again.")
    else:
        print(
            f"{len(tests) - len(code_of)} of {len(tests)} tests are still to run{f'; passed: {codes}' * bool(codes)}."
        )
    if others := (tests & suite.record.passed(also_with_other_code=True).keys()) - code_of.keys():
        print(f"{len(others)} of them have passed with other code; ARGS=--keep counts those.")


def run_turn(suite: Suite) -> bool:
    return checkout.prepare(suite.turn.kind) and _run(suite, suite.turn, suite.turn.tests)


def run_ci(suite: Suite, until: float) -> bool:
    """Runs the parts without extra tests, and then as much of this commit's part as ends before ``until``."""
    always = [part for part in suite.parts if not part.kind.extra]
    if not all(_run(suite, part, part.tests) for part in always):
        return False
    _warn_if_late(until)
    passed = suite.record.passed(also_with_other_code=True)
    factor = slowness({test: passed[test] for part in always for test in part.tests if test in passed}, suite.durations)
    try:
        if not _prepare_in_time(suite.turn, until, factor):
            return False
        tests = fitting(suite.turn, suite.durations, (until - time.time()) / factor, suite.commit)
    except TimeoutError:
        tests = []
    # The estimate can be wrong, so each test also has a time after which it does not start.
    lines = [f"{test}\t{until - factor * suite.durations.get(test, UNRECORDED_S):.0f}" for test in tests]
    if lines and not _run(suite, suite.turn, lines, within_s=until + _MAX_OVERRUN_S - time.time()):
        return False
    _name_the_rest(suite.turn, suite.record.passed(also_with_other_code=True).keys() & tests)
    return True


def _warn_if_late(until: float) -> None:
    if (late_s := time.time() - until) > 0:
        print(f"\nwarning: the tests of every CI run ended {late_s / 60:.0f} minutes after the planned end")
        print("hint: make the slowest ones quicker, or mark some as extra; see CONTRIBUTING.md")


def _prepare_in_time(part: Part, until: float, factor: float) -> bool:
    """Returns whether the preparation has worked. Raises TimeoutError if the time is too short for it."""
    left_s = until - time.time()
    if left_s < (factor * _IMAGES_S if part.kind == CONTAINERS else 0):
        raise TimeoutError
    return checkout.prepare(part.kind, left_s)


def _name_the_rest(part: Part, passed: Collection[str]) -> None:
    if left := [test for test in part.tests if test not in passed]:
        print(f"\n{len(left)} of the {len(part.tests)} tests of part {part.number} did not run:", *left, sep="\n  ")
        print(f"hint: the time was too short, or this machine cannot run them; `make test-all PART={part.number}`")
