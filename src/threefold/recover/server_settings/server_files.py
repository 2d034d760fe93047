"""Writes the settings of a recovered server: the old server's, adapted to this machine.

All settings are in the data folder's files and none on the command line, so that later starts use the same ones. Two
versions of postgresql.auto.conf are written: one for the replay, and next to it the final one, which replaces it at the
promotion (recover/conf_overrides.py). A database of Patroni or CloudNativePG has its new values in another file
(recover/postgresql_conf.py).

`inspect_machine` looks at this machine with the permissions of the user that PostgreSQL runs as.
"""

from __future__ import annotations

import asyncio
import contextlib
import grp
import os
import subprocess
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

import psutil

from threefold.kernel.errors import BadInput, Damaged
from threefold.kernel.machine.resources import memory_bytes
from threefold.kernel.output.progress import Progress
from threefold.kernel.output.sql_text import setting_list
from threefold.postgres.binaries import Binaries, ServerAccount
from threefold.postgres.server.accepted_settings import rejected_settings
from threefold.postgres.server.control import read_limits
from threefold.postgres.server.process import Server
from threefold.protect.primary.cluster_manager import Tool
from threefold.recover import conf_overrides
from threefold.recover.folder.durable_writes import write_durably
from threefold.recover.machine.first_checks import check_addresses
from threefold.recover.machine.offer import library_test
from threefold.recover.postgresql_conf import (
    PATRONI_CACHE,
    effective,
    of_file,
    tool_of,
    trusts_local_users,
    yielding_file,
)
from threefold.recover.server_settings import local_settings
from threefold.recover.server_settings.configure import (
    AUTO_CONF,
    set_below_manager,
    take_out,
    update_files,
    write_files,
)
from threefold.recover.server_settings.local_settings import MachineChecks
from threefold.recover.server_settings.outbound_connections import DECIDED, PRELOADED, WORKERS_OFF, OutboundConnections
from threefold.storage.vault.server_record import CONF, ServerRecord

_SOCKETS: Final = "unix_socket_directories"
_ENABLE: Final = {
    Tool.PATRONI: "to enable it, set it with `patronictl edit-config`, or without Patroni in {file}",
    Tool.CLOUDNATIVEPG: "to enable it, set it in the spec of a CloudNativePG Cluster, or without one in {file}",
}
# A standby needs the defaults of these settings. An override would need a restart to be removed after the promotion.
NOT_IN_FILES: Final = (
    "hot_standby",
    "recovery_target",
    "recovery_target_action",
    "recovery_target_inclusive",
    "recovery_target_lsn",
    "recovery_target_name",
    "recovery_target_time",
    "recovery_target_timeline",
    "recovery_target_xid",
)

_HUGE_PAGES: Final = Path("/sys/kernel/mm/hugepages")
_MEMINFO: Final = Path("/proc/meminfo")


