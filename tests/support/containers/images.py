"""Builds the Containerfile on a base from debootstrap. Podman keeps the layers for the next run."""

from __future__ import annotations

import fcntl
import shutil
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache
from pathlib import Path

import pytest

from tests.support import ROOT
from tests.support.containers.podman import attempt, environment, podman, require
from tests.support.service.clean_root import CACHE, base_folder

BASE = "localhost/threefold-test-debian"
IMAGE = "localhost/threefold-test"
CONDA_MAJORS = (16, 17)  # Debian 12 has 15, and the image has 18

# As in the official images: Debian's packages, the user postgres, and a stop signal that is not ours.
_POSTGRES = f"""\
FROM {BASE}
RUN mkdir -p /etc/postgresql-common && echo 'create_main_cluster = false' > /etc/postgresql-common/createcluster.conf \\
    && apt-get update && apt-get install -y --no-install-recommends -o Dpkg::Options::=--force-confold postgresql-15
COPY . /usr/lib/postgresql/
STOPSIGNAL SIGINT
"""
_SYSTEMD = f"""\
FROM {BASE}
RUN apt-get update && apt-get install -y --no-install-recommends ca-certificates dbus procps python3 sudo systemd tzdata
STOPSIGNAL SIGRTMIN+3
CMD ["/lib/systemd/systemd"]
"""


@cache
def threefold_image() -> str:
    """The image of this source, as a user builds it."""
    return _build(IMAGE, ROOT, f"--build-arg=BUILD_BASE={_base()}")


@cache
def variant_image() -> str:
    """The image of this source with the programs of PostgreSQL 15 to 18."""
    return _build(f"{IMAGE}-variant", ROOT, f"--build-arg=BUILD_BASE={_base()}", f"--build-arg=BASE={postgres_image()}")


@cache
def postgres_image() -> str:
    """PostgreSQL 15 to 17 in /usr/lib/postgresql, without Threefold."""
    require("micromamba")
    name = f"{IMAGE}-postgres"
    if _exists(name):
        return name
    with tempfile.TemporaryDirectory(dir="/var/tmp") as folder:
        for major in CONDA_MAJORS:
            places = ["--prefix", f"{folder}/{major}", "--relocate-prefix", f"/usr/lib/postgresql/{major}"]
            command = ["micromamba", "create", "--yes", "--quiet", *places, "-c", "conda-forge", f"postgresql={major}"]
            subprocess.run(command, env=environment(), check=True)
        return _build_text(name, _POSTGRES, Path(folder))


@cache
def systemd_image() -> str:
    """A Debian host that boots, without Threefold."""
    with tempfile.TemporaryDirectory() as folder:
        return _build_text(f"{IMAGE}-systemd", _SYSTEMD, Path(folder))


def _base() -> str:
    require()
    with _one_at_a_time(BASE):
        if not _exists(BASE):
            with tempfile.NamedTemporaryFile(dir="/var/tmp", suffix=".tar") as archive:
                pack = ["tar", "-C", base_folder("bookworm"), "--exclude=*.deb", "-cf", archive.name, "."]
                subprocess.run(pack, check=True)
                podman("import", archive.name, BASE)
    return BASE


def _exists(name: str) -> bool:
    return attempt("image", "exists", name).returncode == 0


def _build_text(name: str, text: str, context: Path) -> str:
    _base()
    with tempfile.NamedTemporaryFile("w") as file:
        file.write(text)
        file.flush()
        return _build(name, context, f"--file={file.name}")


def _build(name: str, context: Path, *options: str) -> str:
    with _one_at_a_time(name), _download_settings() as mounts:
        fixed = ["--layers", "--pull-never", "--format=docker", "--network=host", "--ulimit=nofile=4096:4096"]
        podman("build", *fixed, "--ulimit=nproc=4096:4096", *mounts, *options, "--tag", name, context, timeout=3600)
    return name


@contextmanager
def _download_settings() -> Iterator[list[str]]:
    """Mounts that give pip this machine's authorities and index. Podman passes on the proxy by itself."""
    outside = environment()
    with tempfile.TemporaryDirectory() as folder:
        lines = ["[global]", "timeout = 180"]
        if "PIP_CERT" in outside:
            shutil.copy(outside["PIP_CERT"], f"{folder}/authorities.pem")
            lines.append("cert = /etc/xdg/pip/authorities.pem")
        if "PIP_INDEX_URL" in outside:
            lines.append(f"index-url = {outside['PIP_INDEX_URL']}")
        Path(folder, "pip.conf").write_text("\n".join(lines))
        yield [f"--volume={folder}:/etc/xdg/pip:ro"]


@contextmanager
def _one_at_a_time(name: str) -> Iterator[None]:
    CACHE.mkdir(parents=True, exist_ok=True)
    with (CACHE / f"{Path(name).name}.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        yield


if __name__ == "__main__":  # builds them before the tests, so that no test's duration includes that
    try:
        for build in (threefold_image, variant_image, systemd_image):
            print(f"built {build()}", flush=True)
    except pytest.skip.Exception as reason:
        raise SystemExit(f"error: {reason}") from None
