"""The version of this build, and the order of versions.

A version is ``RELEASE.postTIME+gHASH``, with the commit's time in UTC and its hash. These are all that a shallow clone
and an archive know: they have neither tags nor a number of commits. A rebase makes several commits in one second; in a
clone, the later ones are ``+1.gHASH``, ``+2.gHASH`` and so on. Uncommitted changes add ``.dirty``. Source that names no
commit is ``RELEASE+srcDIGEST``.

The build runs this file (pyproject.toml), so it imports only the standard library. It writes the result into the wheel
and the sdist. An editable installation asks git, and so follows later commits.
"""

from __future__ import annotations

import re
import subprocess
from datetime import UTC, datetime
from functools import cache
from pathlib import Path
from typing import Final

RELEASE: Final = "0.5.0"
BUILT: Final = Path(__file__).resolve().with_name("version.txt")
_ARCHIVED: Final = "$Format:%ct %H$"  # `git archive` fills it in (.gitattributes)
_PACKAGE: Final = BUILT.parents[1]
_ROOT: Final = _PACKAGE.parents[1]
_MAX_COMMITS_PER_S: Final = 1000
_FORM: Final = re.compile(r"(?P<release>\d+(?:\.\d+)*)(?:\.post(?P<time>\d+))?(?:\+(?P<place>\d+)\.)?.*")


@cache
def version() -> str:
    """Return the version of this build, from the installed package, the source archive or git.

    The result is cached. A long-running process calls this when it starts, because an upgrade may replace the files
    while it runs.
    """
    if BUILT.exists():
        return BUILT.read_text(encoding="ascii").strip()
    if not _ARCHIVED.startswith("$") and not (_ROOT / ".git").exists():
        seconds, commit = _ARCHIVED.split()
        return _of_commit(seconds, commit)
    try:
        return _of_clone()
    except (OSError, subprocess.CalledProcessError):
        return f"{RELEASE}+src{_source_digest()}"


def is_same(one: str, other: str) -> bool:
    """Decide whether two versions are builds of the same source.

    A commit's place within its second is ignored, because an archive does not know it.
    """
    first, second = (re.sub(r"\+\d+\.g", "+g", each) for each in (one, other))
    return first == second


def is_newer(one: str, other: str) -> bool:
    """Decide whether the version ``one`` is known to be newer than ``other``.

    Within a release, a version without a time has no order.
    """
    first, second = _FORM.fullmatch(one), _FORM.fullmatch(other)
    if first is None or second is None or is_same(one, other):
        return False
    timed = bool(first["time"] and second["time"])
    return _order(first, timed=timed) > _order(second, timed=timed)


def _order(found: re.Match[str], *, timed: bool) -> tuple[list[int], list[int]]:
    """Return the sort key of a parsed version: its release, and with ``timed`` also its commit's time and place."""
    release = [int(part) for part in found["release"].split(".")]
    return release, [int(found["time"]), int(found["place"] or 0)] if timed else []


def _of_commit(seconds: str, commit: str, place: int = 0) -> str:
    """Format the version of a commit from its Unix time, its hash, and its place among the commits of that second."""
    time = datetime.fromtimestamp(int(seconds), UTC)
    return f"{RELEASE}.post{time:%Y%m%d%H%M%S}+{f'{place}.' if place else ''}g{commit[:8]}"


def _of_clone() -> str:
    """Ask git for the version of the checked-out commit, with ``.dirty`` if the source has changes."""
    head, *earlier = _git("rev-list", "--timestamp", f"--max-count={_MAX_COMMITS_PER_S}", "HEAD", "--").splitlines()
    seconds, commit = head.split()
    place = sum(line.startswith(f"{seconds} ") for line in earlier)
    dirty = _git("status", "--porcelain", "--", "src", "pyproject.toml", "hatch_build.py")
    return _of_commit(seconds, commit, place) + (".dirty" if dirty else "")


def _git(*arguments: str) -> str:
    """Run git on this project's own repository, and return its output.

    The repository is named, so that git takes no surrounding one, and also reads one of another user.
    """
    command = ["git", "--no-optional-locks", "--git-dir=.git", "--work-tree=.", *arguments]
    return subprocess.run(command, cwd=_ROOT, capture_output=True, check=True).stdout.decode(errors="replace")


def _source_digest() -> str:
    """Hash the source files, also those of the CRM, into eight digits, which identify a build without a commit."""
    from hashlib import sha256  # noqa: PLC0415 - it loads OpenSSL, which the resident `up` does not need

    digest = sha256()
    for path in sorted(_PACKAGE.parent.glob(f"{_PACKAGE.name}*/**/*")):
        if path.is_file() and path.suffix not in {".pyc", ".so"}:
            digest.update(f"{path.relative_to(_PACKAGE.parent)}\0".encode() + sha256(path.read_bytes()).digest())
    return digest.hexdigest()[:8]
