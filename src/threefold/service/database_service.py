"""Hands a recovered PostgreSQL over to systemd, so that it starts at boot and outlives the login session.

systemd cannot adopt a running process, so the server is restarted once. The unit is installed and enabled first. If
any step fails, the changes are taken back, and a server that was running is started again as before.

A unit or a Debian cluster that already has the data folder is used. Otherwise the server gets a unit of its own.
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
from itertools import count
from pathlib import Path
from typing import Final

from threefold.assembly.settings.sections import Settings
from threefold.engine.recover.conf_files.settings_files import conf_lines, effective
from threefold.engine.recover.folder.lasting_place import temporary_parent
from threefold.engine.recover.machine.clusters import Cluster
from threefold.kernel.clock import Clock
from threefold.kernel.errors import ThreefoldError
from threefold.kernel.sql_text import setting_list
from threefold.postgres.server.folders import links
from threefold.postgres.server.postmaster import Postmaster, postmaster_of
from threefold.postgres.server.process import Server
from threefold.service.database_starters import Starter, find_starters, rivals
from threefold.service.database_unit import DatabaseUnit, SocketFolder
from threefold.service.roles import Role, service_name
from threefold.service.systemctl import systemctl
from threefold.service.unit_folder import SYSTEM_UNITS, write_unit

_CLUSTER_HEADER: Final = "# Written by Threefold: the recovered settings and access rules are in the data folder.\n"
_CLUSTER_FILES: Final = ("postgresql.conf", "pg_hba.conf", "pg_ident.conf")
_KEPT_VARIABLES: Final = ("TZ", "LD_LIBRARY_PATH")
_POLL_S: Final = 0.05
_APPEAR_TIMEOUT_S: Final = 60  # until the unit's process has written postmaster.pid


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


def unit_for(server: Server, settings: Settings, starters: Sequence[Starter]) -> tuple[str, str | None]:
    """The name of the server's unit, and its text. None: the unit exists, and is not Threefold's. Raises BadInput."""
    existing = starter_of(starters, server.data_dir, server.binaries.major)
    if existing and not existing.is_ours:
        return existing.unit, None
    folder, wal = server.data_dir.resolve(), server.data_dir / "pg_wal"
    unit = DatabaseUnit(
        settings.system.name,
        server.binaries.program("postgres"),
        folder,
        server.account.name,
        folders=[each.resolve() for each in (*links(folder).values(), *[wal] * wal.is_symlink())],
        socket_folders=list(_socket_folders(folder)),
        environment={name: os.environ[name] for name in _KEPT_VARIABLES if name in os.environ},
        after=_commit_services(settings),
        before=[each.unit for each in rivals(starters, folder, port_of(folder))],
    )
    return existing.unit if existing else _free_name(settings.system.name, starters), unit.text()


async def hand_over(
    server: Server, settings: Settings, clock: Clock, note: Callable[[str], None], *, keep_config: bool
) -> str:
    """Let systemd run the server, now and at boot. Returns the unit's name. Raises ThreefoldError.

    ``keep_config``: the files of a Debian cluster in /etc are this server's own, and stay in force.
    """
    starters = await asyncio.to_thread(find_starters)
    existing = starter_of(starters, server.data_dir, server.binaries.major)
    was_running = postmaster_of(server.data_dir) is not None
    try:
        with ExitStack() as undo:
            name, text = unit_for(server, settings, starters)
            cluster = existing.cluster if existing else None
            if text is not None:
                _install(SYSTEM_UNITS / name, text, undo)
            changed = bool(cluster and not keep_config and _use_recovered_config(cluster, server.data_dir, undo))
            _enable(name, cluster, undo)
            if changed or not controls(name, server.data_dir):
                await _restart(name, server.data_dir, clock)
            undo.pop_all()
    except OSError as error:
        raise ThreefoldError(f"cannot use {error.filename}: {error.strerror}", hint="check its permissions") from None
    finally:
        if was_running and not postmaster_of(server.data_dir):
            await server.start(timeout=math.inf)
    if cluster and changed:
        note(
            f"{cluster} now reads the settings in {server.data_dir}; its former files in {cluster.config} were renamed"
        )
    return name


async def _restart(name: str, folder: Path, clock: Clock) -> None:
    """Stop the server, and let the unit start it. After a failure, no server runs."""
    port = port_of(folder)
    try:
        await _stop(folder, clock)
        await asyncio.to_thread(systemctl, "restart", name)
        started = await _started(name, folder, clock)
        if started.port != port:
            raise ThreefoldError(f"{name} starts PostgreSQL on port {started.port}, not {port}")
    except BaseException as error:
        _try("stop", name)
        await _stop(folder, clock)
        if isinstance(error, ThreefoldError):
            raise ThreefoldError(error.message, hint=f"see journalctl -u {name}") from None
        raise


async def _stop(folder: Path, clock: Clock) -> None:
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


def _install(file: Path, text: str, undo: ExitStack) -> None:
    before = file.read_text(encoding="utf-8") if file.exists() else None
    write_unit(file, text)
    undo.callback(_try, "daemon-reload")
    undo.callback(file.unlink if before is None else lambda: write_unit(file, before))
    systemctl("daemon-reload")


def _enable(name: str, cluster: Cluster | None, undo: ExitStack) -> None:
    """Enable the unit. Debian's postgresql.service starts the clusters whose start.conf says "auto"."""
    if not (_is_enabled(name) or (cluster and cluster.start == "auto" and _is_enabled("postgresql.service"))):
        systemctl("enable", name)
        undo.callback(_try, "disable", name)
    _try("reset-failed", name)  # of starts while the folder was not ready


