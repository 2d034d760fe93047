"""Each commit has its own, rising version, however its source reaches the build."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from itertools import pairwise
from pathlib import Path

import pytest
from packaging.version import Version

from tests.support import ROOT
from tests.support.storage.sftp_servers import system_program
from threefold.kernel.version import RELEASE, is_newer, is_same

MODULE = "src/threefold/kernel/version.py"
NOON = "2027-01-02T12:00:00Z"


def git(folder: Path, *arguments: str, at: str = NOON) -> str:
    person = ["-c", "user.name=test", "-c", "user.email=test@localhost"]
    env = {**os.environ, "GIT_CONFIG_GLOBAL": os.devnull, "GIT_COMMITTER_DATE": at}
    return subprocess.check_output([system_program("git"), *person, *arguments], cwd=folder, env=env, text=True).strip()


def version_in(folder: Path) -> str:
    code = f"import runpy; print(runpy.run_path({str(folder / MODULE)!r})['version']())"
    found = subprocess.check_output([sys.executable, "-c", code], text=True, env={**os.environ, "TZ": "Asia/Tokyo"})
    assert str(Version(found)) == found.strip()  # or the metadata would differ from --version
    return found.strip()


def commit(folder: Path, at: str = NOON) -> str:
    git(folder, "commit", "--quiet", "--allow-empty", "--message", "change", at=at)
    return version_in(folder)


@pytest.fixture
def repository(tmp_path: Path) -> Path:
    folder = tmp_path / "repository"
    (folder / MODULE).parent.mkdir(parents=True)
    shutil.copy(ROOT / ".gitattributes", folder)
    lines = (ROOT / MODULE).read_text()
    if "$Format" not in lines:
        pytest.skip("this checkout lacks commits: it is an archive")
    (folder / MODULE).write_text(lines)
    git(folder, "init", "--quiet")
    git(folder, "config", "uploadpack.allowFilter", "true")
    git(folder, "add", ".")
    return folder


def test_versions_rise_also_within_one_second(repository: Path) -> None:
    versions = ["0.1.0", *(commit(repository) for _ in range(3)), commit(repository, "2027-01-02T12:00:01Z"), "0.10.0"]
    assert versions[-2] == f"{RELEASE}.post20270102120001+g{git(repository, 'rev-parse', 'HEAD')[:8]}"
    for earlier, later in pairwise(versions):
        assert Version(earlier) < Version(later)
        assert (is_newer(later, earlier), is_newer(earlier, later), is_same(earlier, later)) == (True, False, False)


@pytest.mark.parametrize("at", [NOON, "2027-01-03T00:00:00Z"])
def test_clones_and_archives_name_the_same_commit(repository: Path, tmp_path: Path, at: str) -> None:
    commit(repository)
    expected = commit(repository, at)
    git(tmp_path, "clone", "--quiet", "--filter=blob:none", repository.as_uri(), "partial")
    git(tmp_path, "clone", "--quiet", "--depth=1", repository.as_uri(), "shallow")
    git(repository, "archive", "--output", str(tmp_path / "source.zip"), "HEAD")
    shutil.unpack_archive(tmp_path / "source.zip", repository / "archive")  # within another repository
    commit(repository, "2028-01-01T00:00:00Z")
    assert version_in(tmp_path / "partial") == expected
    for found in map(version_in, (tmp_path / "shallow", repository / "archive")):
        assert found == expected.replace("+1.", "+")
        assert (is_same(found, expected), is_newer(expected, found)) == (True, False)


def test_uncommitted_source_is_marked(repository: Path) -> None:
    clean = commit(repository)
    (repository / "notes.txt").touch()
    assert version_in(repository) == clean
    (repository / MODULE).with_name("new.py").touch()
    assert version_in(repository) == f"{clean}.dirty"


def test_source_without_a_repository_has_a_digest_and_no_order(repository: Path) -> None:
    committed, copy = commit(repository), repository / "copy"
    shutil.copytree(repository / "src", copy / "src")
    first = version_in(copy)
    (copy / MODULE).with_name("page.html").touch()
    assert first.startswith(f"{RELEASE}+src")
    assert not is_same(first, version_in(copy))
    second = version_in(copy)
    (copy / "src/threefold_crm").mkdir()
    (copy / "src/threefold_crm/added.sql").touch()
    assert not is_same(second, version_in(copy))
    assert (is_newer(first, committed), is_newer(committed, first), is_newer(first, "0.1.0")) == (False, False, True)
