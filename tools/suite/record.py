"""Reads and writes the durations of tests, and keeps those that have passed, so that a run can be resumed."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from pathlib import Path


def read_durations(path: Path) -> dict[str, float]:
    """Reads lines of seconds, a tab and a test. A last line that an interruption has cut off is ignored."""
    lines = path.read_text().split("\n")[:-1] if path.exists() else []
    return {test: float(seconds) for seconds, _, test in (line.partition("\t") for line in lines)}


def write_durations(path: Path, durations: Mapping[str, float]) -> None:
    path.write_text("".join(f"{seconds:g}\t{test}\n" for test, seconds in sorted(durations.items())))


def rounded(seconds: float) -> float:
    """Drops the digits that differ in every run: 12.3 becomes 12, 1.23 becomes 1.2, and 0.123 becomes 0.12."""
    return round(seconds, 0 if seconds >= 10 else 1 if seconds >= 1 else 2)


class Record:
    """A folder with the tests that have passed: one file for each state of the code, to which pytest appends."""

    def __init__(self, folder: Path, code: str) -> None:
        self._folder = folder
        self.code = code
        self.file = folder / f"{code}.tsv"
        folder.mkdir(parents=True, exist_ok=True)

    def by_code(self) -> dict[str, dict[str, float]]:
        return {path.stem: read_durations(path) for path in sorted(self._folder.glob("*.tsv"))}

    def passed(self, *, also_with_other_code: bool = False) -> dict[str, float]:
        if not also_with_other_code:
            return read_durations(self.file)
        return {test: seconds for passed in self.by_code().values() for test, seconds in passed.items()}

    def add(self, passed: Mapping[str, float]) -> None:
        write_durations(self.file, {**self.passed(), **passed})

    def forget(self, tests: Iterable[str]) -> None:
        """Removes the results of tests that are about to run, so that an earlier pass cannot hide a failure."""
        unwanted = set(tests)
        for code, passed in self.by_code().items():
            kept = {test: seconds for test, seconds in passed.items() if test not in unwanted}
            write_durations(self._folder / f"{code}.tsv", kept)

    def disown(self, tests: Iterable[str]) -> None:
        """Keeps the results of these tests, but not as those of this code: it has changed while they ran."""
        passed, unknown = self.passed(), self._folder / "changing-code.tsv"
        moved = {test: passed[test] for test in tests if test in passed}
        self.forget(moved)
        write_durations(unknown, read_durations(unknown) | moved)
