"""`threefold files list` and `threefold files restore`, on memory stores."""

from __future__ import annotations

import json
import re
from contextlib import asynccontextmanager
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from tests.support.storage.written_versions import FOLDER, WrittenSet, found_in
from threefold.cli.files.options import FilesListOptions, FilesRestoreOptions
from threefold.cli.files.run import list_files, restore
from threefold.cli.shared.options import KeyOptions
from threefold.kernel.errors import BadInput, Damaged, NotFound, Refused, ThreefoldError
from threefold.protect.files.rows.referenced_set import ReferencedSet

FIRST_HOUR = "2026-11-22T10:30:00Z"


@pytest.fixture
async def written(monkeypatch: pytest.MonkeyPatch) -> WrittenSet:
    """At 11:00, a.pdf is overwritten, and the folder ``old`` and one more file are deleted."""
    written, settings = WrittenSet(), SimpleNamespace(files=())
    first = {b"": FOLDER, b"a.pdf": b"first", b"old": FOLDER, b"old/b": b"b", b"gone": b"g", b"[red]\x1b\xff": b"odd"}
    await written.store(first)
    await written.store({b"a.pdf": b"second", b"old/b": None, b"old": None, b"gone": None})

    @asynccontextmanager
    async def parts(*_: Any) -> Any:
        stores = written.stores
        yield SimpleNamespace(stores=written.memory, keyring=stores.keyring, clock=stores.clock, settings=settings)

    monkeypatch.setattr(KeyOptions, "settings", settings)
    monkeypatch.setattr(KeyOptions, "open", parts)
    monkeypatch.setattr("threefold.protect.files.restoring.files_restore.sync_file_system", lambda _: None)
    monkeypatch.setattr("threefold.cli.files.run.keep_large_blocks", lambda: None)
    return written


async def _listed(capsys: pytest.CaptureFixture[str], **options: Any) -> str:
    await list_files(FilesListOptions(**options))
    return capsys.readouterr().out


async def test_the_sets_a_folder_and_deleted_files_are_listed(
    written: WrittenSet, capsys: pytest.CaptureFixture[str]
) -> None:
    assert re.search(r"docs +2 +9 B +2 +2026-11-22 11:00:00 UTC +/srv/docs", await _listed(capsys))
    assert (await _listed(capsys, path="docs/")).splitlines() == [
        "2026-11-22 10:00:00 UTC       3 B           [red]\\x1b\\xff",
        "2026-11-22 11:00:00 UTC       6 B           a.pdf",
        "2026-11-22 11:00:00 UTC       1 B  deleted  gone",
        "2026-11-22 11:00:00 UTC       1 B  deleted  old/",
        "docs: 4 entries, 2 deleted.",
    ]
    assert "deleted" not in await _listed(capsys, path="docs", at=FIRST_HOUR)
    deleted = json.loads(await _listed(capsys, path="docs", deleted=True, as_json=True))
    assert [each["path"] for each in deleted["entries"]] == ["gone", "old/b"]
    for store in written.memory.values():
        store.objects.clear()
    assert "No files are protected. Add [[files]] to the settings" in await _listed(capsys)


@pytest.mark.usefixtures("written")
async def test_each_listed_version_is_restored_by_its_time(capsys: pytest.CaptureFixture[str], tmp_path: Path) -> None:
    times = re.findall(r"(\S+ \S+ UTC) +\d B", await _listed(capsys, path="docs/a.pdf"))
    for at, content in zip(times, (b"first", b"second"), strict=True):
        await restore(FilesRestoreOptions(path="docs/a.pdf", into=tmp_path / at, at=at))
        assert found_in(tmp_path / at) == {b"": FOLDER, b"a.pdf": content}


@pytest.mark.usefixtures("written")
async def test_each_listed_version_is_restored_by_its_id(capsys: pytest.CaptureFixture[str], tmp_path: Path) -> None:
    listed = json.loads(await _listed(capsys, path="docs/a.pdf", as_json=True))["versions"]
    for version, content in zip((each["version"] for each in listed), (b"first", b"second"), strict=True):
        await restore(FilesRestoreOptions(path="docs/a.pdf", into=tmp_path / version, version=version))
        assert found_in(tmp_path / version) == {b"": FOLDER, b"a.pdf": content}
    with pytest.raises(NotFound, match=r"version 0 of docs/a\.pdf not found"):
        await restore(FilesRestoreOptions(path="docs/a.pdf", into=tmp_path, version="0"))


@pytest.mark.usefixtures("written")
async def test_deleted_files_are_restored_when_named(capsys: pytest.CaptureFixture[str], tmp_path: Path) -> None:
    for path in ("docs/gone", "docs/old", "docs"):
        await restore(FilesRestoreOptions(path=path, into=tmp_path))
    assert "2 deleted files left out: add --deleted" in capsys.readouterr().out
    assert {b"gone", b"old/b", b"docs/a.pdf"} <= found_in(tmp_path).keys() - {b"docs/gone"} == found_in(tmp_path).keys()
    await restore(FilesRestoreOptions(path="docs", into=tmp_path, deleted=True))
    assert (tmp_path / "docs/old/b").read_bytes() == b"b"


