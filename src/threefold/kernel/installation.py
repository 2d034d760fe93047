"""Answers how this Threefold was installed, where it runs, and how another machine gets this version.

The Debian package and the archive have the same files, with a Python of their own (tools/package). Their installer
keeps each version in ``HOME/versions/VERSION``, and points the link ``HOME/current`` to the one in use. A process runs
from its version's folder, so an upgrade does not change its files. What outlives a process names the link.
"""

from __future__ import annotations

import os
import sys
from enum import StrEnum
from importlib.util import find_spec
from pathlib import Path
from typing import Final

from threefold.kernel.errors import BadInput

CRM_PACKAGE: Final = "threefold_crm"
CRM_INSTALL_HINT: Final = "use an installation with the CRM: `pip install .`, or the image that is built without CRM=no"
DEBIAN_HOME: Final = Path("/usr/lib/threefold")
ROOT_JOBS: Final = "THREEFOLD_ROOT_JOBS"  # in the unit of a console's pages: the socket of its jobs that need root
TARGETS_VARIABLE: Final = "THREEFOLD_METRICS_TARGETS"  # each unit sets it to its state folder with this suffix:
TARGETS_SUFFIX: Final = "-metrics"
_MARKER: Final = "THREEFOLD_VERSION"  # a file beside the folder of a package's Python
_DEBIAN_ARCHITECTURES: Final = {"x86_64": "amd64", "aarch64": "arm64"}
_SYSTEM_COMMAND: Final = Path("/usr/bin/threefold")  # the sudo of Red Hat does not search /usr/local/bin


class InstallationKind(StrEnum):
    """The ways to install Threefold."""

    DEBIAN = "deb"
    ARCHIVE = "archive"
    IMAGE = "image"
    PIP = "pip"


def installation_kind() -> InstallationKind:
    """Find out how the running Threefold was installed."""
    if in_image():
        return InstallationKind.IMAGE
    folder = package_folder()
    if folder is None:
        return InstallationKind.PIP
    return InstallationKind.DEBIAN if folder.is_relative_to(DEBIAN_HOME) else InstallationKind.ARCHIVE


def in_image() -> bool:
    """Decide whether this process runs in Threefold's image. The Containerfile sets the variable."""
    return "THREEFOLD_IMAGE" in os.environ


def state_dir_of_unit() -> Path | None:
    """Return the folder that this process may write as a service, or None outside a service."""
    targets = os.environ.get(TARGETS_VARIABLE, "")
    return Path(targets.removesuffix(TARGETS_SUFFIX)) if targets.endswith(TARGETS_SUFFIX) else None


def systemd_runs() -> bool:
    """Decide whether systemd manages this machine now, as sd_booted(3) tests it."""
    return os.path.isdir("/run/systemd/system")  # noqa: PTH112 - `Path.is_dir` raises PermissionError


def systems_folder() -> Path:
    """Return the folder with one settings file for each system of this host."""
    return Path(os.environ.get("THREEFOLD_SYSTEMS_DIR") or "/etc/threefold")


def package_folder() -> Path | None:
    """Return the folder of the running version, if that comes from the Debian package or the archive."""
    folder = Path(sys.prefix).parent
    return folder if os.path.exists(folder / _MARKER) else None  # noqa: PTH110 - `Path.exists` raises PermissionError


def lasting_path(path: Path) -> Path:
    """Return the name that a file of this installation still has after an upgrade. Other paths stay as they are."""
    folder = package_folder()
    if folder is None or folder.parent.name != "versions" or not path.is_relative_to(folder):
        return path
    return folder.parents[1] / "current" / path.relative_to(folder)


def lasting_python() -> Path:
    """Return the Python that a unit or a hint names. After an upgrade, it runs the new version."""
    folder = package_folder()
    return lasting_path(folder / "bin/python") if folder else Path(sys.executable)


def manual_folder() -> Path:
    """Return where a package has the manual. Otherwise it is in the source."""
    folder = package_folder()
    return lasting_path(folder / "docs") if folder else Path("docs")


def is_on_system_path() -> bool:
    """Decide whether `threefold` starts this installation for every user, also after `sudo`."""
    folder = package_folder()
    return folder is not None and _SYSTEM_COMMAND.resolve() == lasting_path(folder / "bin/threefold").resolve()


def debian_architecture() -> str:
    """Return Debian's name for this machine's processor."""
    machine = os.uname().machine
    return _DEBIAN_ARCHITECTURES.get(machine, machine)


def package_file(kind: InstallationKind, version: str) -> str:
    """Name the archive of a version, or for the other kinds its Debian package."""
    if kind is InstallationKind.ARCHIVE:
        return f"threefold-{version}-linux-{os.uname().machine}.tar.gz"
    return f"threefold_{version}_{debian_architecture()}.deb"


def install_command(kind: InstallationKind) -> str:
    """Return what root types to install Threefold, in the folder with the `package_file` or, for pip, the source."""
    if kind is InstallationKind.DEBIAN:
        return "apt-get install -y ./threefold_*.deb"
    if kind is InstallationKind.ARCHIVE:
        return "tar -xf threefold-*-linux-*.tar.gz && threefold-*/install"
    return "python3 -m venv /opt/threefold && /opt/threefold/bin/pip install . && PATH=/opt/threefold/bin:$PATH"


def how_to_get(kind: InstallationKind, version: str) -> str:
    """Say in one or two sentences what a new machine needs for the `install_command`."""
    if kind in {InstallationKind.DEBIAN, InstallationKind.ARCHIVE}:
        return (
            f"The file {package_file(kind, version)}, or a newer one. "
            "Keep a copy away from this site; `make package` builds it from Threefold's source."
        )
    return f"Python 3.11 or newer, and the source of Threefold {version} or newer. Keep a copy away from this site."


def has_crm() -> bool:
    """Find out whether the included CRM is installed.

    Its package is found by name: reading the entry points of all distributions would delay every command.
    """
    found = find_spec(CRM_PACKAGE)
    return found is not None and found.origin is not None  # a folder that is left behind has no origin


def require_crm(purpose: str, alternative: str = "") -> None:
    """Raise BadInput, which says that ``purpose`` needs the included CRM, unless that is installed."""
    if not has_crm():
        hint = f"{alternative}, or {CRM_INSTALL_HINT}" if alternative else CRM_INSTALL_HINT
        raise BadInput(f"{purpose} needs the included CRM, which is not installed", hint=hint)


def job_may_write(folder: Path) -> bool:
    """Decide whether this process can create files in the folder. A console's pages leave that to root's job."""
    return ROOT_JOBS in os.environ or os.access(folder, os.W_OK | os.X_OK)
