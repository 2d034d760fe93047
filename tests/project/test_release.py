"""The release has one number, its packages are complete, and pip replaces one commit's code with the next one's."""

from __future__ import annotations

import re
import shutil
import subprocess
import tarfile
from collections.abc import Iterator
from itertools import pairwise
from pathlib import Path

import pytest
import yaml
from tools.release.__main__ import release
from tools.release.installation import Installation
from tools.release.packages import ROOT, build, check_contents, run

from tests.support.postgres.cluster import folder
from threefold.kernel.version import RELEASE, is_newer, version

RELEASED = "900c2b04"
GIT = ("git", "-c", "safe.directory=*", "-c", "user.name=test", "-c", "user.email=test@localhost")


@pytest.fixture
def home() -> Iterator[Path]:
    made = folder()
    yield made
    shutil.rmtree(made)


def _releases_of_changelog() -> dict[str, list[str]]:
    """Return the titles of each release's sections, by its version. The newest release comes first."""
    found = re.findall(r"(?ms)^## (\d\S*) \(\d{4}-\d\d-\d\d\)$(.*?)(?=^## )", (ROOT / "CHANGELOG.md").read_text())
    return {number: re.findall(r"(?m)^### (.*)", text) for number, text in found}


def test_the_changelog_the_chart_and_the_security_policy_name_this_release() -> None:
    newest, *earlier = _releases_of_changelog()
    chart = yaml.safe_load((ROOT / "chart/Chart.yaml").read_text())
    assert newest == chart["version"] == chart["appVersion"] == RELEASE
    assert set(re.findall(r"[Vv]ersion (\d+\.\d+\.\d+)", (ROOT / "README.md").read_text())) == {RELEASE}
    supported, unsupported = re.findall(r"(?m)^\| (\d.*?) \| (?:yes|no)", (ROOT / "SECURITY.md").read_text())
    assert supported == RELEASE
    assert set(earlier) <= set(re.findall(r"[\d.]+", unsupported))


def test_each_release_begins_with_lost_data_and_the_steps_of_its_upgrade() -> None:
    releases = _releases_of_changelog()
    for number, previous in pairwise([*releases, "0.1.0"]):
        titles = [each for each in releases[number] if each != "Read this first"]
        assert titles[:2] == ["Fixes for lost or wrong data", f"Upgrade from {previous}"]


@pytest.mark.parametrize(
    "released",
    [
        "0.1.0",
        "0.2.0.post20261229032907+g72964a72",
        "0.3.0.post20261231231901+g7689363a",
        "0.4.0.post20270104130140+g90cd29f3",
        "0.4.0+src5f1c09aa",
    ],
)
def test_this_build_is_newer_than_each_earlier_release(released: str) -> None:
    for ours in (version(), f"{RELEASE}+src00000000"):
        assert is_newer(ours, released)
        assert not is_newer(released, ours)


@pytest.mark.slow
def test_the_packages_have_all_files_and_one_version_also_without_a_compiler(tmp_path: Path, monkeypatch) -> None:
    (tmp_path / "mypyc.py").write_text("raise SystemExit(1)")
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    sdist, wheel = build(tmp_path / "packages")
    assert check_contents(sdist, wheel).startswith(RELEASE)
    assert wheel.name.endswith("-py3-none-any.whl")
    with tarfile.open(sdist) as archive:
        names = {name.split("/")[1] for name in archive.getnames()}
    assert {"LICENSE", "SECURITY.md", "requirements.lock", "tests"} <= names


@pytest.mark.slow
def test_make_release(tmp_path: Path) -> None:
    release(tmp_path)
    assert sorted(path.suffix for path in tmp_path.iterdir()) == [".gz", ".whl"]


@pytest.mark.slow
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
    assert not list(home.glob("venv/lib/*/site-packages/threefold/bootstrap"))
    (repository / "src/threefold/kernel/added.py").write_text("print('added')")
    assert upgrade().endswith(run(*GIT, "rev-parse", "HEAD", cwd=repository)[:8])
    assert installation.run("python", "-m", "threefold.kernel.added") == "added"
