"""Fits a standby to its machine, and lists how it differs from the primary that it may replace.

The marker file keeps what cannot be derived from the files later: the notes from adapting them (``notes``), the
overrides for this machine (``overrides``), and the values that a former primary had here (``own_settings``).
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from threefold.features.standby.standby_folder import editing_standby, has_own_rules
from threefold.kernel.output.progress import NoProgress, Progress
from threefold.kernel.output.sql_text import setting_list
from threefold.postgres.server.process import Server
from threefold.recover import conf_overrides
from threefold.recover.folder.marker import read_marker
from threefold.recover.postgresql_conf import effective, of_file, parse, trusts_local_users
from threefold.recover.server_settings import local_settings
from threefold.recover.server_settings.configure import AUTO_CONF
from threefold.recover.server_settings.server_files import inspect_machine, usable_for_sockets

SOCKETS: Final = "unix_socket_directories"
# The values that local_settings.py chooses if a machine lacks the file or folder of a setting. The new primary may run
# with them, while a former primary has these paths on its own machine.
_FALLBACKS: Final = {
    "ssl": "off",
    "ssl_cert_file": local_settings.OWN_CERTIFICATE,
    "ssl_key_file": local_settings.OWN_CERTIFICATE,
    "ssl_ca_file": "",
    "ssl_crl_file": "",
    "ssl_crl_dir": "",
    "ssl_dh_params_file": "",
    "krb_server_keyfile": "",
    "log_directory": "log",
}
_OVERRIDDEN: Final = (
    ("wal_keep_size", "0", "so that no WAL is lost before the protection service has its slot"),
    ("synchronous_standby_names", "", "so that saves wait for the stores"),
)
_ARCHIVE_FOLDER: Final = re.compile(r"""(?:^|[\s'">=])(/[^\s'"%$]*)/%f""")
_MAX_NOTES: Final = 30  # limited, because the agent's beacon carries the notes


class Notes(NoProgress):
    """A progress that collects its notes in ``texts``, and passes them on to another progress."""

    def __init__(self, progress: Progress) -> None:
        self.texts: list[str] = []
        self._progress = progress

    def note(self, text: str) -> None:
        """Keep the note, and show it to the user."""
        self.texts.append(text)
        self._progress.note(text)


@contextmanager
def keeping_notes(data_dir: Path, progress: Progress) -> Iterator[Progress]:
    """Yield a progress whose notes are also saved in the standby's marker when the block ends.

    `differences` later lists these notes.
    """
    notes = Notes(progress)
    yield notes
    with editing_standby(data_dir) as marker:
        known = dict.fromkeys([*marker.notes, *notes.texts])
        marker.notes = list(known)[-_MAX_NOTES:]


def primary_settings(data_dir: Path) -> dict[str, str]:
    """Return the settings in a standby's files without the standby's overrides, which leaves the primary's."""
    auto_conf = data_dir / AUTO_CONF
    altered = (
        conf_overrides.without_standby(auto_conf.read_text(errors="surrogateescape")) if auto_conf.exists() else ""
    )
    return of_file(data_dir / "postgresql.conf") | dict(parse(altered))


def own_settings(data_dir: Path) -> dict[str, str]:
    """Return the settings of a former primary that refer to its machine: socket folders, TLS files and log folder.

    They are kept in the marker, so that the server gets them back as a standby.
    """
    return {name: value for name, value in effective(data_dir).items() if name in {SOCKETS, *_FALLBACKS}}


def own_paths_changed(data_dir: Path, before: Mapping[str, str]) -> bool:
    """Decide whether new settings of the primary affect the paths that `fit_to_machine` has chosen for the standby.

    ``before`` has the primary's settings before the change.
    """
    now, own = primary_settings(data_dir), read_marker(data_dir).own_settings
    return any(now.get(name) != before.get(name) for name in (SOCKETS, *own))


def local_overrides(data_dir: Path) -> dict[str, str]:
    """Return the settings that `fit_to_machine` last chose for this machine, from the standby's marker.

    If the marker has none, as for a standby of an earlier build, the standby gets no socket.
    """
    chosen = read_marker(data_dir).overrides
    return {SOCKETS: ""} if chosen is None else chosen


def fit_to_machine(server: Server) -> None:
    """Choose the standby's socket folders for this machine before a start, and save the choice in its marker.

    A former primary also gets its own TLS files and log folder back.
    """
    data_dir = server.data_dir
    primary, own = primary_settings(data_dir), read_marker(data_dir).own_settings
    chosen = {
        name: value
        for name, value in own.items()
        if name in _FALLBACKS and primary.get(name) in {_FALLBACKS[name], local_settings.stored_copy(value)} - {value}
    }
    if chosen:
        machine = inspect_machine(server.binaries, server.account, data_dir)
        lacking = {change.name for change in local_settings.paths(primary | chosen, machine)}
        chosen = {name: value for name, value in chosen.items() if name not in lacking}
    sockets = str(server.socket_dir or _sockets(server, primary | own))
    if sockets != primary.get(SOCKETS):
        chosen[SOCKETS] = sockets
    if chosen != read_marker(data_dir).overrides:
        with editing_standby(data_dir) as marker:
            marker.overrides = chosen


def _sockets(server: Server, settings: Mapping[str, str]) -> str:
    """Choose the standby's unix_socket_directories from the folders that are usable on this machine.

    Returns "" if pg_hba.conf trusts local users, and a socket there may admit some whom the primary's did not.
    """
    found = local_settings.sockets(settings, lambda folder: usable_for_sockets(folder, server.port, server.account))
    exposed = local_settings.is_exposed(settings, found, recorded=read_marker(server.data_dir).recorded)
    hba = (server.data_dir / "pg_hba.conf").read_text(errors="surrogateescape")
    return "" if exposed and trusts_local_users(hba) else found


def differences(server: Server) -> list[str]:
    """List, as sentences, what applications and administrators will find changed after a switch to this standby."""
    data_dir = server.data_dir
    primary, here = primary_settings(data_dir), effective(data_dir)
    found = [*address_notes(primary, {**server.addresses, SOCKETS: here.get(SOCKETS, "")})]
    for name, default, why in _OVERRIDDEN:
        if (old := primary.get(name, default)) != here.get(name, default):
            found.append(f"{name} is '{here[name]}', {why}; the primary had '{old}'")
    if has_own_rules(data_dir):
        found.append("pg_hba.conf begins with two more rules: they admit Threefold's role from its machine by password")
    if primary.get("archive_mode", "off").lower() not in {"off", "false", "no", "0"}:
        found.append(_archive_note(server, primary.get("archive_command", "")))
    found += read_marker(data_dir).machine.faults  # machine_fit.py
    restored = tuple(f"{name} is " for name in local_overrides(data_dir))
    return found + [note for note in read_marker(data_dir).notes if not note.startswith(restored)]


def address_notes(primary: Mapping[str, str], here: Mapping[str, str]) -> Iterator[str]:
    """Yield a sentence for each way in which the standby's addresses, port or sockets differ from the primary's.

    Pure.
    """
    old = primary.get("listen_addresses", "localhost"), primary.get("port", "5432")
    new = here["listen_addresses"], here["port"]
    if old != new:
        yield (
            f"it listens on {new[0] or 'no address'}, port {new[1]} (listen in threefold.toml); the primary had "
            f"{old[0] or 'no address'}, port {old[1]}"
        )
    wanted, sockets = primary.get(SOCKETS), here[SOCKETS]
    if wanted != "" and not sockets:
        yield "it has no Unix socket: no folder is writable, or pg_hba.conf would trust more local users in another one"
    elif missing := [each for each in setting_list(wanted or "") if each not in setting_list(sockets)]:
        yield f"its Unix socket is in {sockets}, and not in {', '.join(missing)}"


def _archive_note(server: Server, command: str) -> str:
    """Return the sentence that says whether the primary's archive_command can work here after a switch.

    It does not quote the command, which may contain a secret.
    """
    user, folders = server.account.name, dict.fromkeys(_ARCHIVE_FOLDER.findall(command))
    writable = inspect_machine(server.binaries, server.account, server.data_dir).writable
    if closed := [folder for folder in folders if not writable(folder)]:
        return (
            f"archive_command will fail, and pg_wal will grow: the user {user} cannot write to {closed[0]} there. "
            "Create the folder; under systemd, add it to ReadWritePaths= of the standby's unit and restart PostgreSQL"
        )
    return f"it archives WAL as the primary did, as the user {user}; `threefold status` shows if that fails"
