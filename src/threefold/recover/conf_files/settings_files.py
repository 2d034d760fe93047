"""Reads and writes ``postgresql.conf``, and single lines of ``pg_hba.conf``.

Pure, except for the functions that read files.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Final

from threefold.kernel.output.sql_text import identifier
from threefold.postgres.server.accepted_settings import setting_line

# guc-file.l: a setting a line, its name in any case, with or without =; a quote within quotes is doubled or escaped.
_LINE = re.compile(
    r"^[ \t]*([A-Za-z_][A-Za-z0-9_$.]*)(?:[ \t]*=[ \t]*|[ \t]+|(?='))(?:'((?:[^'\\\n]|''|\\.)*)'|([^\s#']+))",
    re.MULTILINE,
)
_ESCAPE = re.compile(r"''|\\(?:([0-7]{1,3})|(.))")
_ESCAPED: Final = {"b": "\b", "f": "\f", "n": "\n", "r": "\r", "t": "\t"}
_TRUST = re.compile(r"^[ \t]*local\b[^#\n]*\btrust\b", re.MULTILINE)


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
