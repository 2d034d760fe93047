"""Hands a recovered PostgreSQL over to systemd, so that it starts at boot and outlives the login session.

systemd cannot adopt a running process, so the server is restarted once. The unit is installed and enabled first. If
any step fails, the changes are taken back, and a server that was running is started again as before.

A unit or a Debian cluster that already has the data folder is used. Otherwise the server becomes a new cluster
(database_cluster.py), or where that is impossible, gets a unit of its own. A server that Threefold itself starts
(`run_by`) needs no service.
"""

from __future__ import annotations

import asyncio
import math
import os
import re
import signal
import stat
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from itertools import chain, count
from pathlib import Path
from typing import Final, Literal

from threefold.host.process_table import ProcessRole
from threefold.host.systemd import database_cluster
from threefold.host.systemd.database_cluster import write_undoably
from threefold.host.systemd.database_starters import Starter, find_starters, rivals
from threefold.host.systemd.database_unit import DatabaseUnit, SocketFolder
from threefold.host.systemd.systemctl import systemctl
from threefold.host.systemd.unit_folder import SYSTEM_UNITS, installed_units
from threefold.host.systemd.units import service_name
from threefold.kernel import local_files
from threefold.kernel.clock import Clock
from threefold.kernel.errors import ThreefoldError
from threefold.kernel.installation import lasting_path, systemd_runs
from threefold.kernel.output.sql_text import setting_list
from threefold.postgres.server.data_folders import links
from threefold.postgres.server.pid_file import Postmaster, postmaster_of
from threefold.postgres.server.process import Server
from threefold.recover.folder.lasting_place import temporary_parent
from threefold.recover.machine.clusters import Cluster
from threefold.recover.postgresql_conf import effective
from threefold.settings.deployment_reader import ownership_of
from threefold.settings.sections.sections import Settings

_ALL_CLUSTERS: Final = "postgresql.service"
_KEPT_VARIABLES: Final = ("TZ", "LD_LIBRARY_PATH")
_POLL_S: Final = 0.05
_APPEAR_TIMEOUT_S: Final = 60  # until the unit's process has written postmaster.pid


@dataclass(frozen=True, slots=True)
class DatabaseService:
    """The unit that is to run a server, with its cluster if it is Debian's.

    ``file`` and ``text`` define it, unless it exists and is not Threefold's. ``warning`` is for the administrator.
    """

    unit: str
    cluster: Cluster | None = None
    file: Path | None = None
    text: str | None = None
    warning: str = ""


def starter_of(starters: Sequence[Starter], folder: Path, major: int) -> Starter | None:
    """The unit that can start this folder. One that starts at boot is preferred."""
    usable = [
        each
        for each in starters
        if each.has_folder(folder)
        and (each.cluster is None or (each.cluster.version == str(major) and each.cluster.start != "disabled"))
    ]
    return max(usable, key=lambda each: each.at_boot, default=None)


def port_of(folder: Path) -> str:
    return effective(folder).get("port", "5432")


def service_for(server: Server, settings: Settings, starters: Sequence[Starter]) -> DatabaseService:
    """Choose what runs the server. A folder that has a starter gets no second one. Raises BadInput."""
    folder, major = server.data_dir, server.binaries.major
    existing = starter_of(starters, folder, major)
    if existing and not existing.is_ours:
        return DatabaseService(existing.unit, existing.cluster)
    name = existing.unit if existing else _free_name(settings.system.name, starters)
    warning = ""
    if systemd_runs() and database_cluster.has_debians_programs(server):
        obstacle = "it has this unit already" if existing else _why_no_cluster(server, starters)
        if not obstacle:
            cluster = database_cluster.new_cluster(settings.system.name, folder, major, starters)
            text = database_cluster.config_text(cluster)
            return DatabaseService(cluster.unit, cluster, cluster.config / "postgresql.conf", text)
        warning = f"apt does not restart {name} after an update. The server is no Debian cluster, because {obstacle}"
    return DatabaseService(name, None, SYSTEM_UNITS / name, _unit(server, settings, starters).text(), warning)


