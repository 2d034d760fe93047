"""Runs make in a copy of the checkout, on a new Debian that has only make and Python with its venv module.

The README promises that `make demo` and `make test` need no more. `make minimal-debian` runs both, and CI the tests.
"""

from __future__ import annotations

import os
import shlex
import shutil
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager

from tests.support.service.clean_root import CleanRoot, clean_root
from tools.suite import checkout
from tools.suite.record import read_durations

_COPY = "/root/threefold"
_APT = "apt-get -o Acquire::Retries=3"
_KERNEL = (("/dev/pts", "/dev/pts", "rw"), ("/sys", "/sys", "ro"))
_RECORD = "/root/passed.tsv"


@contextmanager
def _debian() -> Iterator[CleanRoot]:
    """Provides the Debian, with those files of the checkout that git does not ignore."""
    if os.geteuid() or not shutil.which("debootstrap"):
        sys.exit("error: a minimal Debian needs root and debootstrap\nhint: as root, run: .ci/install")
    if not (names := checkout.files()):
        sys.exit("error: git does not list the files of this folder\nhint: run this in a clone of the repository")
    print("making a minimal Debian with make and python3-venv (up to a minute)", flush=True)
    with clean_root() as root:
        install = f"{_APT} update; {_APT} install -y --no-install-recommends make python3-venv"
        root.run(install, DEBIAN_FRONTEND="noninteractive")
        for name in names:
            copy = root / f"{_COPY}/{name}"
            copy.parent.mkdir(parents=True, exist_ok=True)
            shutil.copy2(checkout.ROOT / name, copy, follow_symlinks=False)
        yield root


def _command(root: CleanRoot, arguments: Sequence[str]) -> list[str]:
    """Returns what runs a command in the copy, as root. The shell stays process 1, and collects the orphans."""
    script = f"cd {_COPY} && {shlex.join(arguments)}; exit $?"
    return root.command(["sh", "-c", script], {"HOME": "/root", **root.download_settings()}, mounts=_KERNEL)


def run_quickest(stop_at: float) -> dict[str, float] | None:
    """Runs `make test` under CI's rules, but allows skips. Returns the seconds of each pass; None if a test fails."""
    with _debian() as root:
        command = _command(
            root, [".ci/tests", "test", "--any-skips", f"--record={_RECORD}", f"--stop-at={stop_at:.0f}"]
        )
        passed = checkout.succeeds(command, stop_at + checkout.KILL_AFTER_S)
        return read_durations(root / _RECORD) if passed else None


def main(arguments: Sequence[str]) -> bool:
    with _debian() as root:
        return checkout.succeeds(_command(root, ["make", *arguments]))


if __name__ == "__main__":
    try:
        sys.exit(0 if main(sys.argv[1:]) else 1)
    except KeyboardInterrupt:
        sys.exit(130)
