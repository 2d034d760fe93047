"""The packages are complete, and pip replaces the code of one commit with that of the next."""

from __future__ import annotations

import shutil
import subprocess
import tarfile
from collections.abc import Iterator
from pathlib import Path

import pytest
from tools.release.__main__ import release
from tools.release.installation import Installation
from tools.release.packages import ROOT, build, check_contents, run

from tests.support.postgres.cluster import folder
from threefold.kernel.version import RELEASE

RELEASED = "900c2b04"
GIT = ("git", "-c", "safe.directory=*", "-c", "user.name=test", "-c", "user.email=test@localhost")


@pytest.fixture
def home() -> Iterator[Path]:
    made = folder()
    yield made
    shutil.rmtree(made)


@pytest.mark.long
def test_the_packages_have_all_files_and_one_version_also_without_a_compiler(tmp_path: Path, monkeypatch) -> None:
    (tmp_path / "mypyc.py").write_text("raise SystemExit(1)")
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    sdist, wheel = build(tmp_path / "packages")
    assert check_contents(sdist, wheel).startswith(RELEASE)
    assert wheel.name.endswith("-py3-none-any.whl")
    with tarfile.open(sdist) as archive:
        names = {name.split("/")[1] for name in archive.getnames()}
    assert {"LICENSE", "SECURITY.md", "requirements.lock", "tests"} <= names


@pytest.mark.extra
def test_make_release(tmp_path: Path) -> None:
    release(tmp_path)
    assert sorted(path.suffix for path in tmp_path.iterdir()) == [".gz", ".whl"]


@pytest.mark.extra
def test_pip_upgrades_from_a_git_url(home: Path) -> None:
    """A new repository, because pip's partial clone of a shallow one can start thousands of git processes."""
    if subprocess.run([*GIT, "cat-file", "-e", RELEASED], cwd=ROOT, check=False).returncode:
        pytest.skip(f"this checkout lacks commit {RELEASED}")
    repository, installation = home / "repository", Installation(home)
    run(*GIT, "init", "--quiet", repository)
    run(*GIT, "config", "uploadpack.allowFilter", "true", cwd=repository)

    def upgrade() -> str:
        run(*GIT, "add", "--all", cwd=repository)
        run(*GIT, "commit", "--quiet", "--message", "change", cwd=repository)
        installation.install("--upgrade", f"git+{repository.as_uri()}")
        return installation.run("threefold", "--version")

    def check_out(commit: str) -> None:
        run(*GIT, "rm", "-rq", "--ignore-unmatch", ".", cwd=repository)
        run(*GIT, "archive", "--output", home / "source.zip", commit)
        shutil.unpack_archive(home / "source.zip", repository)

    check_out(RELEASED)
    assert upgrade() == "threefold 0.1.0"
    check_out("HEAD")
    upgrade()
    assert not list(home.glob("venv/lib/*/site-packages/threefold/protect"))
    (repository / "src/threefold/kernel/added.py").write_text("print('added')")
    assert upgrade().endswith(run(*GIT, "rev-parse", "HEAD", cwd=repository)[:8])
    assert installation.run("python", "-m", "threefold.kernel.added") == "added"
