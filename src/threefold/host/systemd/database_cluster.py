"""Makes a recovered PostgreSQL a cluster of Debian's postgresql-common, which pg_lsclusters shows and apt restarts.

An update of the package stops the units ``postgresql@MAJOR-*``, and then starts postgresql.service. That starts each
cluster whose start.conf says "auto". A cluster is a folder in /etc/postgresql that has a postgresql.conf.

Here, that file only includes the data folder's, so snapshots keep storing the settings and access rules as they are.
pg_createcluster would move them to /etc, break their relative includes, and replace the socket folders. It also
removes a cluster with pg_dropcluster after an error. This module changes nothing in the data folder.
"""

from __future__ import annotations

import os
import re
import subprocess
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from itertools import chain, count
from pathlib import Path
from typing import Final

from threefold.host.systemd.database_starters import Starter
from threefold.host.systemd.unit_folder import write_unit
from threefold.kernel.output.sql_text import setting_list
from threefold.postgres.binaries import ServerAccount
from threefold.postgres.server.process import Server
from threefold.recover.machine.clusters import RULE_FILES, Cluster, clusters_folder
from threefold.recover.postgresql_conf import conf_lines, effective, of_file

_HEADER: Final = "# Written by Threefold: the recovered settings and access rules are in the data folder.\n"
_ADVICE: Final = """\
# A line that you add below overrides them. ALTER SYSTEM, which has set the port and the addresses, overrides both.
# Before pg_upgradecluster, read "Debian's cluster" in Threefold's docs/reference/recovery.md.
"""
_CONF: Final = "postgresql.conf"
_AUTO_CONF: Final = "postgresql.auto.conf"
_SOCKETS: Final = "unix_socket_directories"
_CONFTOOL: Final = Path("/usr/bin/pg_conftool")


def has_debians_programs(server: Server) -> bool:
    """Decide whether the server runs the programs that pg_ctlcluster would start."""
    packaged = Path(f"/usr/lib/postgresql/{server.binaries.major}/bin")
    return _CONFTOOL.exists() and server.binaries.bin_dir == packaged.resolve()


def why_no_cluster(folder: Path, owner: str, starters: Sequence[Starter]) -> str:
    """Say why Debian's tools would not run the server of ``folder`` as it runs now. Empty if they would."""
    if owner != "postgres":  # the unit needs a file in /run/postgresql
        return "its folder does not belong to the user postgres"
    if other := next((each for each in starters if each.has_folder(folder)), None):
        return f"{other} names the same folder"
    if re.search(r"""['"$`\\]""", str(folder.resolve())):  # pg_ctl passes the path to a shell
        return "its path has a character that Debian's tools cannot pass on"
    sockets = setting_list(effective(folder).get(_SOCKETS, "/run/postgresql"))
    if not (sockets and sockets[0].startswith("/")):  # a new socket could admit local users without a password
        return "Debian's tools need a Unix socket in a folder with a full path"
    for file in filter(Path.exists, (folder / _CONF, folder / _AUTO_CONF)):
        if subprocess.run([_CONFTOOL, file, "show", "all"], capture_output=True, check=False).returncode != 0:
            return f"pg_conftool cannot read {file}"
    return ""


def new_cluster(system: str, folder: Path, major: int, starters: Sequence[Starter]) -> Cluster:
    """Choose a cluster with a free name, or that of an earlier recovery whose database was deleted."""
    folder = folder.resolve()
    in_usual_place = folder.parent == Path(f"/var/lib/postgresql/{major}")
    # In the name of Debian's unit, a dash stands for a slash.
    stem = re.sub(r"[^A-Za-z0-9]", "_", folder.name if in_usual_place else system)
    deleted = (each.cluster for each in starters if each.cluster and each.is_abandoned)
    reusable = {each.config for each in deleted if each.reads_data_folder}
    names = chain([stem], (f"{stem}_{number}" for number in count(2)))
    configs = (clusters_folder() / str(major) / name for name in names)
    config = next(each for each in configs if each in reusable or not os.path.lexists(each))
    return Cluster(config, folder, effective(folder).get("port", "5432"), "manual")


def config_text(cluster: Cluster) -> str:
    """Return the cluster's postgresql.conf."""
    folder = cluster.data_dir
    paths = {"include": folder / _CONF, "data_directory": folder}
    # Without this file, pg_lsclusters takes any server on the port for this cluster.
    paths["external_pid_file"] = Path(f"/var/run/postgresql/{cluster.version}-{cluster.config.name}.pid")
    paths |= {setting: folder / name for setting, name in RULE_FILES.items()}
    settings = {name: str(path) for name, path in paths.items()} | _addresses(effective(folder))
    return _HEADER + _ADVICE + conf_lines(settings)


def use_recovered_config(cluster: Cluster, owner: ServerAccount, variables: Mapping[str, str], undo: ExitStack) -> None:
    """Create the cluster, or make it read the data folder's files. Its former files are renamed."""
    for folder in reversed((cluster.config, *cluster.config.parents)):
        if not folder.exists():
            folder.mkdir()
            undo.callback(folder.rmdir)
            folder.chmod(0o755)
            os.lchown(folder, owner.uid, owner.gid)
    for name in RULE_FILES.values():  # where Debian's administrators look for them
        link = cluster.config / name
        _set_aside(link, undo)
        link.symlink_to(cluster.data_dir / name)
        undo.callback(link.unlink)
    if not (cluster.config / "environment").exists():
        write_undoably(cluster.config / "environment", conf_lines(variables), undo)
    _set_aside(cluster.config / _CONF, undo)
    write_undoably(cluster.config / _CONF, config_text(cluster), undo)


def update_addresses(cluster: Cluster, undo: ExitStack) -> None:
    """Give the cluster of an earlier recovery the port and sockets of this one. The administrator's lines stay."""
    conf = cluster.config / _CONF
    addresses = _addresses(of_file(cluster.data_dir / _AUTO_CONF))
    lines = conf.read_text(errors="replace").splitlines()
    if not set(conf_lines(addresses).splitlines()) <= set(lines):
        kept = "".join(f"{line}\n" for line in lines if line.partition("=")[0].strip() not in addresses)
        write_undoably(conf, kept + conf_lines(addresses), undo)


def write_undoably(file: Path, text: str, undo: ExitStack) -> None:
    """Write a file that all users may read, and let ``undo`` bring back its former state."""
    before = file.read_text(errors="replace") if file.exists() else None
    write_unit(file, text)
    undo.callback(file.unlink if before is None else lambda: write_unit(file, before))


def _addresses(settings: Mapping[str, str]) -> dict[str, str]:
    """Select what Debian's psql reads from /etc, as a user who cannot open the data folder."""
    return {name: value for name, value in settings.items() if name in {"port", _SOCKETS}}


def _set_aside(file: Path, undo: ExitStack) -> None:
    if os.path.lexists(file):
        names = (file.with_name(f"{file.name}.before-recovery{f'-{n}' * (n > 1)}") for n in count(1))
        aside = file.rename(next(each for each in names if not os.path.lexists(each)))
        undo.callback(aside.replace, file)
