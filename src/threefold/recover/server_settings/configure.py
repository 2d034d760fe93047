"""Adapts the settings files of a restored data folder to this machine and to the server's new role.

The server record (vault/server_record.py) supplies what the restored files lack: the settings of the command line, of
files outside the data folder and of symbolic links, which a base backup skips. A record that is newer than the files
replaces their values. access_files.py does the same for pg_hba.conf and pg_ident.conf.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from functools import partial
from pathlib import Path
from typing import Final

from threefold.kernel.output.progress import Progress
from threefold.protect.primary.cluster_manager import Tool
from threefold.recover import conf_overrides
from threefold.recover.folder.durable_writes import write_durably
from threefold.recover.postgresql_conf import (
    OPERATOR_CONF,
    PATRONI_BASE,
    conf_lines,
    effective,
    of_file,
    operator_settings,
    settings_files,
    tool_of,
    yielding_file,
)
from threefold.recover.server_settings.access_files import update_access_rules, write_access_rules
from threefold.recover.server_settings.tls_files import make_certificate, write_client_trust
from threefold.storage.vault.server_record import CONF, HBA, IDENT, ServerRecord, Setting, grant_rules

AUTO_CONF: Final = "postgresql.auto.conf"
_WRITTEN: Final = "# Written by threefold recover: the snapshot does not have the primary's file.\n"
_RECORDED: Final = "# Settings of the primary that the restored files lacked, written by threefold recover:\n"
# Valid on the old machine only, or set by recover/conf_overrides.py.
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
    """Write all configuration of a restored folder: the old server's settings, the caller's, and the signal file.

    ``lay_over`` gets the text of postgresql.auto.conf, and returns it with the caller's settings. ``signal`` is
    recovery.signal, or standby.signal for a server that stays in recovery until it is promoted.
    """
    write_files(into, progress, server)
    auto_conf = into / AUTO_CONF
    write_durably(auto_conf, lay_over(auto_conf.read_text(errors="surrogateescape")))
    # The signal file comes last, so that a server that finds it also has the settings.
    write_durably(into / signal, "")


def write_files(into: Path, progress: Progress, server: ServerRecord | None, *, restored: Path | None = None) -> None:
    """Give the configuration files in ``into`` the settings and access rules that were recorded of the old server.

    Missing files are created, and settings that refer to files outside the folder are commented out. ``restored`` is
    the folder with the snapshot's files, if ``into`` has copies of only some of them.
    """
    conf = into / CONF
    auto_conf = into / AUTO_CONF
    lacking = [each.name for each in (conf, auto_conf) if not each.exists()]
    if CONF in lacking:
        write_durably(conf, _WRITTEN)
    write_durably(auto_conf, conf_overrides.without_standby(_text(auto_conf)))
    _localize(into, [conf, auto_conf], progress)
    if server is not None:
        _write_settings(into, server, lacking)
        write_client_trust(into, server)
    if restored is None:
        make_certificate(into)
    _remove_operator_settings(into, progress, server)
    unknown = list(_unknown(server, lacking))
    unknown += write_access_rules(into, progress, server, restored or into)
    _report(progress, server, unknown)


def update_files(into: Path, progress: Progress, server: ServerRecord) -> None:
    """Update the configuration files of a standby to the settings and access rules in a newer record of the primary.

    This removes the standby's overrides, which the caller has to write again.
    """
    write_durably(into / AUTO_CONF, conf_overrides.without_standby(_text(into / AUTO_CONF)))
    _write_settings(into, server, ())
    write_client_trust(into, server)
    make_certificate(into)
    _remove_operator_settings(into, progress, server)
    update_access_rules(into, progress, server)
    _report(progress, server, list(_unknown(server, ())))


def _remove_operator_settings(into: Path, progress: Progress, server: ServerRecord | None) -> None:
    """Comment out the settings that work only in CloudNativePG's pods, if that operator ran the old server."""
    if tool_of(into, server) is Tool.CLOUDNATIVEPG and (names := list(operator_settings(effective(into)))):
        _remove_settings(into, names)
        progress.note(f"settings for the pods of CloudNativePG are now comments: {', '.join(names)}")


