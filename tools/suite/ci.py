"""Plans and runs CI: part 0, then tests of the changed areas, then the part whose turn it is.

The turn's time is reserved. The changed areas get what it leaves of `PLANNED_S`. Of part 0, `make test` runs on a
minimal Debian. This machine runs what has not passed there.
"""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from textwrap import fill

from tools.suite import checkout
from tools.suite.history import NAMING, PUSH_S, Commit, assumed_base, by_relevance, turn_of
from tools.suite.parts import (
    IMAGES_S,
    Case,
    file_of,
    fitting,
    folder_of,
    latest_starts,
    needs_images,
    ordered_files,
    seconds_of,
    slowness,
)
from tools.suite.runs import Suite, run

SETUP_S = 5 * 60  # the environments, the packages, lint, the manual and collecting the tests
DEBIAN_S = 2 * 60  # making the minimal Debian, and the files of tests that run both there and here
PLANNED_S = 55 * 60
LIMIT_S = 59 * 60  # no test starts that is expected to end later
STOP_S = 80 * 60  # a test that still runs then fails
_OF_COMPILED_CODE = "tests/postgres/wal"  # the minimal Debian has no compiler


@dataclass(frozen=True)
class Plan:
    first: Sequence[Case]
    changed: Sequence[Case]  # the most relevant first; the time decides how many of them run
    part: int
    turn: Sequence[Case]
    notes: Sequence[str]


def make_plan(
    parts: Sequence[Sequence[Case]], commits: Sequence[Commit], base: Commit | None, changed_lines: Mapping[str, int]
) -> Plan:
    """Plans the run of the last commit. ``base`` is the commit of the previous run, if that is known."""
    turn = turn_of(commits)
    others = [case for number, part in enumerate(parts) if number not in {0, turn.part} for case in part]
    tests = _rotated(parts[turn.part], commits[-1].time)
    return Plan(parts[0], by_relevance(others, changed_lines), turn.part, tests, _notes(commits, base))


def _rotated(cases: Sequence[Case], number: int) -> list[Case]:
    """Begins at another test for each number, so that a slow machine does not always leave out the same ones.

    A file that one worker runs keeps its order.
    """
    if not cases:
        return []
    start = number % len(cases)
    if (file := file_of(cases[start].name)) in ordered_files(cases):
        start = [file_of(case.name) for case in cases].index(file)
    return [*cases[start:], *cases[:start]]


def _notes(commits: Sequence[Commit], base: Commit | None) -> list[str]:
    """Says from where the changes count, and what keeps the parts in their order."""
    turn = turn_of(commits)
    if base is None:
        ends = time.strftime("%Y-%m-%d %H:%M UTC", time.gmtime(turn.began + PUSH_S))
        return [
            f"the changes count from {assumed_base(commits).name[:8]}, because CI_BASE names no earlier run",
            f"part {turn.part} keeps its turn for all commits before {ends}",
            f"hint: end an earlier push with: {_naming(turn.next_part)}",
        ]
    due = turn_of(commits[: commits.index(base) + 1]).next_part
    notes = [f"the changes count from {base.name[:8]}"]
    if turn.part != due:
        notes += [f"warning: part {due} is due, so some tests wait for more than ten runs", f"hint: {_naming(due)}"]
    return notes


def _naming(part: int) -> str:
    return f'git commit --allow-empty -m "{NAMING.format(part)}"'


def spare_s(first: Sequence[Case], turn: Sequence[Case], limit_s: float) -> float:
    """Returns how much of ``limit_s`` a run with these parts leaves, on a machine as fast as the recorded durations."""
    return limit_s - SETUP_S - DEBIAN_S - seconds_of(first) - seconds_of(turn)


