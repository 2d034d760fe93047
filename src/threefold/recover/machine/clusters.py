"""Reads the clusters of Debian's postgresql-common, which can hold the port or the folder that a recovery needs.

`apt install postgresql-N` creates the cluster N/main on port 5432, and starts it, also at each boot. The files
are read as PgCommon.pm reads them. The commands that this module proposes delete nothing.
"""

from __future__ import annotations

import os
import shlex
import subprocess
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from threefold.kernel.errors import Refused, ThreefoldError
from threefold.kernel.output.user_shell import calling_shell
from threefold.postgres.server.pid_file import postmaster_of
from threefold.recover.folder.marker import has_marker
from threefold.recover.postgresql_conf import of_file, parse

RULE_FILES: Final = {"hba_file": "pg_hba.conf", "ident_file": "pg_ident.conf"}
_DATABASES_OF_INITDB: Final = {"1", "4", "5", "pgsql_tmp"}  # template1, template0 and postgres, since version 15
_FIRST_USER_OID: Final = 16384  # FirstNormalObjectId, access/transam.h
_ENABLED: Final = Path("/etc/systemd/system/multi-user.target.wants")


@dataclass(frozen=True, slots=True)
class Cluster:
    """A PostgreSQL cluster that Debian's postgresql-common manages on this machine, such as 17/main.

    ``config`` is its folder in /etc/postgresql. ``start`` is auto, manual or disabled, as in start.conf.
    """

    config: Path
    data_dir: Path
    port: str
    start: str

    def __str__(self) -> str:
        """Name the cluster for messages, such as "Debian's empty cluster 17/main"."""
        return f"Debian's {'empty ' * self.is_empty}cluster {self.version}/{self.config.name}"

    @property
    def version(self) -> str:
        """Return the cluster's major version of PostgreSQL."""
        return self.config.parent.name

    @property
    def unit(self) -> str:
        """Return the name of the systemd unit that runs the cluster."""
        return f"postgresql@{self.version}-{self.config.name}.service"

    @property
    def is_enabled(self) -> bool:
        """Tell whether `systemctl enable` was used for the cluster, which starts it at boot although it is manual."""
        return (_ENABLED / self.unit).is_symlink()

    @property
    def starts_at_boot(self) -> bool:
        """Tell whether the cluster starts at boot, because of its start.conf or of its enabled unit."""
        return self.start == "auto" or (self.start == "manual" and self.is_enabled)

    @property
    def reads_data_folder(self) -> bool:
        """Tell whether the cluster includes the settings in its data folder, as that of a recovery does."""
        included = (Path(value) for name, value in _own_lines(self.config / "postgresql.conf") if name == "include")
        return any(each.name == "postgresql.conf" and self.has_folder(each.parent) for each in included)

    @property
    def is_empty(self) -> bool:
        """Tell whether the cluster has only the databases and relations that initdb creates.

        The answer is False if this user cannot see its files.
        """
        with suppress(OSError):
            base = self.data_dir / "base"
            has_more = any((self.data_dir / "pg_tblspc").iterdir()) or has_marker(self.data_dir)
            if has_more or {each.name for each in base.iterdir()} - _DATABASES_OF_INITDB:
                return False
            return all(int(each.name) < _FIRST_USER_OID for each in base.glob("*/*") if each.name.isdecimal())
        return False

    @property
    def runs(self) -> bool:
        """Tell whether the cluster's server is running.

        A user without access to the data folder relies on the process id file that pg_ctlcluster asks for, which all
        users can see.
        """
        if not os.access(self.data_dir, os.X_OK):
            return os.path.lexists(f"/run/postgresql/{self.version}-{self.config.name}.pid")
        return postmaster_of(self.data_dir) is not None

    @property
    def stop_command(self) -> str:
        """Return the shell command that stops the cluster, for a hint."""
        return f"{_sudo()}pg_ctlcluster {self.version} {shlex.quote(self.config.name)} stop"

    @property
    def retire_command(self) -> str:
        """Return the shell command that stops the cluster and keeps it from starting at boot, for a hint."""
        steps = [self.stop_command] * self.runs
        if self.start == "auto":
            steps.append(f"echo manual | {_sudo()}tee {shlex.quote(str(self.config / 'start.conf'))}")
        if self.is_enabled:
            steps.append(f"{_sudo()}systemctl disable {shlex.quote(self.unit)}")
        return "; ".join(steps)

    def retire(self) -> None:
        """Do what `retire_command` does. Raises ThreefoldError."""
        command = self.retire_command
        done = subprocess.run(["/bin/sh", "-ec", command], capture_output=True, errors="replace", cwd="/", check=False)
        if done.returncode:
            raise ThreefoldError(f"cannot stop {self}: {' '.join(done.stderr.split())}", hint=f"run:  {command}")

    def own_setting(self, name: str) -> str | None:
        """Return a value of the cluster's postgresql.conf itself, without the files that it includes."""
        return dict(_own_lines(self.config / "postgresql.conf")).get(name)

    def has_folder(self, folder: Path) -> bool:
        """Tell whether ``folder`` is the cluster's data folder, also if it is reached through a link."""
        return os.path.realpath(self.data_dir) == os.path.realpath(folder)