def _report(progress: Progress, server: ServerRecord | None, unknown: list[str]) -> None:
    """Show the notes about unknown settings and rules, and the GRANT with which they would be recorded in future."""
    for note in unknown:
        progress.note(note)
    if not unknown or server is None:
        return
    is_incomplete = server.hba is None or server.known_dotted is not None
    if server.role and is_incomplete:
        progress.note(f"so that all access rules and settings are recorded from now on: {grant_rules(server.role)}")


def _write_settings(into: Path, server: ServerRecord, lacking: Collection[str]) -> None:
    """Change the lines of the settings files that differ from the record of the old server.

    If the record is not newer than the files, the values of the files that the server read remain. ``lacking`` names
    the files that the snapshot lacked, and that were just created.
    """
    read = {str(file.relative_to(into)) for file in _own_files(into)} - set(lacking)
    # Where the server read another file than the folder's postgresql.conf, the latter's values are wrong.
    everything = server.replaces_files or (server.location(CONF) != CONF and CONF not in lacking)
    recorded = {each.name.lower(): each for each in server.settings if _is_carried(each.name)}
    if everything:
        for name in effective(into).keys() - recorded.keys():
            if server.covers(name) and _is_carried(name):
                _comment_out(_own_files(into), name)
    wanted = [each for each in recorded.values() if everything or server.in_folder(each.file) not in read]
    _set(into, [each for each in wanted if not _is_kept(server, each.name, lacking)], server)


def _is_carried(name: str) -> bool:
    """Decide whether a setting of the old server is copied at all; its file paths and recovery targets are not."""
    return name not in _NOT_CARRIED and not name.startswith("recovery_target")


def _is_kept(server: ServerRecord, name: str, lacking: Collection[str]) -> bool:
    """Decide whether a setting keeps its value in the restored files, because that value was waiting for a restart.

    The record has the value that the old server was running with, which is then the older one.
    """
    has_servers_files = server.location(CONF) == CONF and not lacking
    return name in server.pending and has_servers_files and not server.replaces_files


def _set(into: Path, settings: list[Setting], server: ServerRecord) -> None:
    """Write recorded settings into the folder's files, and comment out the lines that contradict them.

    Settings of ALTER SYSTEM go to postgresql.auto.conf, so that RESET works on them. Others go to postgresql.conf, or
    to the file in which Patroni or CloudNativePG expects them.
    """
    auto_conf = into / AUTO_CONF
    in_conf = of_file(into / CONF)
    in_auto = of_file(auto_conf)
    added: dict[Path, dict[str, str]] = {}
    yielding = yielding_file(into)
    for each in settings:
        name = each.name.lower()
        altered = server.in_folder(each.file) == AUTO_CONF
        if not each.file and (in_conf | in_auto).get(name) == each.value:
            continue
        # The command line overrides postgresql.auto.conf.
        if not altered and name in in_auto and (server.replaces_files or not each.file):
            _comment_out([auto_conf], name)
        present = in_auto if altered else in_conf
        if present.get(name) == each.value:
            continue
        if altered:
            _comment_out([auto_conf], name)
            file = auto_conf
        else:
            _comment_out(_own_files(into), name)
            file = yielding if _belongs_to_manager(each, yielding) else into / CONF
        added.setdefault(file, {})[each.name] = each.value
    for file, values in added.items():
        write_durably(file, f"{_text(file).rstrip()}\n{_RECORDED}{conf_lines(values)}".lstrip("\n"))


def _belongs_to_manager(setting: Setting, yielding: Path) -> bool:
    """Decide whether a setting goes into the ``yielding`` file of a cluster manager, and not into postgresql.conf.

    With CloudNativePG, all do, because in postgresql.conf they would stay after it has taken over. A value from
    Patroni's base file goes back there, because Patroni would drop it from postgresql.conf.
    """
    if yielding.name == OPERATOR_CONF:
        return True
    return yielding.name == PATRONI_BASE and Path(setting.file).name == PATRONI_BASE


