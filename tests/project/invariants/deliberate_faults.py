"""Reads the deliberate faults that break the invariants of ARCHITECTURE.md, and applies one to a copy of the source.

``faults/07.toml`` has those of invariant 7:

    [[fault]]
    name = "a time-out counts as absent"
    test = "tests/recover/test_faults.py::test_name[18]"   # one case; every CI run then includes it
    fails_with = "a regular expression"                           # in its report; shows that it fails for this fault

    [[fault.edit]]
    file = "threefold/storage/stores/remote.py"                   # below src
    old = "text that occurs once"
    new = "its replacement"
"""

from __future__ import annotations

import shutil
import tomllib
from dataclasses import dataclass
from pathlib import Path

from tests.support import ROOT

SOURCE = ROOT / "src"


@dataclass(frozen=True)
class Edit:
    file: str
    old: str
    new: str

    def applied_to(self, text: str) -> str:
        assert text.count(self.old) == 1, (
            f"{self.file} has this text {text.count(self.old)} times, not once:\n{self.old}\n"
            "hint: adapt the fault in tests/project/invariants/faults, and run its case of test_guards.py"
        )
        return text.replace(self.old, self.new)


@dataclass(frozen=True)
class Fault:
    invariant: int
    name: str
    test: str
    fails_with: str
    edits: tuple[Edit, ...]

    def __str__(self) -> str:
        return f"{self.invariant:02} {self.name}"

    def faulty_files(self) -> dict[str, str]:
        """Returns the text of each file that this fault changes."""
        texts = {edit.file: (SOURCE / edit.file).read_text() for edit in self.edits}
        for edit in self.edits:
            texts[edit.file] = edit.applied_to(texts[edit.file])
        return texts

    def write_source(self, into: Path) -> None:
        """Writes the packages with this fault into a folder for PYTHONPATH."""
        shutil.copytree(SOURCE, into, dirs_exist_ok=True)
        for file, text in self.faulty_files().items():
            (into / file).write_text(text)


def _read(path: Path) -> list[Fault]:
    return [
        Fault(int(path.stem), each["name"], each["test"], each["fails_with"], tuple(Edit(**e) for e in each["edit"]))
        for each in tomllib.loads(path.read_text())["fault"]
    ]


FAULTS = [fault for path in sorted(Path(__file__).with_name("faults").glob("*.toml")) for fault in _read(path)]