def show_plan(plan: Plan) -> None:
    """Prints the steps of a run with their estimated minutes."""
    changed = fitting(plan.changed, spare_s(plan.first, plan.turn, PLANNED_S))
    steps = {
        "installing, lint and the manual": SETUP_S,
        "making a minimal Debian for `make test`, and what it skips": DEBIAN_S,
        f"part 0: {len(plan.first)} tests of `make test` and the invariants": seconds_of(plan.first),
        f"changed areas: {len(changed)} of their {len(plan.changed)} further tests": seconds_of(changed),
        f"part {plan.part}: {len(plan.turn)} tests": seconds_of(plan.turn),
    }
    print("minutes  step")
    for step, seconds in (steps | {"in all": sum(steps.values())}).items():
        print(f"{seconds / 60:7.1f}  {step}")
    print()
    if areas := Counter(folder_of(case.name).removeprefix("tests/") for case in changed):
        print(fill("changed areas: " + ", ".join(f"{area} ({count})" for area, count in areas.most_common()), 80))
    print(*plan.notes, sep="\n", flush=True)


def _left_by_debian(first: Sequence[Case], passed: Collection[str]) -> list[Case]:
    """Returns the tests of part 0 for this machine. A file stays whole, because a test may continue an earlier one."""
    files = {file_of(case.name) for case in first if case.name not in passed}
    return [case for case in first if file_of(case.name) in files or folder_of(case.name) == _OF_COMPILED_CODE]


def run_ci(suite: Suite, plan: Plan, began: float, on_debian: Mapping[str, float] | None) -> bool:
    """Runs a plan, and stops at a failure. ``began`` is when the run began, in seconds since 1970.

    ``on_debian`` has the seconds of the tests that have passed on the minimal Debian, or is None after a failure there.
    """
    suite.record.forget(case.name for case in plan.first)
    if on_debian is None:
        print("\nerror: `make test` has failed on a minimal Debian\nhint: make minimal-debian ARGS=test")
        return _failed(plan)
    suite.record.add(on_debian)
    show_plan(plan)
    stop_at = began + STOP_S
    if not run(suite, "part 0", _left_by_debian(plan.first, on_debian), stop_at=stop_at):
        return _failed(plan)
    factor = slowness(plan.first, suite.record.passed(also_with_other_code=True))
    print(f"\npart 0 ended after {(time.time() - began) / 60:.0f} minutes; times are now estimated {factor:.2f}-fold")

    def run_until(end: float, title: str, cases: Sequence[Case]) -> bool:
        return run(suite, title, cases, latest_starts=latest_starts(cases, end, factor), stop_at=stop_at)

    # The turn's images are built first, because their time is the least certain.
    if not checkout.prepare(plan.turn, stop_at):
        return _failed(plan)
    changed_end = began + PLANNED_S - factor * (seconds_of(plan.turn) - IMAGES_S * needs_images(plan.turn))
    changed = fitting(plan.changed, (changed_end - time.time()) / factor)
    if not (checkout.prepare(changed, stop_at) and run_until(changed_end, "changed areas", changed)):
        return _failed(plan)
    # The choice is made in the plan's order, because pytest gets the same tests last in every run.
    left_s = (began + LIMIT_S - time.time()) / factor + IMAGES_S * needs_images(plan.turn)
    turn = plan.turn if seconds_of(plan.turn) <= left_s else fitting(plan.turn, left_s)
    suite.record.forget(case.name for case in plan.turn)
    if not run_until(began + LIMIT_S, f"part {plan.part}", turn):
        return _failed(plan)
    passed = suite.record.passed(also_with_other_code=True)
    ran = sum(case.name in passed for case in changed)
    print(f"\n{ran} of the {len(plan.changed)} further tests of the changed areas ran; the others have their turn")
    if left := sorted(case.name for case in plan.turn if case.name not in passed):
        print(f"warning: {len(left)} tests of part {plan.part} miss their turn:", *left, sep="\n  ")
        print("hint: this machine is too slow for them, or cannot run them;")
        print(f"      run them with: make test-all PART={plan.part}")
    print(*plan.notes, sep="\n")
    return True


def _failed(plan: Plan) -> bool:
    print(f"\nerror: CI has failed, so part {plan.part} has not had its turn")
    print(f"hint: after the correction, run: {_naming(plan.part)}")
    return False
