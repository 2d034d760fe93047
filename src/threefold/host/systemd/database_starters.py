"""Finds the services that start a PostgreSQL on this machine: Debian's clusters, and other units of systemd."""

from __future__ import annotations

import os
import re
import shlex
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from threefold.host.systemd.database_unit import DATABASE_HEADER
from threefold.host.systemd.systemctl import systemctl
from threefold.kernel.errors import ThreefoldError
from threefold.kernel.installation import systemd_runs
from threefold.recover.machine.clusters import Cluster, debian_clusters, readable_settings

_SERVER: Final = re.compile(r"argv\[\]=(?:\S*/)?(?:postgres|postmaster|pg_ctl) ")
_FOLDER_OPTION: Final = re.compile(r" (?:-D ?|--pgdata[= ])(/.*?)(?= -| ;| start\b)")
_PORT_OPTION: Final = re.compile(r" (?:-p ?|--port=|-c port=)(\d+)")


@dataclass(frozen=True, slots=True)
class Starter:
    """A unit that starts the server of ``data_dir``. ``is_ours``: `database_unit.py` has written it."""

    unit: str
    data_dir: Path
    port: str
    at_boot: bool
    cluster: Cluster | None = None
    is_ours: bool = False

    def __str__(self) -> str:
        return str(self.cluster) if self.cluster else f"{self.unit} ({self.data_dir})"

    def has_folder(self, folder: Path) -> bool:
        return os.path.realpath(self.data_dir) == os.path.realpath(folder)

    @property
    def is_abandoned(self) -> bool:
        """Whether its database was deleted. A folder whose parent is missing may be on a disk that is not mounted."""
        try:
            (self.data_dir / "PG_VERSION").stat()
        except OSError as error:
            return isinstance(error, FileNotFoundError) and self.data_dir.parent.exists()
        return False

    @property
    def retire_command(self) -> str:
        """The command that stops it, and keeps it from starting at boot. It deletes nothing."""
        sudo = "sudo " * (os.geteuid() != 0)
        return self.cluster.retire_command if self.cluster else f"{sudo}systemctl disable --now {self.unit}"


def find_starters() -> list[Starter]:
    """The starters that this user can see. Without an answer from systemd, only Debian's clusters."""
    found = [Starter(each.unit, each.data_dir, each.port, each.starts_at_boot, each) for each in debian_clusters()]
    with suppress(ThreefoldError):
        found += _units() if systemd_runs() else ()
    return found


def rivals(starters: Sequence[Starter], folder: Path, port: str) -> list[Starter]:
    """The other servers that start at boot with the same port."""
    others = (each for each in starters if not each.has_folder(folder))
    return [each for each in others if each.at_boot and each.port == port and not each.is_abandoned]


def _units() -> Iterator[Starter]:
    """Instances of templates have no unit file, and stopped units may not be loaded, so both lists are read."""
    options = ("--type=service", "--no-legend", "--plain", "--full")
    lines = (systemctl("list-unit-files", *options) + systemctl("list-units", "--all", *options)).splitlines()
    names = sorted({line.split()[0] for line in lines if line.strip() and "@.service" not in line})
    shown = systemctl("show", "--property=Id,ExecStart,Environment,UnitFileState,FragmentPath", "--", *names)
    for block in dict.fromkeys(each.strip() for each in shown.split("\n\n")):  # an alias repeats its unit
        if starter := parse_starter(dict(line.partition("=")[::2] for line in block.splitlines())):
            yield starter


def parse_starter(facts: dict[str, str]) -> Starter | None:
    """Read the properties that `systemctl show` prints. None: the unit starts no PostgreSQL."""
    command, is_ours, variables = facts.get("ExecStart", ""), False, {}
    with suppress(OSError):
        is_ours = Path(facts.get("FragmentPath", "")).read_text(errors="replace").startswith(DATABASE_HEADER)
    with suppress(ValueError):
        variables = dict(each.partition("=")[::2] for each in shlex.split(facts.get("Environment", "")))
    option = None if is_ours else _FOLDER_OPTION.search(command)
    folder = option[1] if option else variables.get("PGDATA")
    if not folder or not (is_ours or _SERVER.search(command)):
        return None
    settings = readable_settings(Path(folder, "postgresql.conf"))
    settings |= readable_settings(Path(folder, "postgresql.auto.conf"))
    given = _PORT_OPTION.search(command)
    port = given[1] if given else settings.get("port") or variables.get("PGPORT", "5432")
    return Starter(facts["Id"], Path(folder), port, facts.get("UnitFileState") == "enabled", is_ours=is_ours)