@dataclass
class ServerFiles:
    """Writes the configuration files of a recovered server, for its replay and for the time after the promotion.

    - ``chosen`` has the user's settings (--set), which override all others and are never changed.
    - ``start_overrides`` collects the recovery's own values, which replace the old server's.
    - ``highest_limits`` has the values of limits such as max_connections that the replay needs, and ``last_limits`` the
      primary's values at the end of the replay. Where the WAL sets none, the control file has them.
    - ``for_patroni`` says that Patroni starts the folder next, whatever managed the old server.
    """

    into: Path
    progress: Progress
    restore_command: str
    chosen: Mapping[str, str] = field(default_factory=dict)
    connections: OutboundConnections | None = None
    start_overrides: dict[str, str] = field(default_factory=lambda: dict(conf_overrides.SEVERED))
    raised: dict[str, str] = field(default_factory=dict)  # for the replay only: the final values are lower
    highest_limits: Mapping[str, str] = field(default_factory=dict)
    # `last_limits` is None while it is unknown; the caller then calls `keep_limits` after the replay.
    last_limits: Mapping[str, str] | None = field(default_factory=dict)
    for_patroni: bool = False
    manager: Tool | None = None  # known once the files are written

    def write(self, record: ServerRecord | None) -> None:
        """Write the settings for a server that the user starts later, without using PostgreSQL's programs."""
        self._write_files(record)
        missing = local_settings.paths(effective(self.into), existing_files(self.into))
        self.start_overrides |= _reported(missing, self.progress, self.chosen)
        self._leave_to_user()

    async def write_for_user(self, server: Server, record: ServerRecord | None) -> None:
        """Write the settings for a server that the user starts later, adapted to the programs of ``server``.

        The old server's port and addresses remain.
        """
        self._write_files(record)
        self.start_overrides |= await adapt_file_settings(self.into, server, self.progress, self.chosen)
        self._keep_sockets(server, recorded=record is not None)
        self._check_addresses(server, effective(self.into))
        self._leave_to_user()

    def _write_files(self, record: ServerRecord | None) -> None:
        """Write the old server's settings and rules, and find out whether Patroni or CloudNativePG manages it."""
        write_files(self.into, self.progress, record)
        self.manager = Tool.PATRONI if self.for_patroni else tool_of(self.into, record)

    def _leave_to_user(self) -> None:
        """Add the recovery's own settings to the files of a server that this recovery does not start."""
        self._connect(started=False)
        with contextlib.suppress(Damaged):  # PostgreSQL reports a control file that it cannot read
            self._set_limits()
        self._write()
        self._leave_to_manager()

    def _keep_sockets(self, server: Server, *, recorded: bool) -> None:
        """Keep the old server's socket folders, and replace only those that are unusable on this machine."""
        old = effective(self.into).get(_SOCKETS)
        if old and (folders := socket_folders(self.into, server, self.progress, recorded=recorded)) != old:
            self.start_overrides[_SOCKETS] = folders

    def _check_addresses(self, server: Server, settings: Mapping[str, str]) -> None:
        """Tell the user if the server could not listen on its configured port and addresses on this machine."""
        listening = {name: settings.get(name, value) for name, value in local_settings.DEFAULT_ADDRESSES.items()}
        try:
            check_addresses(listening, server.account)
        except BadInput as error:
            self.progress.note(f"{error.message}: before the start, change port or listen_addresses in {CONF}")

    async def write_for(self, server: Server, record: ServerRecord | None) -> None:
        """Write the settings for ``server``, which the recovery starts next.

        Settings that this machine does not support are reported and replaced. Raises BadInput if the server would not
        start.
        """
        self._write_files(record)
        if self.for_patroni:
            self._keep_sockets(server, recorded=record is not None)
        else:
            self._set_addresses(server, recorded=record is not None)
        self.start_overrides |= await adapt_file_settings(self.into, server, self.progress, self.chosen)
        self._connect(started=True)
        self._set_limits()
        self._write()
        reduced = await adapt_memory_settings(self.into, server, self.progress, self.chosen)
        if reduced:
            self.start_overrides |= reduced
            self._write()
        self._leave_to_manager()

    def _set_addresses(self, server: Server, *, recorded: bool) -> None:
        """Choose the port, addresses and socket folders of the new server, and report how they differ from the old."""
        file = yielding_file(self.into).name if self.manager else ""
        _reported(local_settings.addresses(effective(self.into), server.addresses, file), self.progress, self.chosen)
        self.start_overrides |= server.addresses
        if _SOCKETS not in self.chosen:
            self.start_overrides[_SOCKETS] = socket_folders(self.into, server, self.progress, recorded=recorded)

    def _leave_to_manager(self) -> None:
        """Tell the user which settings apply when Patroni or CloudNativePG takes the folder over.

        For an isolated copy, and for Patroni's bootstrap, Patroni's cached configuration is also renamed, so that it is
        not used.
        """
        if self.manager is None:
            return
        isolated = self.connections is not None and self.connections.isolated
        self.progress.note(
            f"the settings of this recovery are in {yielding_file(self.into).name}; those of {self.manager} replace "
            f"them when it takes over{', so give it none that reach production' if isolated else ''}"
        )
        if altered := sorted(of_file(self.into / conf_overrides.PROMOTED).keys() - WORKERS_OFF.keys()):
            self.progress.note(
                f"ALTER SYSTEM on the old server has set {', '.join(altered)}. That hides the values of "
                f"{self.manager} here and on clones, until ALTER SYSTEM RESET"
            )
        cache = self.into / PATRONI_CACHE
        if cache.exists() and (isolated or self.for_patroni):
            kept = cache.replace(cache.with_name(f"{cache.name}.recovered"))
            self.progress.note(f"Patroni starts with bootstrap.dcs; its configuration of the snapshot is in {kept}")
        elif cache.exists():
            self.progress.note(
                f"with an empty DCS, Patroni takes its configuration from {cache}, which is as old as the snapshot; "
                "delete that file to start with bootstrap.dcs"
            )

    def _set_limits(self) -> None:
        """Raise limits such as max_connections to what the replay needs, if the settings have lower ones.

        The primary's values at the target stay afterwards. Higher values apply only during the replay.
        """
        first = read_limits(self.into)
        if self.last_limits is not None:
            self._raise(first | dict(self.last_limits), permanently=True)
        for limits in (first, self.highest_limits):
            self._raise(limits, permanently=False)

    def _raise(self, limits: Mapping[str, str], *, permanently: bool) -> None:
        """Raise each setting that is below its value in ``limits``, for the replay or ``permanently``.

        A setting that the user has chosen is raised only for the replay.
        """
        settings = effective(self.into) | self.start_overrides | dict(self.chosen) | self.raised
        for name, value in local_settings.limits(settings, limits).items():
            if permanently and name not in self.chosen:
                self.start_overrides[name] = value
            else:
                self.raised[name] = value

    def keep_limits(self, last_limits: Mapping[str, str]) -> None:
        """Increase limits such as max_connections in the recovered server's settings to the primary's last values.

        This is for a replay that began before those values were known. Settings that ``--set`` has chosen stay
        unchanged.
        """
        too_low = local_settings.limits(effective(self.into), last_limits)
        raised = {name: value for name, value in too_low.items() if name not in self.chosen}
        if raised and self.manager:
            set_below_manager(self.into, raised)
        elif raised:
            path = self.into / AUTO_CONF
            write_durably(path, conf_overrides.appended(path.read_text(errors="surrogateescape"), raised))

    def put_final_files(self) -> None:
        """Replace the settings of the replay by the final ones, after the promotion."""
        final = self.into / conf_overrides.PROMOTED
        if final.exists():  # PostgreSQL could not run its recovery_end_command
            write_durably(self.into / AUTO_CONF, final.read_text(errors="surrogateescape"))
            final.unlink()
        (self.into / conf_overrides.REPLAYING).unlink(missing_ok=True)

    async def put_in_force(self, server: Server) -> None:
        """Make the promoted server use its final settings: by a reload, or by a restart if limits were raised."""
        if self.raised:
            source = "--set gives" if self.raised.keys() <= self.chosen.keys() else "the server has"
            self.progress.note(
                f"restarting PostgreSQL: the replay needed more than {source} for {', '.join(self.raised)}"
            )
            await server.stop()
            await server.start()
        else:
            server.reload()

    def _connect(self, *, started: bool) -> None:
        """Add the settings that decide which of the server's connections to other servers remain enabled.

        ``started`` says that the recovery starts the server itself. For an isolated copy, these settings also replace
        the user's.
        """
        if self.connections is not None:
            libraries = {name: value for name, value in self.start_overrides.items() if name == PRELOADED}
            before = effective(self.into) | libraries  # without the libraries that this machine lacks
            before |= {name: value for name, value in self.chosen.items() if name in DECIDED}
            advice = _ENABLE[self.manager].format(file=yielding_file(self.into).name) if self.manager else ""
            self.start_overrides = self.connections.start_overrides(
                self.start_overrides, before, started=started, advice=advice
            )
            if self.connections.isolated:
                decided = DECIDED & self.start_overrides.keys()
                self.chosen = {name: value for name, value in self.chosen.items() if name not in decided}

    def _write(self) -> None:
        """Write both versions of postgresql.auto.conf: the one for the replay, and the final one next to it."""
        auto_conf = self.into / AUTO_CONF
        promoted = self.into / conf_overrides.PROMOTED
        final = (promoted if promoted.exists() else auto_conf).read_text(errors="surrogateescape")
        settings = {**self.start_overrides, **self.chosen}
        replaying = conf_overrides.while_replaying(self.restore_command, self.raised)
        if self.manager:
            # Subscriptions that still name production's slots must stay disabled under the manager, too.
            isolated = self.connections is not None and self.connections.isolated
            above = {name: settings.pop(name) for name in WORKERS_OFF if isolated}
            set_below_manager(self.into, settings)
            final = conf_overrides.without(final, settings)
            settings = above
            del replaying["max_standby_archive_delay"]  # it would stay if Patroni starts the replay
        final = conf_overrides.appended(final, settings) if settings else final
        write_durably(promoted, final)
        write_durably(auto_conf, conf_overrides.appended(final, replaying))


