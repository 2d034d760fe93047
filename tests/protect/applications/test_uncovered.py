"""A database or a folder of a known application is a gap until a set covers it."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support.applications.odoo_tables import add_module
from threefold.protect.applications.database_pattern import excluded_in_each
from threefold.protect.applications.known_applications import Application, presets
from threefold.protect.applications.uncovered import find_uncovered
from threefold.protect.files.sources.file_source import excluding
from threefold.protect.files.wiring.files_rows import coverage_of
from threefold.settings.sections.files_section import FileSet

ODOO = [Application(presets()["odoo"], name) for name in ("acme", "branch")]


@pytest.fixture
def data(tmp_path: Path) -> Path:
    for each in ODOO:
        (tmp_path / "filestore" / each.database / "ab").mkdir(parents=True)
    return tmp_path


async def gaps(sets: list[FileSet], found: list[Application], *accept: str) -> list[str]:
    return [each.key for each in (await find_uncovered(coverage_of(sets, accept), found)).gaps if not each.accepted]


@pytest.mark.parametrize(
    ("path", "more", "uncovered"),
    [
        ("filestore", {"database": "*"}, []),
        ("on another host", {"database": "*"}, []),
        ("", {}, []),
        ("filestore/acme", {"database": "acme"}, ["branch"]),
        ("filestore/branch", {}, ["acme"]),
        ("filestore", {"database": "*", "exclude": ["branch/*"]}, ["branch"]),
    ],
)
async def test_each_database_of_odoo_needs_its_folder_in_a_set(data, path, more, uncovered):
    sets = [FileSet(name="filestore", path=str(data / path), **more)]
    assert await gaps(sets, ODOO) == [f"database:{name}" for name in uncovered]
    assert await gaps(sets, ODOO, "database:acme", "database:branch") == []


async def test_a_pattern_covers_no_database_whose_folder_is_elsewhere(data):
    sets = [FileSet(name="filestore", path=str(data / "filestore"), database="*")]
    others = [Application(presets()["odoo"], "staging"), Application(presets()["redmine"], "issues")]
    assert await gaps(sets, [*ODOO, *others]) == ["database:staging", "database:issues"]


@pytest.mark.parametrize(
    ("preset", "names", "uncovered"),
    [
        ("redmine", [], ["old", "new"]),
        ("redmine", ["uploads", "configuration"], ["new"]),
        ("django", [], []),
        ("django", ["media"], ["new"]),
        ("django", ["media", "media-new"], []),
        ("zammad", [], []),
    ],
)
async def test_a_set_without_a_database_covers_only_one(preset, names, uncovered):
    sets = [FileSet(name=name, path=f"/absent/{name}") for name in names]
    found = [Application(presets()[preset], name) for name in ("old", "new")]
    assert await gaps(sets, found) == [f"database:{name}" for name in uncovered]


async def test_folders_are_gaps_once_they_have_custom_addons(data):
    own = add_module(data / "odoo/addons", "web")
    (data / "odoo.conf").write_text(f"[options]\naddons_path = {own}, {data}/custom\n")
    sets = [
        FileSet(name="filestore", path=str(data / "filestore"), database="*"),
        FileSet(name="configuration", path=str(data / "odoo.conf")),
    ]
    assert await gaps(sets, ODOO) == []
    custom, downloaded = add_module(data / "custom"), add_module(data / "addons/19.0")
    assert await gaps(sets, ODOO) == [f"folder:{custom}", f"folder:{downloaded}"]
    assert await gaps([*sets, FileSet(name="addons", path=str(downloaded.parent))], ODOO) == [f"folder:{custom}"]
    (data / "odoo.conf").write_bytes(b"\xff no settings")
    assert await gaps(sets, ODOO) == [f"folder:{downloaded}"]


def test_a_database_may_have_the_name_of_an_excluded_folder():
    is_excluded = excluding(excluded_in_each(ODOO[0].files[0].exclude))
    assert is_excluded(b"acme/upload/part")
    assert not is_excluded(b"upload/ab/abcd")
