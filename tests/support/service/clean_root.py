"""A minimal Debian in a folder. Its commands run with their own mounts and process ids, on this machine's network."""

from __future__ import annotations

import os
import shlex
import shutil
import subprocess
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

import psutil
import pytest

from tests.support.certificates import system_environment

CACHE = Path.home() / ".cache" / "threefold-tests"
PATH = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"


class CleanRoot:
    def __init__(self, path: Path) -> None:
        self.path = path

    def __truediv__(self, inside: str) -> Path:
        return self.path / inside.lstrip("/")

    def command(
        self,
        arguments: Sequence[str],
        environment: Mapping[str, str],
        *,
        user: str = "0:0",
        mounts: Sequence[tuple[str, str, str]] = (),
        read_only: bool = False,
    ) -> list[str]:
        """The program is process 1. ``mounts``: a folder of this machine or "tmpfs", the target, and ro or rw."""
        root = str(self.path)
        steps = [["mount", "--bind", root, root], ["mount", "-t", "proc", "proc", f"{root}/proc"]]
        for source, target, mode in (("tmpfs", "/dev/shm", "rw"), *mounts):
            kind = ["-t", "tmpfs"] if source == "tmpfs" else ["--bind"]
            steps += [] if (self / target).exists() else [["mkdir", "-p", root + target]]
            steps.append(["mount", *kind, "-o", mode, source, root + target])
        steps += [["mount", "-o", "remount,bind,ro", root]] if read_only else []
        variables = [f"{name}={value}" for name, value in {"PATH": PATH, **environment}.items()]
        steps.append(["exec", "chroot", f"--userspec={user}", root, "/usr/bin/env", "-i", *variables, *arguments])
        namespaces = ["--mount", "--propagation=private", "--pid", "--ipc", "--kill-child"]
        return ["unshare", *namespaces, "sh", "-c", " && ".join(map(shlex.join, steps))]

    def download_settings(self) -> dict[str, str]:
        """Returns the variables with which a command inside downloads as this machine does."""
        outside = system_environment()
        wanted = ("_proxy", "pip_index_url", "pip_default_timeout")
        passed = {name: value for name, value in outside.items() if name.lower().endswith(wanted)}
        if "PIP_CERT" in outside:
            shutil.copy(outside["PIP_CERT"], self / "/tmp/pip.pem")
            passed["PIP_CERT"] = "/tmp/pip.pem"
        return passed

    def run(self, script: str, **environment: str) -> str:
        """Run a script as root, with this machine's settings for downloads. Returns its output."""
        command = self.command(["sh", "-ec", script], self.download_settings() | environment)
        done = subprocess.run(command, input="", capture_output=True, text=True, timeout=1800, check=False)
        assert done.returncode == 0, f"{script}\n{done.stdout[-2000:]}\n{done.stderr[-2000:]}"
        return done.stdout


@contextmanager
def clean_root(release: str = "bookworm") -> Iterator[CleanRoot]:
    if os.geteuid() != 0 or not shutil.which("debootstrap"):
        pytest.skip("a clean root directory needs root and debootstrap")
    with tempfile.TemporaryDirectory(prefix="tf-root-", dir="/var/tmp") as folder:
        root = CleanRoot(Path(folder, "root"))
        subprocess.run(["cp", "-a", base_folder(release), root.path], check=True)
        for name in ("/etc/hosts", "/etc/resolv.conf"):
            shutil.copy(name, root / name)
        yield root


@contextmanager
def running(command: list[str], log: Path) -> Iterator[subprocess.Popen[bytes]]:
    """Runs a `CleanRoot.command`, and kills its process 1 at the end: a change of user cancels ``--kill-child``."""
    with log.open("ab") as file, subprocess.Popen(command, stdout=file, stderr=file) as process:
        try:
            yield process
        finally:
            if process.poll() is None:
                for each in psutil.Process(process.pid).children() or [process]:
                    each.kill()


def base_folder(release: str) -> Path:
    base = CACHE / f"debian-{release}"
    if not base.exists():
        CACHE.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(dir=CACHE) as folder:
            command = ["unshare", "--mount", "debootstrap", "--variant=minbase", release, f"{folder}/root"]
            subprocess.run(command, env=system_environment(), stdout=subprocess.DEVNULL, check=True)
            with suppress(OSError):  # another worker was faster
                Path(folder, "root").rename(base)
    return base