def socket_folders(into: Path, server: Server, progress: Progress, *, recorded: bool) -> str:
    """Choose unix_socket_directories for this machine, and tell the user if it differs from the old server's.

    Returns "" if a socket in another folder would let more local users in without a password. ``recorded`` says that
    the files include the settings of the old server's command line.
    """
    settings = effective(into)
    found = local_settings.sockets(settings, lambda folder: usable_for_sockets(folder, server.port, server.account))
    exposed = local_settings.is_exposed(settings, found, recorded=recorded)
    if not exposed or not trusts_local_users((into / "pg_hba.conf").read_text(errors="surrogateescape")):
        if lost := [each for each in setting_list(settings.get(_SOCKETS, "")) if each not in setting_list(found)]:
            why = f"cannot create a socket in {' or '.join(lost)}"
            progress.note(str(local_settings.SettingChange(_SOCKETS, found, why)))
        return found
    progress.note(
        "the server has no Unix socket: pg_hba.conf lets local users in without a password (trust), and the "
        "old socket folder is not here. Log in over TCP, or name one with --set unix_socket_directories=DIR"
    )
    return ""


async def carry_over(
    into: Path, server: Server, progress: Progress, record: ServerRecord, chosen: Mapping[str, str]
) -> None:
    """Give a standby's files the primary's newer settings and rules. Its own overrides remain."""
    path = into / AUTO_CONF
    own = conf_overrides.of_standby(path.read_text(errors="surrogateescape"))
    try:
        update_files(into, progress, record)
        await adapt_standby_files(into, server, progress, chosen)
    finally:
        write_durably(path, conf_overrides.with_standby(path.read_text(errors="surrogateescape"), own))


