"""Reads a file of environment variables, such as the threefold.env from which a folder's services get their secrets.

Its lines have the form ``VARIABLE='value'``. People write such a file as they would for a shell. So ``export``, a
comment after the value, a byte order mark and all line ends are accepted. A line whose meaning is in doubt gets a
*fault*, which never quotes it: it may be a secret.

systemd's ``EnvironmentFile`` drops a line with ``export`` or a byte order mark, and takes a comment for a part of the
value (src/basic/env-file.c). In a file that systemd reads, these are faults too.
"""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Collection, Iterator
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Final

from threefold.kernel.disk import secret_file
from threefold.kernel.errors import BadInput
from threefold.kernel.parsing.text_file import stripped

_ASSIGNMENT: Final = re.compile(
    r"""
    (?P<mark>\ufeff)? [ \t]*+ (?P<export>export[ \t]++)? (?P<name>\w++) [ \t]*+ = [ \t]*+
    (?: '(?P<single>[^']*+)'
      | "(?P<double>(?>\\.|[^"\\])*+)"
      | (?!['"]) (?P<bare>(?>\\. | [^\\\r\n\#] | (?<![ \t])\# | \\\Z)*+) )
    [ \t]*+ (?P<comment>(?<=[ \t])\#[^\r\n]*+)? (?:\r\n?|\n|\Z)
    """,
    re.VERBOSE | re.DOTALL | re.ASCII,
)
_LINE_END: Final = re.compile(r"\r\n?|\n")
_WITHOUT_EFFECT: Final = re.compile(r"([#;].*|export([ \t]+\w+)+)?")
_OPENING_QUOTE: Final = re.compile(r"""(?:export[ \t]+)?(\w+)[ \t]*=[ \t]*['"]""", re.ASCII)
_ESCAPE_IN_QUOTES: Final = re.compile(r'\\(?:(["\\`$])|\n)')
_BARE_ESCAPE: Final = re.compile(r"\\(?:[\r\n]|(.))")
_SUBSTITUTION: Final = re.compile(r"\$[\w{(]|`")
_FURTHER_STATEMENT: Final = re.compile(r";|&&|[ \t]\w+=")
_LATER_EXPORT: Final = re.compile(r";[ \t]*export[ \t]")
_COMMENT_AFTER_OTHER_SPACE: Final = re.compile(r"\s#")
_TYPOGRAPHIC_QUOTES: Final = tuple("\u2018\u2019\u201a\u201c\u201d\u201e\u00ab\u00bb")


LOADED_FILE: Final = "THREEFOLD_VARIABLES_LOADED"  # names the file from which this process or its parent has variables
_HINT: Final = "write each variable as VARIABLE='value', and each comment on a line of its own, in UTF-8 without BOM"


@dataclass(frozen=True, slots=True)
class VariableLine:
    """A line with its end, or several that a value in quotes spans. ``value`` is None if it sets no variable."""

    number: int
    text: str = field(repr=False)
    name: str = ""
    value: str | None = field(default=None, repr=False)
    fault: str = ""  # follows "line 3"


def lines_of(text: str, *, for_systemd: bool = False) -> Iterator[VariableLine]:
    """Divide the whole text into lines. A faulty line does not affect the next one."""
    position = 0
    number = 1
    while position < len(text):
        if found := _ASSIGNMENT.match(text, position):
            line = _assignment(number, found, for_systemd=for_systemd)
        else:
            end = _LINE_END.search(text, position)
            line = _other_line(number, text[position : end.end() if end else None])
        yield line
        position += len(line.text)
        number += len(_LINE_END.findall(line.text))


def _assignment(number: int, found: re.Match[str], *, for_systemd: bool) -> VariableLine:
    line = VariableLine(number, found[0], found["name"])
    if for_systemd and (fault := _fault_for_systemd(found)):
        return replace(line, fault=fault)
    if found["single"] is not None:
        return replace(line, value=found["single"])
    if not for_systemd and _needs_shell(found):
        line = replace(line, fault="needs a shell: it has a substitution, or more than one assignment")
    if found["double"] is not None:
        return replace(line, value=_ESCAPE_IN_QUOTES.sub(r"\1", found["double"]))
    value = found["bare"].rstrip(" \t")
    if for_systemd and "\\" in value:
        return replace(line, value=_BARE_ESCAPE.sub(r"\1", value))
    return replace(line, value=value, fault=line.fault or _fault_without_quotes(value))