def _why_no_cluster(server: Server, starters: Sequence[Starter]) -> str:
    if not _is_enabled(_ALL_CLUSTERS):  # an update would stop the cluster, and not start it again
        return f"{_ALL_CLUSTERS} is disabled"
    return database_cluster.why_no_cluster(server.data_dir, server.account.name, starters)


def _unit(server: Server, settings: Settings, starters: Sequence[Starter]) -> DatabaseUnit:
    folder = server.data_dir.resolve()
    linked = list(links(folder).values())
    wal = server.data_dir / "pg_wal"
    if wal.is_symlink():
        linked.append(wal)
    return DatabaseUnit(
        settings.system.name,
        lasting_path(server.binaries.program("postgres")),
        folder,
        server.account.name,
        folders=[each.resolve() for each in linked],
        socket_folders=list(_socket_folders(folder)),
        environment={name: os.environ[name] for name in _KEPT_VARIABLES if name in os.environ},
        after=_commit_services(settings),
        before=[each.unit for each in rivals(starters, folder, port_of(folder))],
    )


async def hand_over(
    server: Server, settings: Settings, clock: Clock, note: Callable[[str], None], *, keep_config: bool
) -> str:
    """Let systemd run the server, now and at boot. Returns the unit's name. Raises ThreefoldError.

    ``keep_config``: the files of a Debian cluster in /etc are this server's own, and stay in force.
    """
    starters = await asyncio.to_thread(find_starters)
    was_running = postmaster_of(server.data_dir) is not None
    try:
        with ExitStack() as undo:
            service = service_for(server, settings, starters)
            name, cluster = service.unit, service.cluster
            undo.callback(_try, "daemon-reload")
            changed = False
            if cluster:
                unit = _unit(server, settings, starters)
                changed = _prepare_cluster(cluster, server, unit, undo, keep_config=keep_config and not service.file)
            elif service.file and service.text:
                write_undoably(service.file, service.text, undo)
            systemctl("daemon-reload")
            _enable(name, cluster, undo)
            if changed or not controls(name, server.data_dir):
                await _restart(name, server.data_dir, clock)
            undo.pop_all()
    except OSError as error:
        raise ThreefoldError(f"cannot use {error.filename}: {error.strerror}", hint="check its permissions") from None
    finally:
        if was_running and not postmaster_of(server.data_dir):
            await server.start(timeout=math.inf)
    if service.warning:
        note(service.warning)
    if cluster and changed and not service.file:
        note(
            f"{cluster} now reads the settings in {server.data_dir}; its former files in {cluster.config} were renamed"
        )
    return name


async def _restart(name: str, folder: Path, clock: Clock) -> None:
    """Stop the server, and let the unit start it. After a failure, no server runs."""
    port = port_of(folder)
    try:
        await stop_server(folder, clock)
        await asyncio.to_thread(systemctl, "restart", name)
        started = await _started(name, folder, clock)
        if started.port != port:
            raise ThreefoldError(f"{name} starts PostgreSQL on port {started.port}, not {port}")
    except BaseException as error:
        _try("stop", name)
        await stop_server(folder, clock)
        if isinstance(error, ThreefoldError):
            raise ThreefoldError(error.message, hint=f"see journalctl -u {name}") from None
        raise


async def stop_server(folder: Path, clock: Clock) -> None:
    """A fast shutdown, without a time limit: its checkpoint writes all that the replay has changed."""
    if running := postmaster_of(folder):
        with suppress(ProcessLookupError):
            os.kill(running.pid, signal.SIGINT)
    while postmaster_of(folder):
        await clock.sleep(_POLL_S)


async def _started(name: str, folder: Path, clock: Clock) -> Postmaster:
    """Wait for the end of the start, which not every unit does itself. Raises ThreefoldError."""
    deadline = clock.monotonic() + _APPEAR_TIMEOUT_S
    while main := _main_pid(name):
        found = postmaster_of(folder)
        if found and found.pid == main and found.status != "starting":
            return found
        if not (found and found.pid == main) and clock.monotonic() > deadline:
            break
        await clock.sleep(_POLL_S)
    raise ThreefoldError(f"{name} did not start PostgreSQL")


def controls(name: str, folder: Path) -> bool:
    """Whether the unit's main process is the server of this folder."""
    running = postmaster_of(folder)
    return running is not None and running.pid == _main_pid(name)


