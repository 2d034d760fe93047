"""CI ends within an hour and runs every test in ten runs; `make test-all` continues where it has stopped."""

from __future__ import annotations

import subprocess
import time
from collections.abc import Sequence
from pathlib import Path
from types import MappingProxyType, SimpleNamespace

import pytest
from hypothesis import given
from hypothesis import strategies as st
from tools.suite import checkout, ci, history, runs
from tools.suite.history import NAMING, PUSH_S, Commit, assumed_base, by_relevance, turn_of
from tools.suite.parts import (
    CONTAINERS,
    IMAGES_S,
    QUICK,
    QUICKEST_S,
    SLOW,
    Case,
    batches,
    divide,
    fitting,
    latest_starts,
    needs_images,
    only_in_soak,
    quickest,
    seconds_of,
    slowness,
)
from tools.suite.record import Record, read_durations

from tests.project.invariants.deliberate_faults import FAULTS
from tests.support import ROOT
from tests.support.storage.sftp_servers import system_program

TEN = list(range(1, 11))
FOLDERS = st.sampled_from(["cli", "protect/guard", "features/undo", "service", "system/containers", "system/life"])
NAMES = st.builds("tests/{}/test_{}.py::test_it[{}]".format, FOLDERS, st.sampled_from("apz"), st.integers(0, 5))
TESTS = st.dictionaries(
    NAMES, st.tuples(st.sets(st.sampled_from(["slow", "scenarios", "podman", "soak"])), st.integers(0, 5000))
)
# A push is the pause before it, from a second to a week, and the times of its commits after the first.
PUSHES = st.tuples(st.integers(1, 600) | st.integers(1, 7 * 86400), st.lists(st.integers(0, PUSH_S - 1), max_size=20))


def slow(name: str, seconds: float) -> Case:
    return Case(f"tests/{name}", SLOW, seconds)


def parts_of(tests) -> dict[str, list[int]]:
    marks, durations = ({name: each[column] for name, each in tests.items()} for column in (0, 1))
    parts = divide(marks, durations, [])
    return {name: [n for n, part in enumerate(parts) for case in part if case.name == name] for name in tests}


def pushed(commits: Sequence[Commit], pause_s: int, offsets: Sequence[int]) -> list[Commit]:
    times = [commits[-1].time + pause_s + offset for offset in sorted([0, *offsets])]
    return [*commits, *(Commit(str(len(commits) + n), at, "work") for n, at in enumerate(times))]