def _needs_shell(found: re.Match[str]) -> bool:
    """Decide whether a line is written for a shell, which would give the variable another value."""
    bare = found["bare"] or ""
    if not found["export"]:
        return bool(_LATER_EXPORT.search(bare))
    unescaped = _ESCAPE_IN_QUOTES.sub("", found["double"] or bare)
    return bool(_SUBSTITUTION.search(unescaped) or _FURTHER_STATEMENT.search(bare))


def _fault_for_systemd(found: re.Match[str]) -> str:
    if found["mark"]:
        return "starts with a byte order mark, so systemd ignores it"
    if found["export"]:
        return "starts with export, so systemd ignores it"
    if found["comment"]:
        return "ends with a comment, which systemd takes for a part of the value"
    return ""


def _fault_without_quotes(value: str) -> str:
    if "\\" in value:
        return "has a backslash outside quotes"
    if value.startswith(_TYPOGRAPHIC_QUOTES):
        return "has typographic quotes"
    if stripped(value) != value or _COMMENT_AFTER_OTHER_SPACE.search(value):
        return "has an invisible character at an end of its value"
    return ""


def _other_line(number: int, text: str) -> VariableLine:
    content = stripped(text)
    if _WITHOUT_EFFECT.fullmatch(content):
        return VariableLine(number, text)
    if opened := _OPENING_QUOTE.match(text.lstrip("\ufeff \t")):
        return VariableLine(
            number, text, opened[1], fault="has a quote that is not closed, or text after the closing quote"
        )
    return VariableLine(number, text, fault="is not an assignment")


def read_variables(file: Path, *, for_systemd: bool = False) -> dict[str, str]:
    """Return the variables of a file; none if it does not exist. Raises Refused, and BadInput for a faulty line.

    ``for_systemd`` says that a unit names the file as its ``EnvironmentFile``.
    """
    return usable_variables(file, _raise, for_systemd=for_systemd)


def usable_variables(
    file: Path, on_fault: Callable[[BadInput], None] = lambda _: None, *, for_systemd: bool = False
) -> dict[str, str]:
    """Read a file like `read_variables`, but go on after a faulty line, which must not cost a service its keys."""
    variables = {}
    for line in lines_of(_text_of(file), for_systemd=for_systemd):
        if line.fault:
            on_fault(_error(file, line))
        if line.value is not None:
            variables[line.name] = line.value
    return variables


def refresh_variables(names: Collection[str]) -> None:
    """Give these variables the values that the loaded file has now. Raises BadInput, Refused.

    A variable that is missing or empty there keeps its value, because the file may be half written.
    """
    if names and (file := os.environ.get(LOADED_FILE)):
        lines = {line.name: line for line in lines_of(_text_of(Path(file))) if line.name in names}
        changed = [line for line in lines.values() if line.value is None or line.value != os.environ.get(line.name)]
        if faulty := next((line for line in changed if line.fault), None):
            raise _error(Path(file), faulty)
        os.environ.update({line.name: line.value for line in changed if line.value})


def without_variables(text: str, names: Collection[str]) -> str:
    """Return the text of a file without its assignments to ``names``."""
    return "".join(line.text for line in lines_of(text) if line.name not in names)


def _text_of(file: Path) -> str:
    if not os.path.lexists(file):
        return ""
    data = secret_file.read(file, hint="run the command as root")
    for number, line in enumerate(data.splitlines(), 1):
        if b"\0" in line or "\ufffd" in line.decode(errors="replace"):
            raise BadInput(f"{file}: line {number} is not UTF-8", hint="save it as UTF-8")
    return data.decode()


def _error(file: Path, line: VariableLine) -> BadInput:
    return BadInput(f"{file}: line {line.number} {line.fault}", hint=_HINT)


def _raise(error: BadInput) -> None:
    raise error
