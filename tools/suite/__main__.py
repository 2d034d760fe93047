"""Runs the tests in parts. The targets test-all, test-turn and durations of the Makefile, and .ci/run, call it."""

from __future__ import annotations

import argparse
import sys

from tests.project.invariants.deliberate_faults import FAULTS
from tools.suite import checkout, runs
from tools.suite.parts import count_turns, divide, only_in_soak
from tools.suite.record import Record, read_durations, rounded, write_durations

DURATIONS = checkout.ROOT / "tests/durations.tsv"


def _arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m tools.suite", description=__doc__)
    commands = parser.add_subparsers(dest="command", required=True)
    every = commands.add_parser("all", help="run each test that has not passed with this code; a skip fails")
    every.add_argument("--part", type=int, metavar="NUMBER", help="run only this part")
    every.add_argument("--list", action="store_true", help="show the parts and what has passed, and run nothing")
    start = every.add_mutually_exclusive_group()
    start.add_argument("--again", action="store_true", help="also run the tests that have passed")
    start.add_argument("--keep", action="store_true", help="also count the tests that passed before the code changed")
    commands.add_parser("turn", help="run the extra part of this commit")
    ci = commands.add_parser("ci", help="run the parts of every CI run, and the extra part of this commit")
    ci.add_argument("--until", type=float, required=True, help="when the extra part has to end, in seconds since 1970")
    commands.add_parser("durations", help="update tests/durations.tsv from the tests that have passed")
    return parser.parse_args()


def _suite() -> runs.Suite:
    print("collecting the tests (up to a minute)", flush=True)
    marks, durations = checkout.collect(), read_durations(DURATIONS)
    for fault in FAULTS:
        marks[fault.test].append("invariant")
    if never := only_in_soak(marks):
        sys.exit("\n".join(["error: only `make soak` runs these functions:", *never, "hint: leave one case unmarked"]))
    record = Record(checkout.ROOT / "build/passed", checkout.state_of_code())
    turns = count_turns(checkout.commit_times())
    return runs.Suite(divide(marks, durations), durations, record, int(checkout.commit(), 16), turns)


def _all(suite: runs.Suite, given: argparse.Namespace) -> bool:
    parts = [part for part in suite.parts if given.part in {None, part.number}]
    if not parts:
        sys.exit(f"error: invalid part {given.part}: there are {len(suite.parts)}\nhint: make test-all ARGS=--list")
    if given.list:
        runs.show(suite, keep=given.keep)
        return True
    if given.again:
        suite.record.forget(test for part in parts for test in part.tests)
    return runs.run_all(suite, parts, keep=given.keep)


def _update_durations(suite: runs.Suite) -> bool:
    measured = suite.record.passed(also_with_other_code=True)
    if not measured:
        sys.exit("error: no duration was measured\nhint: first run `make test-all`, or the part with your test")
    known = {**suite.durations, **measured}
    kept = {test: rounded(known[test]) for part in suite.parts for test in part.tests if test in known}
    write_durations(DURATIONS, kept)
    print(f"tests/durations.tsv has {len(kept)} tests, {len(kept.keys() & measured.keys())} of them measured here")
    for part in suite.parts:
        if missing := len(set(part.tests) - known.keys()):
            print(f"warning: {missing} tests of {part} have no duration; hint: make test-all PART={part.number}")
    return True


def main() -> bool:
    given = _arguments()
    suite = _suite()
    if given.command == "all":
        return _all(suite, given)
    if given.command == "ci":
        return runs.run_ci(suite, given.until)
    return runs.run_turn(suite) if given.command == "turn" else _update_durations(suite)


if __name__ == "__main__":
    try:
        sys.exit(0 if main() else 1)
    except KeyboardInterrupt:
        print("\ninterrupted; `make test-all` continues with the tests that have not passed", file=sys.stderr)
        sys.exit(130)