def _main_pid(name: str) -> int:
    return int(systemctl("show", "--value", "--property=MainPID", name).strip() or 0)


def _prepare_cluster(
    cluster: Cluster, server: Server, unit: DatabaseUnit, undo: ExitStack, *, keep_config: bool
) -> bool:
    """Write the files of a Debian cluster. Returns whether its settings were replaced."""
    replaces = not (keep_config or cluster.reads_data_folder)
    if replaces:
        database_cluster.use_recovered_config(cluster, server.account, unit.environment, undo)
    if cluster.reads_data_folder:
        database_cluster.update_addresses(cluster, undo)
        write_undoably(SYSTEM_UNITS / f"{cluster.unit}.d/50-threefold.conf", unit.drop_in(), undo)
    if cluster.start != "auto":  # apt stops every cluster, but starts only these
        write_undoably(cluster.config / "start.conf", "auto\n", undo)
    return replaces


def _enable(name: str, cluster: Cluster | None, undo: ExitStack) -> None:
    """Enable the unit. Debian's postgresql.service starts the clusters whose start.conf says "auto"."""
    if not (_is_enabled(name) or (cluster and _is_enabled(_ALL_CLUSTERS))):
        systemctl("enable", name)
        undo.callback(_try, "disable", name)
    _try("reset-failed", name)  # of starts while the folder was not ready


def _is_enabled(name: str) -> bool:
    return systemctl("show", "--value", "--property=UnitFileState", name).strip() == "enabled"


def _try(*arguments: str) -> None:
    with suppress(ThreefoldError):
        systemctl(*arguments)


def _free_name(system: str, starters: Sequence[Starter]) -> str:
    """Choose a name that no unit has, or that of Threefold's unit for a database that was deleted."""
    stem = "postgresql-" + re.sub(r"[^A-Za-z0-9_.-]", "_", system)
    abandoned = {each.unit for each in starters if each.is_ours and each.is_abandoned}
    names = chain([f"{stem}.service"], (f"{stem}-{number}.service" for number in count(2)))
    return next(name for name in names if name in abandoned or not _exists(name))


def _exists(name: str) -> bool:
    folders = (SYSTEM_UNITS, *map(Path, ("/run/systemd/system", "/usr/lib/systemd/system", "/lib/systemd/system")))
    return any(os.path.lexists(folder / name) for folder in folders)


def _commit_services(settings: Settings) -> list[str]:
    """The services that commits can wait for. systemd ignores the order for those that are not installed."""
    names = [service_name(ProcessRole.PROTECT, None)]
    with suppress(ThreefoldError):  # no service can have such a name
        system = settings.system.name
        names += [
            service_name(role, system)
            for role in (ProcessRole.PROTECT, ProcessRole.GUARD, ProcessRole.FILES, ProcessRole.STORES)
        ]
        names += [service_name(ProcessRole.STORES, system, store.name) for store in settings.store]
    return [f"{name}.service" for name in names]


def _socket_folders(data_dir: Path) -> Iterator[SocketFolder]:
    for name in setting_list(effective(data_dir).get("unix_socket_directories", "")):
        folder = (data_dir / name).resolve()
        if folder.is_dir() and temporary_parent(folder) not in {None, folder} and not folder.is_relative_to(data_dir):
            found = folder.stat()
            yield SocketFolder(folder, stat.S_IMODE(found.st_mode), found.st_uid, found.st_gid)


def run_by(settings: Settings, folder: Path) -> Literal["up", "standby"] | None:
    """The command that starts this folder's server. The primary's site has a standby agent only for a fail-back."""
    units = installed_units(SYSTEM_UNITS)
    has_agent = any(unit.role is ProcessRole.STANDBY and unit.system == settings.system.name for unit in units)
    folders = (settings.recovery.data_dir, settings.system.data_dir if has_agent else None)
    sites = [settings.path(each).resolve() for each in folders if each]
    is_primary_folder = folder.resolve() == (settings.folder / local_files.PRIMARY).resolve()
    if is_primary_folder and ownership_of(settings).owns_primary:
        return "up"
    return "standby" if settings.recovery.standby == "warm" and folder.resolve() in sites else None