@pytest.mark.slow
def test_ten_runs_have_room_for_all_tests_of_this_checkout(request: pytest.FixtureRequest) -> None:
    first, *parts = checkout.parts()
    assert len(parts) == 10
    assert {request.node.nodeid, *(fault.test for fault in FAULTS)} <= {case.name for case in first}
    assert ci.SETUP_S + seconds_of(first) <= 16 * 60, "hint: make the tests of the invariants quicker"
    spare = {number: ci.spare_s(first, part, ci.LIMIT_S) // 60 for number, part in enumerate(parts, start=1)}
    assert min(spare.values()) >= 0, f"spare minutes: {spare}\nhint: move a start in STARTS of tools/suite/parts.py"


@given(TESTS)
def test_each_test_but_the_further_seeds_is_in_exactly_one_part(tests) -> None:
    assert all(len(numbers) == ("soak" not in tests[name][0]) for name, numbers in parts_of(tests).items())


@given(TESTS, TESTS)
def test_other_tests_and_new_durations_move_no_test_into_another_turn(tests, others) -> None:
    before = parts_of(tests)
    after = parts_of(others | {name: (marks, 2 * seconds + 1) for name, (marks, seconds) in tests.items()})
    assert all(before[name] == after[name] or [0] in (before[name], after[name]) for name in tests)


def test_a_new_test_is_expected_to_take_as_long_as_its_neighbours() -> None:
    marks = {"a/old.py::one": ["slow"], "a/old.py::two": ["slow"], "a/old.py::quick": [], "a/new.py::it": ["slow"]}
    parts = divide(marks, {"a/old.py::one": 200, "a/old.py::two": 400, "a/old.py::quick": 1}, [])
    assert Case("a/new.py::it", SLOW, 300) in [case for part in parts for case in part]


@given(st.lists(PUSHES, max_size=30))
def test_no_push_skips_a_part_whatever_its_commits_and_the_pause_before_it(pushes) -> None:
    commits = [Commit("0", 0, "first")]
    for pause_s, offsets in pushes:
        before, commits = turn_of(commits), pushed(commits, pause_s, offsets)
        assert turn_of(commits).part in {before.next_part, before.part if pause_s < PUSH_S else None}


def test_the_turns_go_on_without_any_pause() -> None:
    commits = [Commit(str(at), at, "work") for at in range(0, 10 * PUSH_S, 600)]
    assert sorted(turn_of(commits[: count + 1]).part for count in range(0, len(commits), PUSH_S // 600)) == TEN


@given(st.lists(st.tuples(PUSHES, st.sampled_from([1, 1, 5])), min_size=10, max_size=25))
def test_any_ten_runs_have_all_parts_if_each_hint_is_followed(pushes) -> None:
    """Some pushes have up to five times the hours that the rule allows."""
    commits, ran = [Commit("0", 0, "first")], []
    for (pause_s, offsets), stretch in pushes:
        base, commits = commits[-1], pushed(commits, pause_s, [stretch * offset for offset in offsets])
        hint = ci.make_plan([[]] * 11, commits, base, {}).notes[-1]
        if hint.startswith("hint: git commit"):
            commits.append(Commit(str(len(commits)), commits[-1].time, hint.split('"')[1]))
        assert len(ci.make_plan([[]] * 11, commits, base, {}).notes) == 1
        ran.append(ci.make_plan([[]] * 11, commits, None, {}).part)
    assert all(sorted(ran[start : start + 10]) == TEN for start in range(len(ran) - 9))


@given(st.lists(PUSHES, min_size=1, max_size=5))
def test_the_assumed_base_precedes_the_whole_push(pushes) -> None:
    commits = [Commit("0", 0, "first")]
    for push in pushes:
        earlier, commits = commits, pushed(commits, *push)
        assert assumed_base(commits) in earlier
        assert push[0] <= PUSH_S or assumed_base(commits) == earlier[-1]


def test_git_gives_the_turn_and_the_changes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def git(*arguments: str) -> None:
        identity = ["-c", "user.name=Test", "-c", "user.email=test@example.org", "-c", "commit.gpgsign=false"]
        subprocess.run([system_program("git"), *identity, *arguments], cwd=tmp_path, check=True, capture_output=True)

    monkeypatch.setattr(checkout, "ROOT", tmp_path)
    git("init")
    git("commit", "--allow-empty", "--allow-empty-message", "-m", "")
    (tmp_path / "a b.py").write_text("one\ntwo\n")
    (tmp_path / "picture").write_bytes(b"\0")
    git("add", ".")
    git("commit", "-m", NAMING.format(7))
    git("commit", "--allow-empty", "-m", NAMING.format(11))
    commits = checkout.commits()
    assert turn_of(commits).part == 7
    assert checkout.changed_lines(commits[0].name) == {"a b.py": 2, "picture": 1}
    assert [checkout.common_ancestor(each) for each in ("HEAD~2", "", "0" * 40)] == [commits[0].name, "", ""]


@pytest.mark.parametrize(
    ("path", "folders"),
    [
        ("src/threefold/protect/guard/run.py", {"protect/guard", "system/simulation"}),
        ("src/threefold/features/undo/deep/er.py", {"features/undo"}),
        ("src/threefold_crm/api/api_router.py", {"crm/api"}),
        ("tests/features/undo/conftest.py", {"features/undo"}),
        ("docs/howto/odoo.md", {"project/docs"}),
        ("tests/README.md", {"project/docs"}),
        ("LICENSE", set()),
    ],
)
def test_a_changed_file_selects_the_tests_of_its_areas(path: str, folders: set[str]) -> None:
    every = ("protect/guard", "features/undo", "system/simulation", "crm/api", "project/docs")
    cases = {slow(f"{folder}/test_a.py::test_it", 10): folder for folder in every}
    assert {cases[case] for case in by_relevance(cases, {path: 1})} == folders


def test_the_table_of_areas_names_existing_paths() -> None:
    paths = [*history._FURTHER, *(path for paths in history._FURTHER.values() for path in paths)]
    assert [path for path in paths if not (ROOT / path).exists()] == []


def test_the_areas_share_the_time_by_their_changed_lines_and_a_changed_test_comes_first() -> None:
    much, little = ([slow(f"{area}/test_a.py::test_it[{n}]", 10) for n in range(50)] for area in ("ui", "kernel"))
    changed = slow("kernel/test_b.py::test_it", 40)
    lines = {"src/threefold/ui/a.py": 300, "src/threefold/kernel/a.py": 50, "tests/kernel/test_b.py": 50}
    chosen = set(by_relevance([*little, *much, changed], lines)[:41])
    assert (len(chosen & set(much)), len(chosen & set(little)), changed in chosen) == (30, 10, True)


def test_a_test_that_does_not_fit_leaves_its_time_to_later_ones() -> None:
    container, long = Case("tests/a.py::test_it", CONTAINERS, 1), slow("b.py::long", 400)
    short = [slow(f"b.py::{number}", 100) for number in range(20)]
    sharing = [slow("c.py::starts_the_servers", 10), slow("c.py::uses_them", 0)]
    assert fitting([container, long, *short, *sharing], seconds_of(short[:9])) == short[:9]
    assert fitting(short, -5) == []


@pytest.mark.parametrize("count", [0, 1, 2, 30])
def test_each_worker_begins_with_one_of_the_longest_tests(count: int) -> None:
    long, short = [slow(f"z.py::{s}", s) for s in (700, 800, 900)], [slow(f"a.py::{n}", 5) for n in range(count)]
    pending = batches([*short, *long])[SLOW]
    assert [case for case in pending if case in short] == short
    assert set(pending[: SLOW.workers]) == set(long)


def test_a_short_file_keeps_its_order_although_a_later_test_is_longer() -> None:
    cases = [slow("a.py::first", 5), slow("a.py::second", 100), slow("b.py::only", 50)]
    for at in range(len(cases)):
        assert batches(ci._rotated(cases, at))[SLOW] == cases


def test_no_test_of_a_short_file_runs_without_the_earlier_ones() -> None:
    cases = [slow("a.py::first", 5), slow("a.py::long", 200), slow("a.py::last", 5)]
    assert fitting(cases, 100) == cases[:1]
    assert list(latest_starts(cases, 1000, 1).values()) == [995, 800, 800]


def test_make_test_keeps_the_whole_files_with_the_quickest_tests_and_the_new_ones() -> None:
    room_s = QUICKEST_S * QUICK.workers
    many = {f"many.py::test[{number}]": room_s / 100 for number in range(70)}
    durations = {"few.py::test_slow": room_s / 2, "few.py::test_quick": 0, **many}
    assert quickest([*durations, "new.py::test"], durations) == {*many, "new.py::test"}


def test_a_function_whose_cases_are_all_further_seeds_is_found() -> None:
    marks = {"a.py::test_some[1]": [], "a.py::test_some[2]": ["soak"], "a.py::test_none[1]": ["soak", "slow"]}
    assert only_in_soak(marks) == ["a.py::test_none"]


def test_a_line_that_was_cut_off_is_no_pass(tmp_path: Path) -> None:
    (tmp_path / "record").write_text("1.5\ta::test_one\n2.0\ta::test")
    assert read_durations(tmp_path / "record") == {"a::test_one": 1.5}


def test_a_fast_machine_gets_no_more_time_than_was_recorded() -> None:
    assert slowness([slow("a", 10), slow("skipped", 5)], {"tests/a": 30, "tests/other": 500}) == 3
    assert slowness([slow("a", 10)], {"tests/a": 5}) == slowness([], {}) == 1


FIRST = [Case("tests/test_a.py::test_quick", QUICK, 180), slow("test_a.py::test_invariant", 200)]
# Each part takes 31 minutes, and has a test of 16. Part 3 has containers instead.
PARTS = [
    FIRST,
    *([slow(f"area{part}/test_a.py::test_it[{n}]", 60 if n else 960) for n in range(75)] for part in TEN),
]
PARTS[3] = [Case(f"tests/area3/test_{n}.py::test_it", CONTAINERS, 960 if n < 2 else 400) for n in range(4)]
NAMES_OF = [[case.name for case in part] for part in PARTS]
EVERYWHERE = {f"src/threefold/area{part}/a.py": 100 for part in TEN}


class Machine:
    """Takes the place of the clock and of pytest, whose side of the options test_ci_rules.py tests."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.now = 0.0
        self.factors = dict.fromkeys((QUICK, SLOW, CONTAINERS), 1.0)
        self.failing: set[str] = set()
        self.ran: list[str] = []

    def prepare(self, cases: Sequence[Case], _stop_at: float = 0) -> bool:
        self.now += IMAGES_S * needs_images(cases) * self.factors[CONTAINERS]
        return True

    def run_tests(self, kind, lines, record: Path, *_options, stop_at: float) -> bool:
        expected = {case.name: case.seconds for part in PARTS for case in part}
        workers = [self.now + 20] * kind.workers
        for test, latest_start in (line.split("\t") for line in lines):
            workers.sort()
            if workers[0] <= float(latest_start):
                seconds = expected[test] * self.factors[kind]
                workers[0] += seconds
                self.ran.append(test)
                with record.open("a") as file:
                    file.write("" if test in self.failing else f"{seconds}\t{test}\n")
        self.now = max(workers)
        return not self.failing & {line.split("\t")[0] for line in lines}

    def suite(self, code: str = "first") -> runs.Suite:
        self.ran = []
        return runs.Suite(PARTS, Record(self.folder, code))

    def run_all(self, code: str = "first", *, keep: bool = False) -> bool:
        return runs.run_all(self.suite(code), range(len(PARTS)), keep=keep)

    def run_ci(self, part: int, changed_lines=EVERYWHERE, at: int = 0, on_debian=MappingProxyType({})) -> bool:
        self.now = ci.SETUP_S * self.factors[QUICK]
        plan = ci.make_plan(PARTS, [Commit("head", at, NAMING.format(part))], None, changed_lines)
        return ci.run_ci(self.suite(), plan, 0, on_debian)


@pytest.fixture
def machine(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Machine:
    made = Machine(tmp_path)
    monkeypatch.setattr(checkout, "run_tests", made.run_tests)
    monkeypatch.setattr(checkout, "prepare", made.prepare)
    monkeypatch.setattr(checkout, "has_changed", lambda _: False)
    monkeypatch.setattr(ci, "time", SimpleNamespace(time=lambda: made.now, gmtime=time.gmtime, strftime=time.strftime))
    return made


@pytest.mark.parametrize("factor", [0.6, 1, 1.3])
@pytest.mark.parametrize("part", [1, 3])
def test_a_push_that_changes_every_area_leaves_the_turn_its_time(machine: Machine, capsys, part, factor) -> None:
    machine.factors = dict.fromkeys(machine.factors, factor)
    assert machine.run_ci(part)
    changed = machine.ran[len(FIRST) : -len(PARTS[part])]
    assert machine.ran[: len(FIRST)] == NAMES_OF[0]
    assert sorted(machine.ran[-len(PARTS[part]) :]) == sorted(NAMES_OF[part])
    assert len({test.split("/")[1] for test in changed}) >= {0.6: 1, 1: 8, 1.3: 0}[factor]
    assert machine.now <= ci.LIMIT_S
    assert "warning" not in capsys.readouterr().out


def test_changed_areas_that_take_longer_than_expected_end_in_time(machine: Machine, monkeypatch) -> None:
    monkeypatch.setattr(ci, "fitting", lambda cases, _: [case for case in cases if case.kind == SLOW])
    assert machine.run_ci(1)
    assert set(NAMES_OF[1]) <= set(machine.ran)


def test_a_slow_machine_ends_in_time_and_names_the_tests_that_miss_their_turn(machine: Machine, capsys) -> None:
    machine.factors = dict.fromkeys(machine.factors, 1.6)
    missed = []
    for at in (0, 40):
        assert machine.run_ci(1, at=at)
        assert machine.now <= ci.LIMIT_S
        named = capsys.readouterr().out.partition("miss their turn:")[2].partition("hint:")[0].split()
        assert set(named) == set(NAMES_OF[1]) - set(machine.ran) != set()
        missed.append(set(named))
    assert not missed[0] & missed[1]


@pytest.mark.parametrize("part", [0, 1, 2], ids=["part 0", "the turn", "a changed area"])
def test_a_failure_ends_the_run_also_if_the_test_has_passed_before(machine: Machine, capsys, part: int) -> None:
    assert machine.run_all()
    machine.failing = {NAMES_OF[part][0 if part == 0 else 1]}
    assert not machine.run_ci(1)
    assert (NAMES_OF[1][0] in machine.ran) == (part == 1)
    assert part != 0 or machine.ran == NAMES_OF[0][:1]
    assert capsys.readouterr().out.endswith('git commit --allow-empty -m "ci: run part 1"\n')


def test_a_failure_on_the_minimal_debian_ends_the_run(machine: Machine, capsys) -> None:
    assert not machine.run_ci(1, on_debian=None)
    assert (machine.ran, "hint: make minimal-debian" in capsys.readouterr().out) == ([], True)


def test_this_machine_runs_each_file_with_a_test_that_has_not_passed_on_the_minimal_debian(machine: Machine) -> None:
    names = ["b.py::passes", "c.py::passes", "c.py::skips", "d.py::invariant", "postgres/wal/e.py::passes"]
    first = [Case(f"tests/{name}", QUICK, 1) for name in names]
    left = ci._left_by_debian(first, [case.name for case in first if case.name.endswith("passes")])
    assert left == first[1:]

    assert machine.run_ci(1, {}, on_debian=dict.fromkeys(NAMES_OF[0], 1.0))
    assert sorted(machine.ran) == sorted(NAMES_OF[1])
    assert set(NAMES_OF[0]) <= machine.suite().record.passed().keys()


def test_all_tests_continue_with_what_has_not_passed_with_this_code(machine: Machine, capsys) -> None:
    every = sorted(name for names in NAMES_OF for name in names)
    machine.failing = {NAMES_OF[1][0]}
    assert not machine.run_all()
    assert sorted(machine.ran) == every
    assert not machine.run_all()
    assert machine.ran == NAMES_OF[1][:1]
    assert "1 of 681 tests are still to run" in capsys.readouterr().out

    machine.failing = set()
    assert machine.run_all("second", keep=True)
    assert machine.ran == NAMES_OF[1][:1]
    assert "All 681 tests of 15 functions have passed: 680 with first, 1 with second." in capsys.readouterr().out
    assert machine.run_all("third")
    assert sorted(machine.ran) == every


def test_a_pass_with_earlier_code_does_not_hide_a_failure(machine: Machine) -> None:
    assert machine.run_all()
    machine.failing = {NAMES_OF[10][0]}
    assert not machine.run_all("second")
    assert not machine.run_all("third", keep=True)
    assert machine.ran == NAMES_OF[10][:1]


def test_a_pass_while_the_code_changed_does_not_count_for_the_commit(machine: Machine, monkeypatch, capsys) -> None:
    monkeypatch.setattr(checkout, "has_changed", lambda _: True)
    assert not machine.run_all()
    assert "681 of them have passed with other code" in capsys.readouterr().out
    assert machine.run_all(keep=True)
    assert machine.ran == []


def test_all_tests_continue_after_a_ci_run_and_keep_their_results_in_the_next(machine: Machine) -> None:
    assert machine.run_ci(1, {})
    assert machine.run_all()
    assert set(machine.ran) == {name for names in NAMES_OF[2:] for name in names}
    assert machine.run_ci(2, {})
    assert machine.run_all()
    assert machine.ran == []


def test_a_command_that_overruns_is_killed() -> None:
    assert not checkout.succeeds(["tail", "-f", "/dev/null"], 0)
