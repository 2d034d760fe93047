"""Breaks long lines for a terminal, between words only. Pure.

What a person copies still works afterwards. A command moves to the next line as a whole, and one that is longer than a
line continues after a backslash. A line of a configuration file, a path and a quoted value are never broken.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Sequence
from typing import Final

_COLOUR: Final = re.compile(r"\x1b\[[0-9;]*m")
_BEFORE_UNIT: Final = r"(?<=\d) (?=(?:s|ms|min|h|[kMGT]B|UTC|\d\d:\d\d)\b)"
_PROSE_WORD: Final = re.compile(rf"""(?:`[^`]*`|(?<!\w)'[^']{{0,60}}'(?!\w)|"[^"]{{0,60}}"|{_BEFORE_UNIT}|\S)+""")
_COMMAND_WORD: Final = re.compile(r"""(?:'[^']*'|"[^"]*"|\$\([^)]*\)|\\.|\S)+""")
_PROGRAMS: Final = (
    "sudo|threefold|systemctl|journalctl|patronictl|kubectl|docker|psql|pg_ctl|pg_ctlcluster|apt|apt-get|dnf|pip|"
    "chmod|chown|setfacl|mkdir|sysctl|export|ssh-keyscan|localedef|pg_checksums"
)
_SHELL: Final = rf"(?:(?:\S*/)?(?:{_PROGRAMS}) (?!is |and |has |does )|[A-Z_]+=\S|[a-z_/][\w/.-]* -[A-Za-z] )"
_SQL: Final = r"(?:ALTER|SELECT|CREATE|GRANT|REVOKE|DROP|REINDEX) "
# A command begins a line, or follows a colon or an arrow.
_COMMAND: Final = re.compile(rf"(?:^|[:→](?:{_COLOUR.pattern})? +)(?=(?P<sql>{_SQL})|{_SHELL})")
_CONFIGURATION: Final = re.compile(
    r' *(?:#|-- (?!shell)|(?:- "?)?(?:host\w*|local) +\S+ +\S+ +\S+(?: +\S+)?$|\w+ = ["\[]|pre_promote: |ssh-\w+ AAAA)'
)
_LABEL: Final = re.compile(r" *(?:[-→✓✗!?·] |\d\. |hint: |error: |warning: )?")
_CONTINUED: Final = " \\"
_INDENT: Final = "  "


def wrap(text: str, width: int) -> str:
    """Break the lines of ``text`` that are longer than ``width``. The text may contain a terminal's colour codes."""
    return "\n".join(part for line in text.split("\n") for part in _wrap_line(line, width))


def _wrap_line(line: str, width: int) -> list[str]:
    """Break one line. Its further lines begin below its text, after a label such as "hint:"."""
    plain = _COLOUR.sub("", line)
    if len(plain) <= width or _CONFIGURATION.match(plain):
        return [line]
    text = line.lstrip(" ")
    first = line.removesuffix(text)
    label = _LABEL.match(plain)
    further = " " * (label.end() if label else 0)
    found = _COMMAND.search(text)
    if found is None:
        return _fill(_prose_words(text, width - len(further)), first, further, width)

    lines = _fill(_prose_words(text[: found.end()], width - len(further)), first, further, width)
    if not lines:
        start = first
    elif _length(lines[0]) < len(further) and len(lines) == 1:  # only the label precedes the command
        start = lines.pop() + " "
    else:
        start = further + _INDENT
    if found["sql"]:
        return lines + _sql_lines(text[found.end() :], start, width)
    command, rest = _split_after_command(text[found.end() :])
    lines += _shell_lines(command, start, width)
    return lines + (_wrap_line(further + rest, width) if rest else [])


def _prose_words(text: str, room: int) -> Iterator[str]:
    """Split a sentence where it may break. A command in backticks counts as one word if a line has room for it."""
    for word in _PROSE_WORD.findall(text):
        if _length(word) > room and "`" in word:
            yield from _shell_lines(word, "", room)
        else:
            yield word


def _split_after_command(text: str) -> tuple[str, str]:
    """Separate a shell command from the sentence that goes on after it."""
    for word in _COMMAND_WORD.finditer(text):
        if re.search(r"[\w'\"][,;.]$", word[0]):
            return text[: word.end()], text[word.end() :].lstrip()
    return text, ""


def _shell_lines(command: str, start: str, width: int) -> list[str]:
    """Lay out a shell command after ``start``. An option stays with its value if a line has room for both."""
    if _length(start + command) <= width or " #" in command:
        return [start + command]
    further = " " * _length(start) + _INDENT
    limit = width - len(_CONTINUED)
    words: list[str] = []
    for word in _COMMAND_WORD.findall(command):
        is_value = bool(words) and re.fullmatch(r"-[\w-]+", words[-1]) and not word.startswith("-")
        if is_value and _length(f"{further}{words[-1]} {word}") <= limit:
            words[-1] += f" {word}"
        else:
            words.append(word)
    *continued, last = _fill(words, start, further, limit)
    return [*(line + _CONTINUED for line in continued), last]


def _sql_lines(statements: str, start: str, width: int) -> list[str]:
    """Lay out SQL after ``start``, with each statement and a final comment on lines of their own."""
    indent = " " * _length(start)
    lines: list[str] = []
    for words in _statements(_COMMAND_WORD.findall(statements)):
        lines += _fill(words, indent if lines else start, indent + _INDENT, width)
    return lines


def _statements(words: Sequence[str]) -> Iterator[Sequence[str]]:
    """Group the words of SQL by statement. A comment is one word, because a line break would end it."""
    begin = 0
    for index, word in enumerate(words):
        if word == "--":
            yield [*words[begin:index], " ".join(words[index:])]
            return
        if word.endswith(";"):
            yield words[begin : index + 1]
            begin = index + 1
    yield words[begin:]


def _fill(words: Iterable[str], first: str, further: str, width: int) -> list[str]:
    """Put as many words on each line as fit. ``first`` and ``further`` begin the lines."""
    lines: list[str] = []
    for word in words:
        if not lines:
            lines.append(first + word)
        elif _length(f"{lines[-1]} {word}") <= width and not lines[-1].endswith(_CONTINUED):
            lines[-1] += f" {word}"
        else:
            room = max(width - _length(word), 0)  # a long path or link gives up its indentation to fit
            lines.append(further[:room] + word)
    return lines


def _length(text: str) -> int:
    return len(_COLOUR.sub("", text))
