"""Runs the tests in parts. The targets test-all, test-plan and durations of the Makefile, and .ci/run, call it."""

from __future__ import annotations

import argparse
import os
import sys
from concurrent.futures import ThreadPoolExecutor

from tools.suite import checkout, ci, minimal_debian, runs
from tools.suite.history import assumed_base
from tools.suite.parts import STARTS
from tools.suite.record import Record, read_durations, rounded, write_durations

_PARTS = range(1 + len(STARTS))


def _arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m tools.suite", description=__doc__)
    commands = parser.add_subparsers(dest="command", required=True)
    every = commands.add_parser("all", help="run each test that has not passed with this code; a skip fails")
    every.add_argument("--part", type=int, choices=_PARTS, metavar="NUMBER", help="run only this part")
    every.add_argument("--list", action="store_true", help="show the parts and what has passed, and run nothing")
    start = every.add_mutually_exclusive_group()
    start.add_argument("--again", action="store_true", help="also run the tests that have passed")
    start.add_argument("--keep", action="store_true", help="also count the tests that passed before the code changed")
    commands.add_parser("plan", help="show what CI runs for this commit, and run nothing")
    run = commands.add_parser("ci", help="run part 0, tests of the changed areas, and the part whose turn it is")
    run.add_argument("--began", type=float, required=True, help="when the run began, in seconds since 1970")
    commands.add_parser("durations", help="update tests/durations.tsv from the tests that have passed")
    return parser.parse_args()


def _suite() -> runs.Suite:
    return runs.Suite(checkout.parts(), Record(checkout.ROOT / "build/passed", checkout.state_of_code()))


def _ci(began: float) -> bool:
    """Collects the tests while the minimal Debian is made, because each uses only one core."""
    with ThreadPoolExecutor() as pool:
        collecting = pool.submit(_suite)
        on_debian = minimal_debian.run_quickest(began + ci.STOP_S)
    suite = collecting.result()
    return ci.run_ci(suite, _plan(suite), began, on_debian)


def _plan(suite: runs.Suite) -> ci.Plan:
    commits = checkout.commits()
    if not commits:
        sys.exit("error: CI needs the history, but this is no git repository\nhint: make test-all")
    known = checkout.common_ancestor(os.environ.get("CI_BASE", ""))
    base = next((commit for commit in commits if commit.name == known), None)
    return ci.make_plan(suite.parts, commits, base, checkout.changed_lines((base or assumed_base(commits)).name))


def _all(suite: runs.Suite, given: argparse.Namespace) -> bool:
    numbers = [number for number in _PARTS if given.part in {None, number}]
    if given.list:
        runs.show(suite, keep=given.keep)
        return True
    if given.again:
        suite.record.forget(case.name for number in numbers for case in suite.parts[number])
    return runs.run_all(suite, numbers, keep=given.keep)


def _update_durations(suite: runs.Suite) -> bool:
    measured = suite.record.passed(also_with_other_code=True)
    if not measured:
        sys.exit("error: no duration was measured\nhint: first run `make test-all`, or the part with your test")
    known = read_durations(checkout.DURATIONS) | measured
    kept = {case.name: rounded(known[case.name]) for part in suite.parts for case in part if case.name in known}
    write_durations(checkout.DURATIONS, kept)
    print(f"tests/durations.tsv has {len(kept)} tests, {len(kept.keys() & measured.keys())} of them measured here")
    for number, part in enumerate(suite.parts):
        if missing := sum(case.name not in known for case in part):
            print(f"warning: {missing} tests have no duration; hint: make test-all PART={number}")
    return True


def main() -> bool:
    given = _arguments()
    print("collecting the tests (up to a minute)", flush=True)
    if given.command == "ci":
        return _ci(given.began)
    suite = _suite()
    if given.command == "all":
        return _all(suite, given)
    if given.command == "plan":
        ci.show_plan(_plan(suite))
        return True
    return _update_durations(suite)


if __name__ == "__main__":
    try:
        sys.exit(0 if main() else 1)
    except KeyboardInterrupt:
        print("\ninterrupted; `make test-all` continues with the tests that have not passed", file=sys.stderr)
        sys.exit(130)
