"""When `recover --files-later` says that the application can start."""

from __future__ import annotations

from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from threefold.cli.recover.recovered_files import EarlyStart, FilesOutcome, sets_that_may_follow
from threefold.cli.shared.output import Output
from threefold.kernel.errors import Damaged
from threefold.kernel.output.progress import NoProgress
from threefold.recover.files.files_request import RecoveredSet


@pytest.mark.parametrize(
    ("key", "facts", "said"),
    [
        ({}, {}, "The application can start"),
        ({"error": Damaged("lost")}, {}, "cannot start yet: the files of key are not all restored"),
        ({"into": Path("/aside/key")}, {}, "cannot start yet: the files of key are not in /key"),
        ({}, {"admits_no_client": "no rule"}, "cannot start yet: the database admits no client"),
        ({}, {"files_only": True}, "cannot start yet: PostgreSQL is not running"),
    ],
)
def test_the_application_starts_only_with_its_database_and_its_keys(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], key: dict[str, Any], facts: dict[str, Any], said: str
) -> None:
    given: Any = SimpleNamespace(output=Output(as_json=True), settings=SimpleNamespace(files=()))
    docs = RecoveredSet("docs", "/docs", Path("/docs"), follows=True)
    files = FilesOutcome([docs, RecoveredSet("key", "/key", **{"into": Path("/key"), **key})])
    EarlyStart(given, "test", NoProgress()).announce(lambda _: ({"into": tmp_path, **facts}, []), files)
    (line,) = capsys.readouterr().out.splitlines()
    assert said in line


@pytest.mark.parametrize("follows", [True, False])
def test_only_files_that_followed_are_said_to_be_read_again(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], follows: bool
) -> None:
    given: Any = SimpleNamespace(output=Output(as_json=False), settings=SimpleNamespace(files=()))
    early, report = EarlyStart(given, "test", NoProgress()), lambda _: ({"into": tmp_path}, [])
    docs = RecoveredSet("docs", "/docs", Path("/docs"), follows=follows)
    early.announce(report, FilesOutcome([docs]))
    early.print_result(report, FilesOutcome([RecoveredSet("docs", "/docs", Path("/docs"))]))
    assert ("The files agent" in capsys.readouterr().out) is follows


def test_keys_and_buckets_never_follow() -> None:
    names = ("uploads", "keys", "configuration", "bucket")
    settings: Any = SimpleNamespace(files=[SimpleNamespace(name=each, is_bucket=each == "bucket") for each in names])
    assert sets_that_may_follow(settings) == ["uploads"]