def _unknown(server: ServerRecord | None, lacking: Collection[str]) -> Iterator[str]:
    """Yield a note for each kind of settings or access rules of the old server that cannot be recovered."""
    conf = "the primary's postgresql.conf was a link or outside its data folder"
    if CONF in lacking and (server is None or not server.data_directory):
        yield f"{conf}, and the snapshot does not have it: check the recovered server's settings"
    elif CONF in lacking and server and server.known_dotted is not None:
        yield f"{conf}: its settings are recovered, except custom ones such as app.name"
    if server is None:
        return
    if pending := [name for name in server.pending if not _is_kept(server, name, lacking)]:
        yield f"a new value waited for a restart of the old server, and is not recovered: {', '.join(pending)}"
    unread = {
        HBA: server.hba is None,
        IDENT: server.ident is None,
        "custom settings such as app.name": server.known_dotted is not None,
        "settings that were reset": not server.data_directory,
    }
    if server.replaces_files and (names := [name for name, found in unread.items() if found]):
        risk = "access rules that were tightened after the snapshot are open again: " if HBA in names else ""
        yield (
            f"{risk}the old server may have loaded a newer configuration than the restored files have. These could not "
            f"be read, and are still the snapshot's: {', '.join(names)}"
        )


def take_out(into: Path, name: str, progress: Progress, why: str, *, value: str | None = None) -> bool:
    """Comment out a setting in all of the folder's settings files, and tell the user ``why``.

    With ``value``, only lines with that value are changed. Returns whether a line was found.
    """
    found = _comment_out(_own_files(into), name, value)
    for file, line in found:
        progress.note(f"{file.relative_to(into)} had {line}: {why}; the line is now a comment")
    return bool(found)


def set_below_manager(into: Path, settings: Mapping[str, str]) -> None:
    """Put settings in force so that Patroni or CloudNativePG can still override them when it takes over.

    They are written into the file that yields to the manager (recover/postgresql_conf.py), and commented out
    in all others.
    """
    file = yielding_file(into)
    _remove_settings(into, settings)
    write_durably(file, conf_overrides.appended(_text(file), settings))


def _remove_settings(into: Path, names: Iterable[str]) -> None:
    """Comment out these settings in every file."""
    files = _own_files(into)
    for name in names:
        _comment_out(files, name)


def _comment_out(files: list[Path], name: str, value: str | None = None) -> list[tuple[Path, str]]:
    """Turn the lines for the setting ``name`` in these files into comments; return each such line with its file.

    With ``value``, only lines with that value are changed.
    """
    found: list[tuple[Path, str]] = []
    for file in files:
        text, lines = conf_overrides.comment_out_setting(_text(file), name, value)
        if lines:
            write_durably(file, text)
            found += [(file, line) for line in lines]
    return found


def _own_files(into: Path) -> list[Path]:
    """Return the server's settings files that are inside the data folder, and may therefore be changed.

    A former primary may also include files elsewhere, which are never changed.
    """
    return [file for file in settings_files(into) if file.parent.resolve().is_relative_to(into.resolve())]


def _text(file: Path) -> str:
    """Return the text of a settings file, or "" if it does not exist."""
    return file.read_text(errors="surrogateescape") if file.exists() else ""


def _localize(into: Path, files: list[Path], progress: Progress) -> None:
    """Comment out settings that refer to files outside the data folder, in these files and in those they include."""
    seen: set[Path] = set()
    while files:
        file = files.pop()
        if file in seen or not file.is_file():
            continue
        seen.add(file)
        is_here = partial(_restored, into, file.parent)
        local = conf_overrides.localized(file.read_text(errors="surrogateescape"), is_here)
        for line in local.removed:
            shown = line.encode(errors="surrogateescape").decode(errors="backslashreplace")
            of = "an earlier recovery" if line.lower().startswith("recovery_target") else "the primary's machine"
            progress.note(f"{file.relative_to(into)} had {shown}, from {of}: the line is now a comment")
        if local.removed:
            write_durably(file, local.text)
        for kind, path in local.includes:
            files += (file.parent / path).glob("*.conf") if kind == "include_dir" else [file.parent / path]


def _restored(into: Path, base: Path, path: str) -> bool:
    """Decide whether the file that an include directive names was restored into the data folder, too.

    ``base`` is the folder of the including file.
    """
    return (base / path).is_relative_to(into) and ".." not in Path(path).parts and (base / path).exists()
