"""tools/suite puts every test into one part, resumes a run, and leaves tests out of CI only for lack of time."""

from __future__ import annotations

import time
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st
from tools.suite import checkout, runs
from tools.suite.parts import (
    EXTRA,
    PART_S,
    QUICK,
    QUICKEST_S,
    TURN_S,
    Part,
    count_turns,
    divide,
    fitting,
    only_in_soak,
    quickest,
    slowness,
    turn_of,
)
from tools.suite.record import Record, read_durations

from tests.support import ROOT

NAMES = st.builds("tests/test_{}.py::test_it[{}]".format, st.integers(0, 5), st.integers(0, 20))
MARKS = st.sets(st.sampled_from(["slow", "scenarios", "podman", "soak"]))
EXTRAS = [f"tests/test_b.py::test_extra[{number}]" for number in range(10)]
TESTS = {"tests/test_a.py::test_quick": [], "tests/test_a.py::test_long": ["slow", "invariant"]} | dict.fromkeys(
    EXTRAS, ("slow",)
)
DURATIONS = dict.fromkeys(TESTS, 60.0)


@given(st.dictionaries(NAMES, st.tuples(MARKS, st.integers(0, 5000)), max_size=60))
def test_each_test_but_the_further_seeds_is_in_exactly_one_part(tests) -> None:
    marks = {name: its for name, (its, _) in tests.items()}
    parts = divide(marks, {name: seconds for name, (_, seconds) in tests.items()})
    assert sorted(test for part in parts for test in part.tests) == sorted(n for n in marks if "soak" not in marks[n])
    assert all(bool({"slow", "scenarios"} & marks[test]) == part.kind.extra for part in parts for test in part.tests)


def test_the_extra_parts_are_short_and_each_has_its_turn() -> None:
    marks = {f"tests/test_{number:03}.py::test_it": ["slow"] for number in range(200)}
    parts = divide(marks, dict.fromkeys(marks, PART_S * EXTRA.workers / 45))
    assert [len(part.tests) for part in parts] == pytest.approx([40] * 5, abs=1)
    assert {turn_of(parts, turns) for turns in range(5)} == set(parts)


@given(st.lists(st.tuples(st.integers(0, 100 * TURN_S), st.lists(st.integers(0, TURN_S - 1)))))
def test_no_push_skips_a_turn_whatever_its_commits_and_the_pause_before_it(pushes) -> None:
    history = [0]
    for pause_s, offsets in pushes:
        before = count_turns(history)
        history += [history[-1] + pause_s + offset for offset in sorted([0, *offsets])]
        assert count_turns(history) - before in ({1} if pause_s >= TURN_S else {0, 1})


def test_the_turns_go_on_without_any_pause() -> None:
    assert count_turns(range(0, 5 * TURN_S, 60)) == 5


def test_make_test_keeps_the_whole_files_with_the_quickest_tests_and_the_new_ones() -> None:
    room_s = QUICKEST_S * QUICK.workers
    many = {f"many.py::test[{number}]": room_s / 100 for number in range(70)}
    durations = {"few.py::test_slow": room_s / 2, "few.py::test_quick": 0, **many}
    assert quickest([*durations, "new.py::test"], durations) == {*many, "new.py::test"}


def test_a_function_whose_cases_are_all_further_seeds_is_found() -> None:
    marks = {"a.py::test_some[1]": [], "a.py::test_some[2]": ["soak"], "a.py::test_none[1]": ["soak", "slow"]}
    assert only_in_soak(marks) == ["a.py::test_none"]


def test_a_part_shrinks_to_the_time_and_not_always_by_the_same_tests() -> None:
    part = Part(1, EXTRA, tuple(EXTRAS))
    assert fitting(part, DURATIONS, 200, 0) == EXTRAS
    assert fitting(part, DURATIONS, 59, 0) == fitting(part, DURATIONS, -5, 0) == []
    choices = [fitting(part, DURATIONS, 60, commit) for commit in range(10)]
    assert {len(each) for each in choices} == {EXTRA.workers}
    assert {test for each in choices for test in each} == set(EXTRAS)


def test_a_fast_machine_gets_no_more_time_than_was_recorded() -> None:
    assert slowness({"a": 30, "new": 500}, {"a": 10, "gone": 5}) == 3
    assert slowness({"a": 5}, {"a": 10}) == slowness({}, {}) == 1


def test_a_line_that_was_cut_off_is_no_pass(tmp_path: Path) -> None:
    (tmp_path / "record").write_text("1.5\ta::test_one\n2.0\ta::test")
    assert read_durations(tmp_path / "record") == {"a::test_one": 1.5}