async def adapt_standby_files(into: Path, server: Server, progress: Progress, chosen: Mapping[str, str]) -> None:
    """Adapt a standby's files to this machine, and remove settings that are only for a recovery.

    PostgreSQL computes its memory only while the server is stopped: call this again before a restart.
    """
    for name in NOT_IN_FILES:
        take_out(into, name, progress, "it would keep the standby from following")
    adaptations = [adapt_file_settings]
    if server.pid is None:
        adaptations.append(adapt_memory_settings)
    for adapt in adaptations:
        changes = await adapt(into, server, progress, chosen)
        if changes:
            path = into / AUTO_CONF
            write_durably(path, conf_overrides.appended(path.read_text(errors="surrogateescape"), changes))


async def adapt_file_settings(
    into: Path, server: Server, progress: Progress, chosen: Mapping[str, str]
) -> dict[str, str]:
    """Return new values for the settings that name files or libraries which this machine lacks.

    Settings that this machine's PostgreSQL rejects are also commented out in the files. Each change is reported, and
    the ``chosen`` settings get no new value.
    """
    files = effective(into)
    machine = await asyncio.to_thread(inspect_machine, server.binaries, server.account, into)
    changes = _reported(
        [*local_settings.paths(files, machine), *local_settings.libraries(files, machine)], progress, chosen
    )
    why = f"PostgreSQL {server.binaries.version} here does not accept it"
    found = True
    while found:  # repeat, because an earlier line may have a rejected value for the same setting
        files = effective(into)
        refused = await asyncio.to_thread(rejected_settings, server.binaries, {**files, **changes})
        removed = [take_out(into, name, progress, why, value=files[name]) for name in refused if name in files]
        found = any(removed)
    return changes


