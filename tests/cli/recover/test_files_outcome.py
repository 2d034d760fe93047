"""What `threefold recover` says about several sets of files."""

from pathlib import Path

from threefold.cli.recover.recovered_files import files_lines
from threefold.host.recovering.files_step import FilesOutcome
from threefold.protect.files.restoring.restore_result import Restored
from threefold.recover.files.files_request import RecoveredSet


def test_a_note_for_two_sets_is_said_once() -> None:
    notes = {"scans": "new numbers", "keys": "no such user", "uploads": "new numbers"}
    sets = [RecoveredSet(name, into=Path(name), restored=Restored(), notes=[note]) for name, note in notes.items()]
    said = [line.strip() for line in files_lines(FilesOutcome(sets))[1::2]]
    assert said == ["new numbers", "no such user", "the last note on scans applies here too"]