def clusters_folder() -> Path:
    """Return the folder that has the settings of all clusters."""
    return Path(os.environ.get("PG_CLUSTER_CONF_ROOT") or "/etc/postgresql")


def debian_clusters() -> list[Cluster]:
    """List the clusters of Debian's postgresql-common whose settings this user can read."""
    found = []
    for file in sorted(clusters_folder().glob("*/*/postgresql.conf")):
        settings = readable_settings(file) or dict(_own_lines(file))  # an included file may be closed to this user
        if data_dir := settings.get("data_directory"):
            settings |= readable_settings(Path(data_dir, "postgresql.auto.conf"))
            found.append(Cluster(file.parent, Path(data_dir), settings.get("port", "5432"), _start_mode(file.parent)))
    return found


def cluster_on(port: str) -> Cluster | None:
    """Return the running cluster of Debian's postgresql-common that has this port, or None."""
    return next((each for each in debian_clusters() if each.port == port and each.runs), None)


def readable_settings(file: Path) -> dict[str, str]:
    """Read the settings in another server's file; return none if this user cannot read it."""
    try:
        return of_file(file)
    except OSError:
        return {}


def _own_lines(file: Path) -> list[tuple[str, str]]:
    """Read the settings and include directives in one file; return none if this user cannot read it."""
    try:
        return list(parse(file.read_text(errors="surrogateescape")))
    except OSError:
        return []


def refuse_folder_of_empty_cluster(folder: Path) -> None:
    """Raise Refused if ``folder`` has the empty cluster that Debian's package has created.

    The hint has the command that moves this cluster out of the way.
    """
    for cluster in debian_clusters():
        if cluster.has_folder(folder) and cluster.is_empty:
            move = shlex.join(["mv", "-T", str(cluster.data_dir), f"{cluster.data_dir}.unused"])
            command = " && ".join([*[cluster.stop_command] * cluster.runs, f"{_sudo()}{move}"])
            raise Refused(
                f"{folder} contains {cluster}", hint=f"set it aside, then run the same command again:  {command}"
            )


def _start_mode(config: Path) -> str:
    """Read from a cluster's start.conf whether it starts at boot: auto, manual or disabled. The default is auto."""
    with suppress(OSError):
        for line in (config / "start.conf").read_text(errors="replace").splitlines():
            if mode := line.partition("#")[0].strip():
                return mode
    return "auto"


def _sudo() -> str:
    """Return the prefix that a proposed command needs to run as root: "sudo ", or nothing for root itself."""
    return "sudo " * (not calling_shell().is_root)