def _is_enabled(name: str) -> bool:
    return systemctl("show", "--value", "--property=UnitFileState", name).strip() == "enabled"


def _try(*arguments: str) -> None:
    with suppress(ThreefoldError):
        systemctl(*arguments)


def _use_recovered_config(cluster: Cluster, folder: Path, undo: ExitStack) -> bool:
    """Make a Debian cluster read the data folder's files instead of its own. Returns False if it does so already.

    On a new machine, its own files are the package's defaults. Port and sockets are repeated for Debian's psql, which
    reads them as users who cannot open the data folder.
    """
    conf = cluster.config / "postgresql.conf"
    if conf.read_text(errors="replace").startswith(_CLUSTER_HEADER):
        return False
    for file in filter(Path.exists, (cluster.config / name for name in _CLUSTER_FILES)):
        names = (file.with_name(f"{file.name}.before-recovery{f'-{n}' * (n > 1)}") for n in count(1))
        undo.callback(file.rename(next(each for each in names if not each.exists())).replace, file)
    own = {
        "data_directory": cluster.data_dir,
        "hba_file": folder / "pg_hba.conf",
        "ident_file": folder / "pg_ident.conf",
    }
    addresses = {
        name: value for name, value in effective(folder).items() if name in {"port", "unix_socket_directories"}
    }
    lines = {name: str(value) for name, value in {**own, **addresses, "include": folder / "postgresql.conf"}.items()}
    write_unit(conf, _CLUSTER_HEADER + conf_lines(lines))
    return True


def _free_name(system: str, starters: Sequence[Starter]) -> str:
    """Choose a name that no unit has, or that of Threefold's unit for a database that was deleted."""
    stem = "postgresql-" + re.sub(r"[^A-Za-z0-9_.-]", "_", system)
    abandoned = {each.unit for each in starters if each.is_ours and each.is_abandoned}
    names = (f"{stem}{f'-{number}' * (number > 1)}.service" for number in count(1))
    return next(name for name in names if name in abandoned or not _exists(name))


def _exists(name: str) -> bool:
    folders = (SYSTEM_UNITS, *map(Path, ("/run/systemd/system", "/usr/lib/systemd/system", "/lib/systemd/system")))
    return any(os.path.lexists(folder / name) for folder in folders)


def _commit_services(settings: Settings) -> list[str]:
    """The services that commits can wait for. systemd ignores the order for those that are not installed."""
    names = [service_name(Role.PROTECT, None)]
    with suppress(ThreefoldError):  # no service can have such a name
        system = settings.system.name
        names += [service_name(role, system) for role in (Role.PROTECT, Role.GUARD, Role.FILES, Role.STORES)]
        names += [service_name(Role.STORES, system, store.name) for store in settings.store]
    return [f"{name}.service" for name in names]


def _socket_folders(data_dir: Path) -> Iterator[SocketFolder]:
    for name in setting_list(effective(data_dir).get("unix_socket_directories", "")):
        folder = (data_dir / name).resolve()
        if folder.is_dir() and temporary_parent(folder) not in {None, folder} and not folder.is_relative_to(data_dir):
            found = folder.stat()
            yield SocketFolder(folder, stat.S_IMODE(found.st_mode), found.st_uid, found.st_gid)
