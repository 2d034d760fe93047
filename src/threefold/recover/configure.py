"""Adapts the settings files of a restored data folder to this machine and to the server's new role.

Files that the primary kept outside its data folder are written from the snapshot's record of them
(vault/server_record.py). Without such a record, a strict pg_hba.conf is written.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from pathlib import Path, PurePosixPath
from typing import Final

from threefold.kernel.progress import Progress
from threefold.recover import overrides
from threefold.recover.destination import write_durably
from threefold.recover.settings_files import conf_lines, hba_lines, ident_lines, own_rules, settings_files
from threefold.vault.server_record import ServerRecord, grant_rules

AUTO_CONF: Final = "postgresql.auto.conf"
_WRITTEN: Final = "# Written by threefold recover: the primary kept this file outside its data folder.\n"
# md5 accepts a role's password however it is stored: as md5 or as scram-sha-256.
_STRICT_HBA: Final = """\
# TYPE DATABASE USER ADDRESS METHOD
local all all peer
local replication all peer
host all all all md5
host replication all all md5
"""
_ELSEWHERE: Final = "# Settings that the primary had outside its data folder, written by threefold recover:\n"
_ELSEWHERE_END: Final = "# End of those settings.\n"
# Valid on the old machine only, or set by overrides.py.
_NOT_CARRIED: Final = frozenset(
    {"data_directory", "config_file", "hba_file", "ident_file", "external_pid_file", "hot_standby", "restore_command"}
)


def configure(
    into: Path,
    lay_over: Callable[[str], str],
    progress: Progress,
    *,
    signal: str,
    server: ServerRecord | None = None,
) -> None:
    """Write the settings files, then postgresql.auto.conf as ``lay_over`` returns it, then the signal file.

    ``signal``: recovery.signal, or standby.signal for a server that stays in recovery until it is promoted.
    """
    write_files(into, progress, server)
    auto_conf = into / AUTO_CONF
    write_durably(auto_conf, lay_over(auto_conf.read_text(errors="surrogateescape")))
    # The signal file comes last, so that a server that finds it also has the settings.
    write_durably(into / signal, "")


def write_files(into: Path, progress: Progress, server: ServerRecord | None) -> None:
    """Create missing settings files, and comment out settings that refer to files outside the folder."""
    _write_conf(into / "postgresql.conf", progress, server)
    _write_hba(into / "pg_hba.conf", progress, server)
    ident, auto_conf = into / "pg_ident.conf", into / AUTO_CONF
    if not ident.exists():
        write_durably(ident, _WRITTEN + ident_lines(server.ident or ()) if server else "")
    before = auto_conf.read_text(errors="surrogateescape") if auto_conf.exists() else ""
    write_durably(auto_conf, overrides.without_standby(before))
    _localize(into, [into / "postgresql.conf", auto_conf], progress)


def take_out(into: Path, name: str, progress: Progress, why: str, *, value: str | None = None) -> bool:
    """Comment out a setting in every file that PostgreSQL reads; with ``value``, only lines with that value."""
    found = False
    for file in settings_files(into):
        text, lines = overrides.comment_out_setting(file.read_text(errors="surrogateescape"), name, value)
        for line in lines:
            progress.note(f"{file.relative_to(into)} had {line}: {why}; the line is now a comment")
        if lines:
            write_durably(file, text)
            found = True
    return found


def _write_conf(conf: Path, progress: Progress, server: ServerRecord | None) -> None:
    there = conf.exists()
    if server is None and not there:
        progress.note(
            "the primary kept postgresql.conf outside its data folder, and the snapshot does not have it: check the "
            "recovered server's settings"
        )
        write_durably(
            conf, "# The primary kept its postgresql.conf outside the data folder: its settings are not here.\n"
        )
        return
    settings = _from_elsewhere(server) if server else {}
    if there and not settings:
        return
    before = _without_elsewhere(conf.read_text(errors="surrogateescape")) if there else _WRITTEN
    write_durably(conf, f"{before.rstrip()}\n{_ELSEWHERE}{conf_lines(settings)}{_ELSEWHERE_END}")


def _from_elsewhere(server: ServerRecord) -> dict[str, str]:
    """Settings of the command line and of files outside the data folder."""
    folder = server.data_directory
    return {
        each.name: each.value
        for each in server.settings
        if not (folder and each.file and PurePosixPath(each.file).is_relative_to(folder))
        and each.name not in _NOT_CARRIED
        and not each.name.startswith("recovery_target")
    }


def _without_elsewhere(conf: str) -> str:
    before, begin, rest = conf.partition(_ELSEWHERE)
    return before + rest.partition(_ELSEWHERE_END)[2] if begin else conf


def _write_hba(hba: Path, progress: Progress, server: ServerRecord | None) -> None:
    if hba.exists():
        return
    if server is None or server.hba is None:
        grant = f"; so that the next snapshot has them: {grant_rules(server.role)}" if server and server.role else ""
        progress.note(
            "the primary kept pg_hba.conf outside its data folder, and the snapshot does not have its rules: one was "
            f"written that asks for each role's password over TCP, and for the system user's name locally (peer){grant}"
        )
        write_durably(hba, _WRITTEN + _STRICT_HBA)
        return
    write_durably(hba, _WRITTEN + hba_lines(server.hba) + (own_rules(server.role) if server.role else ""))


def _localize(into: Path, files: list[Path], progress: Progress) -> None:
    """Comment out settings that refer to files outside the data folder, in these files and in those they include."""
    seen: set[Path] = set()
    while files:
        file = files.pop()
        if file in seen or not file.is_file():
            continue
        seen.add(file)
        is_here = partial(_restored, into, file.parent)
        local = overrides.localized(file.read_text(errors="surrogateescape"), is_here)
        for line in local.removed:
            shown = line.encode(errors="surrogateescape").decode(errors="backslashreplace")
            of = "an earlier recovery" if line.lower().startswith("recovery_target") else "the primary's machine"
            progress.note(f"{file.relative_to(into)} had {shown}, from {of}: the line is now a comment")
        if local.removed:
            write_durably(file, local.text)
        for kind, path in local.includes:
            files += (file.parent / path).glob("*.conf") if kind == "include_dir" else [file.parent / path]


def _restored(into: Path, base: Path, path: str) -> bool:
    """Whether the included file was restored, too. ``base``: the folder of the including file."""
    return (base / path).is_relative_to(into) and ".." not in Path(path).parts and (base / path).exists()
