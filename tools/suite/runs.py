"""Runs tests and records those that pass, so that `make test-all` can continue where it has stopped."""

from __future__ import annotations

import math
import time
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass

from tools.suite import checkout
from tools.suite.parts import Case, batches, function_of, seconds_of
from tools.suite.record import Record


@dataclass(frozen=True)
class Suite:
    parts: Sequence[Sequence[Case]]
    record: Record


def run(
    suite: Suite,
    title: str,
    cases: Sequence[Case],
    *options: str,
    latest_starts: Mapping[str, float] | None = None,
    stop_at: float = math.inf,
) -> bool:
    """Runs the tests of one kind after the other, until one kind fails. The times are in seconds since 1970."""
    suite.record.forget(case.name for case in cases)
    for kind, batch in batches(cases).items():
        print(f"\n== {title}: {len(batch)} tests of `make {kind.target}`", flush=True)
        lines = [f"{case.name}\t{(latest_starts or {}).get(case.name, math.inf):.0f}" for case in batch]
        began = time.monotonic()
        try:
            passed = checkout.run_tests(kind, lines, suite.record.file, *options, stop_at=stop_at)
        finally:
            if checkout.has_changed(suite.record.code):
                suite.record.disown(case.name for case in batch)
                print("warning: the code has changed during this run; only ARGS=--keep counts these results")
        print(f"== {'passed' if passed else 'FAILED'} in {(time.monotonic() - began) / 60:.1f} minutes", flush=True)
        if not passed:
            return False
    return True


def run_all(suite: Suite, numbers: Iterable[int], *, keep: bool) -> bool:
    """Runs the tests of these parts that have not passed yet. A part that fails does not stop the others."""
    parts = {number: suite.parts[number] for number in numbers}
    passed = suite.record.passed(also_with_other_code=keep)
    failed = []
    for number, part in parts.items():
        cases = [case for case in part if case.name not in passed]
        if cases and not (checkout.prepare(cases) and run(suite, f"part {number}", cases, "--no-skips")):
            failed.append(number)
    print()
    show(suite, keep=keep)
    for number in failed:
        print(f"error: part {number} failed")
    if failed:
        print("hint: `make test-all` continues with the tests that have not passed;")
        print("      after a correction of the code, add ARGS=--keep")
    passed = suite.record.passed(also_with_other_code=keep)
    return not failed and all(case.name in passed for part in parts.values() for case in part)


def show(suite: Suite, *, keep: bool) -> None:
    """Prints how long each part takes, how many of its tests have passed, and with which code."""
    by_code = suite.record.by_code() if keep else {suite.record.code: suite.record.passed()}
    tests = {case.name for part in suite.parts for case in part}
    code_of = {test: code for code, passed in by_code.items() for test in passed if test in tests}
    for number, part in enumerate(suite.parts):
        count = sum(case.name in code_of for case in part)
        print(f"part {number:2}, {seconds_of(part) / 60:2.0f} minutes: {count:4} of {len(part):4} tests have passed")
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