@pytest.mark.usefixtures("written")
async def test_a_path_can_be_absolute_or_escaped_as_in_the_list(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    sets = [SimpleNamespace(name=name, path=path, is_bucket=False) for name, path in (("all", "."), ("docs", "docs"))]
    monkeypatch.setattr(KeyOptions, "settings", SimpleNamespace(files=sets, path=Path("/srv").joinpath))
    for path in ("docs/[red]\\x1b\\xff", "/srv/docs/a.pdf"):
        await restore(FilesRestoreOptions(path=path, into=tmp_path))
    assert found_in(tmp_path) == {b"": FOLDER, b"[red]\x1b\xff": b"odd", b"a.pdf": b"second"}


@pytest.mark.usefixtures("written")
async def test_a_piped_table_obeys_columns(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> None:
    monkeypatch.setenv("COLUMNS", "60")
    assert max(map(len, (await _listed(capsys)).splitlines())) <= 60


async def test_a_different_file_is_kept_and_a_damaged_one_is_named(
    written: WrittenSet, capsys: pytest.CaptureFixture[str], tmp_path: Path
) -> None:
    (tmp_path / "a.pdf").write_bytes(b"mine")
    with pytest.raises(Refused, match="has other content at 1 path"):
        await restore(FilesRestoreOptions(path="docs/a.pdf", into=tmp_path))
    assert (tmp_path / "a.pdf").read_bytes() == b"mine"
    assert capsys.readouterr().out.startswith(f"Nothing was restored as {tmp_path}/a.pdf.")
    await written.damage(b"odd")
    with pytest.raises(Damaged, match="1 file could not be restored"):
        await restore(FilesRestoreOptions(path="docs", into=tmp_path))
    printed = capsys.readouterr().out
    assert "Restored 1 of 2 files" in printed
    assert "[red]\\x1b\\xff: files/journal/docs/" in printed
    assert (tmp_path / "docs/a.pdf").read_bytes() == b"second"


@pytest.mark.usefixtures("written")
@pytest.mark.parametrize(
    ("path", "at", "kind", "hint"),
    [
        ("other/a", None, NotFound, "the sets are docs"),
        ("docs/old/c", None, NotFound, "`threefold files list docs/old` shows"),
        ("docs/a.pdf", "2026-11-22T09:00:00Z", NotFound, "its first version is from 2026-11-22 10:00:00.000 UTC"),
        ("docs/../a", None, BadInput, "write the name of a set"),
        ("/srv/docs/a.pdf", None, BadInput, "write the name of a set"),
        ("docs", "yesterday", BadInput, "write it like"),
    ],
)
async def test_wrong_arguments_have_a_hint_and_create_nothing(
    tmp_path: Path, path: str, at: str | None, kind: type[ThreefoldError], hint: str
) -> None:
    with pytest.raises(kind) as raised:
        await restore(FilesRestoreOptions(path=path, into=tmp_path / "new", at=at))
    assert hint in raised.value.hint
    assert not (tmp_path / "new").exists()


@pytest.fixture
def live(written: WrittenSet, monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Path:
    """The set's folder in production."""
    (root := tmp_path / "docs").mkdir()

    async def live_sets(_: object) -> list[ReferencedSet]:
        return [ReferencedSet(written.stores, str(root), (root,))]

    monkeypatch.setattr("threefold.protect.files.wiring.referenced_sets.live_sets", live_sets)
    return root


async def test_a_restore_in_place_adds_what_is_missing_with_its_folders(live: Path) -> None:
    (live / "a.pdf").write_bytes(b"mine")
    await restore(FilesRestoreOptions(path="docs/old/b", in_place=True))
    with pytest.raises(Refused, match="has other content at 1 path"):
        await restore(FilesRestoreOptions(path="docs/a.pdf", in_place=True))
    assert found_in(live) == {b"": FOLDER, b"a.pdf": b"mine", b"old": FOLDER, b"old/b": b"b"}
    assert (live / "old").stat().st_mode & 0o777 == 0o750


async def test_a_restore_in_place_follows_no_link_and_needs_the_sets_folder(live: Path, tmp_path: Path) -> None:
    (outside := tmp_path / "outside").mkdir()
    (live / "old").symlink_to(outside)
    with pytest.raises(ThreefoldError):
        await restore(FilesRestoreOptions(path="docs/old/b", in_place=True))
    assert not list(outside.iterdir())
    live.rename(tmp_path / "moved")
    with pytest.raises(NotFound, match="finds no folder"):
        await restore(FilesRestoreOptions(path="docs/gone", in_place=True))
    for options in ({}, {"in_place": True, "into": tmp_path}):
        with pytest.raises(BadInput, match="exactly one of"):
            await restore(FilesRestoreOptions(path="docs/gone", **options))