class Machine:
    """Takes the place of pytest, whose side of the options test_ci_rules.py tests."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.seconds = 60
        self.failing: set[str] = set()
        self.ran: list[str] = []

    def run_tests(self, _kind, lines, record: Path, *_options, within_s=None) -> bool:
        tests = [line.partition("\t")[0] for line in lines]
        self.ran += tests
        with record.open("a") as file:
            file.writelines(f"{self.seconds}\t{test}\n" for test in tests if test not in self.failing)
        return not self.failing & set(tests)

    def suite(self, code: str = "first") -> runs.Suite:
        self.ran = []
        return runs.Suite(divide(TESTS, DURATIONS), DURATIONS, Record(self.folder, code), 0, 0)

    def run_all(self, code: str = "first", *, keep: bool = False) -> bool:
        suite = self.suite(code)
        return runs.run_all(suite, suite.parts, keep=keep)


@pytest.fixture
def machine(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Machine:
    made = Machine(tmp_path)
    monkeypatch.setattr(checkout, "run_tests", made.run_tests)
    monkeypatch.setattr(checkout, "prepare", lambda *_: True)
    monkeypatch.setattr(checkout, "has_changed", lambda _: False)
    return made


def test_a_run_continues_with_what_has_not_passed_with_this_code(machine: Machine, capsys) -> None:
    machine.failing = {"tests/test_a.py::test_long"}
    assert not machine.run_all()
    assert machine.ran == list(TESTS)
    assert not machine.run_all()
    assert machine.ran == ["tests/test_a.py::test_long"]
    assert "1 of 12 tests are still to run" in capsys.readouterr().out

    machine.failing = set()
    assert machine.run_all("second", keep=True)
    assert machine.ran == ["tests/test_a.py::test_long"]
    assert "All 12 tests of 3 functions have passed: 11 with first, 1 with second." in capsys.readouterr().out
    assert machine.run_all("third")
    assert machine.ran == list(TESTS)


def test_a_pass_with_earlier_code_does_not_hide_a_failure(machine: Machine) -> None:
    assert machine.run_all()
    machine.failing = {EXTRAS[0]}
    assert not machine.run_all("second")
    assert not machine.run_all("third", keep=True)
    assert machine.ran == [EXTRAS[0]]


def test_a_pass_while_the_code_changed_does_not_count_for_the_commit(machine: Machine, monkeypatch, capsys) -> None:
    monkeypatch.setattr(checkout, "has_changed", lambda _: True)
    assert not machine.run_all()
    assert "12 of them have passed with other code" in capsys.readouterr().out
    assert machine.run_all(keep=True)
    assert machine.ran == []


def test_all_tests_continue_after_a_ci_run_and_keep_their_results_in_the_next(machine: Machine) -> None:
    assert runs.run_ci(machine.suite(), 0)
    assert machine.run_all()
    assert machine.ran == EXTRAS
    assert runs.run_ci(machine.suite(), 0)
    assert machine.run_all()
    assert machine.ran == []


def test_a_ci_run_warns_if_it_has_no_time_for_extra_tests(machine: Machine, capsys) -> None:
    assert runs.run_ci(machine.suite(), time.time() + 3600)
    assert "warning" not in capsys.readouterr().out
    assert runs.run_ci(machine.suite(), time.time() - 3600)
    assert "minutes after the planned end" in capsys.readouterr().out


def test_a_command_that_overruns_is_killed() -> None:
    with pytest.raises(TimeoutError):
        checkout._succeeds(["sh", "-c", "tail -f /dev/null; true"], 0)


def test_the_durations_of_the_extra_tests_are_recorded() -> None:
    assert len(read_durations(ROOT / "tests/durations.tsv")) > 300


@pytest.mark.parametrize(("seconds", "extras"), [(60, 10), (240, 3), (600, 0)])
def test_a_slow_machine_names_the_tests_that_it_left(machine: Machine, capsys, seconds: int, extras: int) -> None:
    machine.seconds = seconds
    assert runs.run_ci(machine.suite(), time.time() + 310)
    assert machine.ran == list(TESTS)[: 2 + extras]
    assert [line.strip() for line in capsys.readouterr().out.splitlines() if line.startswith("  ")] == EXTRAS[extras:]


@pytest.mark.parametrize("test", ["tests/test_a.py::test_quick", EXTRAS[0]])
def test_a_test_that_has_passed_before_can_fail_ci(machine: Machine, test: str) -> None:
    assert machine.run_all()
    machine.failing = {test}
    assert not runs.run_ci(machine.suite(), time.time() + 3600)
