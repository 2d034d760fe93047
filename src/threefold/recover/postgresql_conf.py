"""Reads the configuration files of a data folder, and finds the one that takes a recovery's settings.

Pure, except for the functions that read files.

Patroni or CloudNativePG may have managed the database. postgresql.auto.conf would hide the manager's values, on this
node and on every clone. So the settings go into a file that yields to the manager, and their lines in the other files
become comments:

- Patroni rewrites postgresql.conf, which includes postgresql.base.conf before Patroni's values. Where that file does
  not exist, Patroni renames postgresql.conf to it (patroni.postgresql.config).
- CloudNativePG rewrites custom.conf, which postgresql.conf includes (pkg/management/postgres/configuration.go).

A server that is started by hand has the settings, and a manager that takes it over has its own.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Final

from threefold.kernel.output.sql_text import identifier
from threefold.postgres.server.accepted_settings import setting_line
from threefold.protect.primary.cluster_manager import Tool, recorded_manager
from threefold.storage.vault.server_record import CONF, ServerRecord

# guc-file.l: a setting a line, its name in any case, with or without =; a quote within quotes is doubled or escaped.
_LINE = re.compile(
    r"^[ \t]*([A-Za-z_][A-Za-z0-9_$.]*)(?:[ \t]*=[ \t]*|[ \t]+|(?='))(?:'((?:[^'\\\n]|''|\\.)*)'|([^\s#']+))",
    re.MULTILINE,
)
_ESCAPE = re.compile(r"''|\\(?:([0-7]{1,3})|(.))")
_ESCAPED: Final = {"b": "\b", "f": "\f", "n": "\n", "r": "\r", "t": "\t"}
_TRUST = re.compile(r"^[ \t]*local\b[^#\n]*\btrust\b", re.MULTILINE)

PATRONI_BASE: Final = "postgresql.base.conf"
PATRONI_CACHE: Final = "patroni.dynamic.json"  # with an empty DCS, Patroni prefers it to bootstrap.dcs
OPERATOR_CONF: Final = "custom.conf"
_OPERATOR_FILES: Final = frozenset({OPERATOR_CONF, "override.conf"})
_OPERATOR_PROGRAMS: Final = "/controller/"
_OPERATOR_PREFIX: Final = "cnpg."
# What the operator forbids, or does in place of PostgreSQL.
_OPERATOR_ONLY: Final = ("allow_alter_system", "restart_after_crash", "restore_command", "synchronized_standby_slots")


def parse(text: str) -> Iterator[tuple[str, str]]:
    """Yield the name and the value of each setting in the text of a settings file, in order.

    Names are in lower case. Include directives are yielded like settings.
    """
    for line in _LINE.finditer(text):
        yield line[1].lower(), line[3] if line[2] is None else _ESCAPE.sub(_unescape, line[2])


def effective(into: Path) -> dict[str, str]:
    """Return the settings that PostgreSQL would read from a data folder's files, with their includes.

    The last value of a setting counts, so postgresql.auto.conf overrides postgresql.conf.
    """
    return of_file(into / "postgresql.conf") | of_file(into / "postgresql.auto.conf")


def of_file(file: Path) -> dict[str, str]:
    """Return the settings of one settings file, and of the files that it includes."""
    return dict(_included(file, ()))


def settings_files(into: Path) -> list[Path]:
    """List the files from which PostgreSQL reads the settings of a data folder, with the included ones."""
    found: list[Path] = []
    for file in (into / "postgresql.conf", into / "postgresql.auto.conf"):
        list(_included(file, (), found))
    return list(dict.fromkeys(found))


def conf_lines(settings: Mapping[str, str]) -> str:
    """Write settings as the lines of a PostgreSQL settings file."""
    return "".join(f"{setting_line(name, value)}\n" for name, value in settings.items())


def own_rules(role: str) -> str:
    """Return the lines of pg_hba.conf that let Threefold's role connect from this machine with its password.

    The old server's rules may not allow that. The method ``md5`` accepts SCRAM passwords, too.
    """
    return f"host all {identifier(role)} samehost md5\nhost replication {identifier(role)} samehost md5\n"


def trusts_local_users(hba: str) -> bool:
    """Decide whether the text of a pg_hba.conf has a rule that accepts local logins without a password."""
    return _TRUST.search(hba.replace("\\\n", " ")) is not None


def _unescape(found: re.Match[str]) -> str:
    """Return the character for which an escape sequence or a doubled quote in a setting's value stands."""
    if found[1]:
        return chr(int(found[1], 8))
    return _ESCAPED.get(found[2], found[2]) if found[2] else "'"


def _included(file: Path, above: tuple[Path, ...], read: list[Path] | None = None) -> Iterator[tuple[str, str]]:
    """Yield the settings of a file and of its includes, in the order in which PostgreSQL reads them.

    ``above`` has the files that include this one, so that a cycle ends. Each file that is read is added to ``read``.
    """
    if file in above or not file.is_file():
        return
    if read is not None:
        read.append(file)
    for name, value in parse(file.read_text(errors="surrogateescape")):
        if name in {"include", "include_if_exists"}:
            yield from _included(file.parent / value, (*above, file), read)
        elif name == "include_dir":
            for each in sorted((file.parent / value).glob("*.conf")):
                yield from _included(each, (*above, file), read)
        else:
            yield name, value


def tool_of(into: Path, record: ServerRecord | None) -> Tool | None:
    """Find out whether Patroni or CloudNativePG managed the old server; return None if neither did.

    The record is asked first. The restored files also show a Patroni that had not restarted its server yet.
    """
    if recorded := record and recorded_manager(record):
        return recorded.tool
    file = yielding_file(into)
    # A plain server can use that name too, so look for the operator's settings, even in comments.
    if file.name == OPERATOR_CONF:
        return Tool.CLOUDNATIVEPG if _OPERATOR_PREFIX.encode() in file.read_bytes() else None
    return Tool.PATRONI if file.name == PATRONI_BASE else None


def yielding_file(into: Path) -> Path:
    """Return the settings file whose values apply until a cluster manager takes over, and then give way to its own.

    This is postgresql.base.conf for Patroni, custom.conf for CloudNativePG, and otherwise postgresql.conf.
    """
    names = {file.name for file in settings_files(into) if file.parent == into}
    if PATRONI_BASE in names:
        return into / PATRONI_BASE
    return into / (OPERATOR_CONF if names >= _OPERATOR_FILES else CONF)


def operator_settings(settings: Mapping[str, str]) -> Iterator[str]:
    """Yield the names of the settings that work only in CloudNativePG's pods, or that identify its servers."""
    yield from (name for name in settings if name in _OPERATOR_ONLY or name.startswith(_OPERATOR_PREFIX))
    if settings.get("archive_command", "").startswith(_OPERATOR_PROGRAMS):
        yield from ("archive_command", "archive_mode")