async def adapt_memory_settings(
    into: Path, server: Server, progress: Progress, chosen: Mapping[str, str]
) -> dict[str, str]:
    """Return new values for the settings that need more memory than this machine has, and report them.

    Raises BadInput if the server would not start.
    """
    needed = await server.shared_memory_bytes()
    files = effective(into)
    huge_bytes = free_huge_bytes(files.get("huge_page_size", "0"))
    found = local_settings.memory(files, needed, machine_bytes=memory_bytes(), huge_bytes=huge_bytes)
    return _reported(found, progress, chosen)


def _reported(
    changes: Iterable[local_settings.SettingChange], progress: Progress, chosen: Mapping[str, str]
) -> dict[str, str]:
    """Tell the user about each change, and return the new values; settings that the user has chosen are left out."""
    made = [change for change in changes if change.name not in chosen]
    for change in made:
        progress.note(str(change))
    return {change.name: change.value for change in made}


def inspect_machine(binaries: Binaries, account: ServerAccount, data_dir: Path) -> MachineChecks:
    """Return the tests for whether PostgreSQL's user finds a file, folder, library or group on this machine."""
    return MachineChecks(
        # The data folder may not belong to PostgreSQL's user yet.
        readable=lambda path: (
            _has_permission(account, "-r", path) if path.startswith("/") else (data_dir / path).exists()
        ),
        writable=lambda path: Path(path).is_dir() and _has_permission(account, "-w", path),
        has_library=library_test(binaries),
        has_group=_has_group,
    )


def _has_group(name: str) -> bool:
    """Decide whether this machine has a group of this name; a number always counts as one."""
    try:
        return name.isdecimal() or bool(grp.getgrnam(name))
    except KeyError:
        return False


def existing_files(data_dir: Path) -> MachineChecks:
    """Return the tests of this machine that are possible without knowing PostgreSQL's programs and user.

    They only check that a path exists, and accept every library.
    """

    def exists(path: str) -> bool:
        """Decide whether a path exists; one that this process may not see counts as existing."""
        try:
            return (data_dir / path).exists()
        except PermissionError:  # PostgreSQL's user may have the permission
            return True

    return MachineChecks(readable=exists, writable=exists, has_library=lambda _: True)


def usable_for_sockets(folder: str, port: int, account: ServerAccount) -> bool:
    """Decide whether a server can create its socket for ``port`` in the folder.

    The folder must be writable for ``account``, and no running process may have the socket's lock file.
    """
    if folder.startswith("@"):  # Linux's abstract sockets need no folder
        return True
    lock = Path(folder, f".s.PGSQL.{port}.lock")
    try:
        if psutil.pid_exists(int(lock.read_text().split("\n", 1)[0])):
            return False
    except (OSError, ValueError):
        pass
    return Path(folder).is_dir() and _has_permission(account, "-w", folder)


def free_huge_bytes(page_size: str = "0") -> int:
    """Return how many bytes this machine has in free, unreserved huge pages of one size.

    ``page_size`` is in kB, like huge_page_size; "0" means the system's default.
    """
    size = page_size if page_size.isdigit() and page_size != "0" else _default_huge_kb()
    folder = _HUGE_PAGES / f"hugepages-{size}kB"
    try:
        free, reserved = (int((folder / f"{name}_hugepages").read_text()) for name in ("free", "resv"))
    except (OSError, ValueError):
        return 0
    return max(free - reserved, 0) * int(size) * 1024


def _default_huge_kb() -> str:
    """Return the system's default size of a huge page, in kB, or 2048 if it is unknown."""
    try:
        lines = _MEMINFO.read_text().splitlines()
    except OSError:
        return "2048"
    return next((line.split()[1] for line in lines if line.startswith("Hugepagesize:")), "2048")


def _has_permission(account: ServerAccount, right: str, path: str) -> bool:
    """Decide whether PostgreSQL's user may read (``-r``) or write (``-w``) a path.

    A process with more rights than that user runs the test as ``account``.
    """
    if not account.popen():
        return os.access(path, os.R_OK if right == "-r" else os.W_OK | os.X_OK)
    return subprocess.run(["/usr/bin/test", right, path], check=False, cwd="/", **account.popen()).returncode == 0
