"""When `recover --files-later` says that the application can start."""

from __future__ import annotations

from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from threefold.cli.recover import recovery_terminal as run
from threefold.cli.shared.output import Output
from threefold.host.recovering.files_step import FilesOutcome, sets_that_may_follow
from threefold.kernel.errors import Damaged
from threefold.recover.files.files_request import RecoveredSet
from threefold.recover.point.verdict import Verdict


def _terminal(monkeypatch: pytest.MonkeyPatch, facts: dict[str, Any], *, as_json: bool) -> run.RecoveryTerminal:
    """A terminal whose report has only these fields."""
    monkeypatch.setattr(run, "recovery_report", lambda *_, **__: (facts, []))
    order: Any = SimpleNamespace(settings=SimpleNamespace(files=()), is_latest=False)
    return run.RecoveryTerminal(order, Output(as_json=as_json))


def _outcome(files: FilesOutcome) -> Any:
    return SimpleNamespace(files=files, verdict=Verdict())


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
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
    key: dict[str, Any],
    facts: dict[str, Any],
    said: str,
) -> None:
    docs = RecoveredSet("docs", "/docs", Path("/docs"), follows=True)
    files = FilesOutcome([docs, RecoveredSet("key", "/key", **{"into": Path("/key"), **key})])
    _terminal(monkeypatch, {"into": tmp_path, **facts}, as_json=True).announce(_outcome(files))
    (line,) = capsys.readouterr().out.splitlines()
    assert said in line


@pytest.mark.parametrize("follows", [True, False])
def test_only_files_that_followed_are_said_to_be_read_again(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], follows: bool
) -> None:
    terminal = _terminal(monkeypatch, {"into": tmp_path}, as_json=False)
    docs = RecoveredSet("docs", "/docs", Path("/docs"), follows=follows)
    terminal.announce(_outcome(FilesOutcome([docs])))
    terminal.report(_outcome(FilesOutcome([RecoveredSet("docs", "/docs", Path("/docs"))])))
    assert ("The files agent" in capsys.readouterr().out) is follows


def test_keys_and_buckets_never_follow() -> None:
    names = ("uploads", "keys", "configuration", "bucket")
    settings: Any = SimpleNamespace(files=[SimpleNamespace(name=each, is_bucket=each == "bucket") for each in names])
    assert sets_that_may_follow(settings) == ["uploads"]
