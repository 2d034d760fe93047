"""Writes the settings of a recovered server: the old server's, adapted to this machine.

All settings are in the data folder's files and none on the command line, so that later starts use the same ones. Two
versions of postgresql.auto.conf are written: one for the replay, and next to it the final one, which replaces it at the
promotion (overrides.py).
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from threefold.engine.recover import local_settings, overrides
from threefold.engine.recover.addresses import check_addresses
from threefold.engine.recover.configure import AUTO_CONF, take_out, update_files, write_files
from threefold.engine.recover.connections import Connections
from threefold.engine.recover.destination import write_durably
from threefold.engine.recover.isolation import DECIDED, PRELOADED
from threefold.engine.recover.machine import (
    existing_files,
    free_huge_bytes,
    inspect_machine,
    memory_bytes,
    usable_for_sockets,
)
from threefold.engine.recover.settings_files import effective, trusts_local_users
from threefold.kernel.errors import BadInput, Damaged
from threefold.kernel.progress import Progress
from threefold.kernel.sql_text import setting_list
from threefold.postgres.server.accepted_settings import rejected_settings
from threefold.postgres.server.control import read_limits
from threefold.postgres.server.process import Server
from threefold.storage.vault.server_record import CONF, ServerRecord

_SOCKETS: Final = "unix_socket_directories"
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


@dataclass
class ServerFiles:
    """``chosen``: the user's settings (--set), which override all others and are never changed.

    ``highest_limits``: those that the replay needs. ``last_limits``: the primary's at the end of the replay. Where the
    WAL sets none, the control file has them.
    """

    into: Path
    progress: Progress
    restore_command: str
    chosen: Mapping[str, str] = field(default_factory=dict)
    connections: Connections | None = None
    start_overrides: dict[str, str] = field(default_factory=lambda: dict(overrides.SEVERED))
    raised: dict[str, str] = field(default_factory=dict)  # for the replay only: the final values are lower
    highest_limits: Mapping[str, str] = field(default_factory=dict)
    last_limits: Mapping[str, str] = field(default_factory=dict)

    def write(self, record: ServerRecord | None) -> None:
        """Write the settings for a server that the user starts, on a machine without PostgreSQL's programs."""
        write_files(self.into, self.progress, record)
        missing = local_settings.paths(effective(self.into), existing_files(self.into))
        self.start_overrides |= _reported(missing, self.progress, self.chosen)
        self._leave_to_user()

    async def write_for_user(self, server: Server, record: ServerRecord | None) -> None:
        """As `write`, and adapted to the programs of ``server``. The old port and addresses remain."""
        write_files(self.into, self.progress, record)
        self.start_overrides |= await adapt_file_settings(self.into, server, self.progress, self.chosen)
        self._keep_addresses(server, effective(self.into), recorded=record is not None)
        self._leave_to_user()

    def _leave_to_user(self) -> None:
        self._connect(started=False)
        with contextlib.suppress(Damaged):  # PostgreSQL reports a control file that it cannot read
            self._set_limits()
        self._write()

    def _keep_addresses(self, server: Server, settings: Mapping[str, str], *, recorded: bool) -> None:
        """Replace socket folders that this machine lacks, and report addresses on which the server cannot listen."""
        old = settings.get(_SOCKETS)
        if old and (folders := socket_folders(self.into, server, self.progress, recorded=recorded)) != old:
            self.start_overrides[_SOCKETS] = folders
        listening = {name: settings.get(name, value) for name, value in local_settings.DEFAULT_ADDRESSES.items()}
        try:
            check_addresses(listening, server.account)
        except BadInput as error:
            self.progress.note(f"{error.message}: before the start, change port or listen_addresses in {CONF}")

    async def write_for(self, server: Server, record: ServerRecord | None) -> None:
        """Write the settings for ``server``. Report and replace those that this machine does not support.

        Raises BadInput where it would not start.
        """
        write_files(self.into, self.progress, record)
        _reported(local_settings.addresses(effective(self.into), server.addresses), self.progress, self.chosen)
        self.start_overrides |= server.addresses
        if _SOCKETS not in self.chosen:
            self.start_overrides[_SOCKETS] = socket_folders(
                self.into, server, self.progress, recorded=record is not None
            )
        self.start_overrides |= await adapt_file_settings(self.into, server, self.progress, self.chosen)
        self._connect(started=True)
        self._set_limits()
        self._write()
        reduced = await adapt_memory_settings(self.into, server, self.progress, self.chosen)
        if reduced:
            self.start_overrides |= reduced
            self._write()

    def _set_limits(self) -> None:
        first = read_limits(self.into)
        self._raise(first | dict(self.last_limits), permanently=True)
        for limits in (first, self.highest_limits):
            self._raise(limits, permanently=False)

    def _raise(self, limits: Mapping[str, str], *, permanently: bool) -> None:
        """Raise the limits that are too low; those of the user only for the replay."""
        settings = effective(self.into) | self.start_overrides | dict(self.chosen) | self.raised
        for name, value in local_settings.limits(settings, limits).items():
            stays = permanently and name not in self.chosen
            (self.start_overrides if stays else self.raised)[name] = value

    async def settle(self, server: Server) -> None:
        """Put the final settings in force after the promotion."""
        final = self.into / overrides.PROMOTED
        if final.exists():  # PostgreSQL could not run its recovery_end_command
            write_durably(self.into / AUTO_CONF, final.read_text(errors="surrogateescape"))
            final.unlink()
        (self.into / overrides.REPLAYING).unlink(missing_ok=True)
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
        """Decide which connections to other servers remain enabled."""
        if self.connections is not None:
            libraries = {name: value for name, value in self.start_overrides.items() if name == PRELOADED}
            before = effective(self.into) | libraries  # without those that this machine lacks
            before |= {name: value for name, value in self.chosen.items() if name in DECIDED}
            self.start_overrides = self.connections.start_overrides(self.start_overrides, before, started=started)
            if self.connections.isolated:
                decided = DECIDED & self.start_overrides.keys()
                self.chosen = {name: value for name, value in self.chosen.items() if name not in decided}

    def _write(self) -> None:
        auto_conf, promoted = self.into / AUTO_CONF, self.into / overrides.PROMOTED
        before = (promoted if promoted.exists() else auto_conf).read_text(errors="surrogateescape")
        final = overrides.appended(before, {**self.start_overrides, **self.chosen})
        write_durably(promoted, final)
        write_durably(
            auto_conf, overrides.appended(final, overrides.while_replaying(self.restore_command, self.raised))
        )


