"""When `threefold up` creates, recovers or refuses a primary whose folder is missing."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

from threefold.host.up.lost_primary import FolderContents, check_primary_folder, wants_recovery
from threefold.kernel.errors import BadInput, Refused, Unavailable
from threefold.recover.folder.marker import MARKER

_LOG = {"start": "0/1000000", "end": "0/2000000", "timeline": 1, "epoch": 1}
_NEW: dict[str, Any] = {
    "log": None,
    "snapshots": [],
    "damaged": [],
    "leader": None,
    "trouble": "",
    "active_site": "here",
    "sites_trouble": "",
}
_PROTECTED = {**_NEW, "log": _LOG, "snapshots": [{"id": "one"}], "leader": {"epoch": 1}}


def _wants(
    found: FolderContents, status: dict[str, Any], *, requested: bool = False, folder: str = "/crm/primary"
) -> bool:
    return wants_recovery(found, Path(folder), status, site="here", requested=requested)


def test_the_folders_contents_are_recognised(tmp_path: Path) -> None:
    folder = tmp_path / "primary"
    assert check_primary_folder(folder) is FolderContents.NOTHING
    folder.mkdir()
    assert check_primary_folder(folder) is FolderContents.NOTHING
    (folder / f"{MARKER}.new").write_text("{")
    assert check_primary_folder(folder) is FolderContents.NOTHING
    (folder / MARKER).write_text(json.dumps({"finished": False}))
    assert check_primary_folder(folder) is FolderContents.UNFINISHED
    (folder / "PG_VERSION").write_text("15\n")
    assert check_primary_folder(folder) is FolderContents.UNFINISHED
    (folder / MARKER).write_text(json.dumps({"finished": True}))
    assert check_primary_folder(folder) is FolderContents.DATABASE
    (folder / MARKER).unlink()
    assert check_primary_folder(folder) is FolderContents.DATABASE


def test_a_folder_with_other_contents_is_refused(tmp_path: Path) -> None:
    written_at_shutdown = tmp_path / "one"
    (written_at_shutdown / "pg_stat").mkdir(parents=True)
    file = tmp_path / "two"
    file.touch()
    dangling = tmp_path / "three"
    dangling.symlink_to(tmp_path / "gone")
    finished = tmp_path / "four"
    finished.mkdir()
    (finished / MARKER).write_text(json.dumps({"finished": True}))
    for folder in (written_at_shutdown, file, dangling, finished):
        with pytest.raises(Refused, match="is not empty, and holds no database") as caught:
            check_primary_folder(folder)
        assert "move it away" in caught.value.hint


def test_an_unreadable_folder_is_not_treated_as_missing(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    folder = tmp_path / "primary"
    folder.mkdir()

    def denied(self: Path) -> Any:
        raise PermissionError(13, "Permission denied", str(self))

    monkeypatch.setattr(Path, "iterdir", denied)
    with pytest.raises(BadInput, match="primary cannot be read: Permission denied"):
        check_primary_folder(folder)


def test_a_first_start_recovers_nothing() -> None:
    assert not _wants(FolderContents.NOTHING, _NEW)


@pytest.mark.parametrize("found", [FolderContents.NOTHING, FolderContents.UNFINISHED])
def test_a_missing_primary_is_recovered_only_with_the_recover_option(found: FolderContents) -> None:
    with pytest.raises(Refused) as caught:
        _wants(found, _PROTECTED)
    assert "threefold up /crm --recover" in caught.value.hint
    assert _wants(found, _PROTECTED, requested=True)


def test_the_hint_quotes_paths_for_the_shell() -> None:
    with pytest.raises(Refused) as caught:
        _wants(FolderContents.NOTHING, _PROTECTED, folder="/my crm/primary")
    assert "threefold up '/my crm' --recover" in caught.value.hint


@pytest.mark.parametrize(
    ("found", "requested", "advice"),
    [
        (FolderContents.NOTHING, True, "without --recover, a new database is created"),
        (FolderContents.UNFINISHED, False, "rm -r /crm/primary"),
        (FolderContents.UNFINISHED, True, "rm -r /crm/primary"),
    ],
)
def test_recovery_from_empty_stores_is_refused(found: FolderContents, requested: bool, advice: str) -> None:
    with pytest.raises(Refused, match="the stores hold no database") as caught:
        _wants(found, _NEW, requested=requested)
    assert advice in caught.value.hint


@pytest.mark.parametrize(
    ("partial", "missing"),
    [
        ({"leader": {"epoch": 1}}, "no log"),
        ({"snapshots": [{"id": "one"}]}, "no log"),
        ({"damaged": ["one"]}, "no log"),
        ({"log": _LOG}, "no snapshot:"),
        ({"log": _LOG, "damaged": ["one"]}, "no readable snapshot"),
    ],
)
@pytest.mark.parametrize("requested", [False, True])
def test_stores_with_partial_data_allow_neither_creation_nor_recovery(
    partial: dict[str, Any], missing: str, requested: bool
) -> None:
    with pytest.raises(Refused, match=missing) as caught:
        _wants(FolderContents.NOTHING, {**_NEW, **partial}, requested=requested)
    assert "threefold init" in caught.value.hint
    assert "--recover" not in caught.value.hint


def test_unavailable_stores_are_not_treated_as_empty() -> None:
    with pytest.raises(Unavailable, match="the active site is unknown: too few stores answered"):
        _wants(FolderContents.NOTHING, {**_NEW, "sites_trouble": "too few stores answered in 10 s"})
    with pytest.raises(Unavailable, match="the stores cannot be read: S1 lists nothing"):
        _wants(FolderContents.NOTHING, {**_NEW, "trouble": "S1 lists nothing"}, requested=True)


def test_a_database_that_is_active_at_another_site_is_not_recovered() -> None:
    with pytest.raises(Refused, match="runs at site there") as caught:
        _wants(FolderContents.NOTHING, {**_PROTECTED, "active_site": "there"}, requested=True)
    assert "docs/howto/fail-over.md#fail-back" in caught.value.hint