def socket_folders(into: Path, server: Server, progress: Progress, *, recorded: bool) -> str:
    """unix_socket_directories for this machine. ``recorded``: the files have the command line's settings."""
    settings = effective(into)
    found = local_settings.sockets(settings, lambda folder: usable_for_sockets(folder, server.port, server.account))
    exposed = local_settings.is_exposed(settings, found, recorded=recorded)
    if not exposed or not trusts_local_users((into / "pg_hba.conf").read_text(errors="surrogateescape")):
        if set(setting_list(old := settings.get(_SOCKETS, ""))) - set(setting_list(found)):
            progress.note(str(local_settings.SettingChange(_SOCKETS, found, f"cannot create a socket in all of {old}")))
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
    own = overrides.of_standby(path.read_text(errors="surrogateescape"))
    try:
        update_files(into, progress, record)
        await adapt_standby_files(into, server, progress, chosen)
    finally:
        write_durably(path, overrides.with_standby(path.read_text(errors="surrogateescape"), own))


async def adapt_standby_files(into: Path, server: Server, progress: Progress, chosen: Mapping[str, str]) -> None:
    """Adapt a standby's files to this machine, and remove settings that are only for a recovery.

    PostgreSQL computes its memory only while the server is stopped: call this again before a restart.
    """
    for name in NOT_IN_FILES:
        take_out(into, name, progress, "it would keep the standby from following")
    for fitted in (adapt_file_settings, adapt_memory_settings) if server.pid is None else (adapt_file_settings,):
        changes = await fitted(into, server, progress, chosen)
        if changes:
            path = into / AUTO_CONF
            write_durably(path, overrides.appended(path.read_text(errors="surrogateescape"), changes))


async def adapt_file_settings(
    into: Path, server: Server, progress: Progress, chosen: Mapping[str, str]
) -> dict[str, str]:
    """New values for settings that refer to files of the old machine. Comments out settings that PostgreSQL rejects."""
    files = effective(into)
    machine = await asyncio.to_thread(inspect_machine, server.binaries, server.account, into)
    changes = _reported(
        [*local_settings.paths(files, machine), *local_settings.libraries(files, machine)], progress, chosen
    )
    why, found = f"PostgreSQL {server.binaries.version} here does not accept it", True
    while found:  # an earlier line may set it, too
        files = effective(into)
        refused = await asyncio.to_thread(rejected_settings, server.binaries, {**files, **changes})
        removed = [take_out(into, name, progress, why, value=files[name]) for name in refused if name in files]
        found = any(removed)
    return changes


async def adapt_memory_settings(
    into: Path, server: Server, progress: Progress, chosen: Mapping[str, str]
) -> dict[str, str]:
    """New values for settings that need too much memory. Raises BadInput where the server would not start."""
    needed = await server.shared_memory_bytes()
    files = effective(into)
    huge_bytes = free_huge_bytes(files.get("huge_page_size", "0"))
    found = local_settings.memory(files, needed, machine_bytes=memory_bytes(), huge_bytes=huge_bytes)
    return _reported(found, progress, chosen)


def _reported(
    changes: Iterable[local_settings.SettingChange], progress: Progress, chosen: Mapping[str, str]
) -> dict[str, str]:
    """Report the changes, without those of settings that the user has chosen."""
    made = [change for change in changes if change.name not in chosen]
    for change in made:
        progress.note(str(change))
    return {change.name: change.value for change in made}
