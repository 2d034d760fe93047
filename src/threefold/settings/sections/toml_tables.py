"""Writes tables as the text of threefold.toml, with keys that are switched off, and changes single values. Pure.

A key that is switched off is a comment that begins with ``#off``. Without these marks, the text has all its keys again.
"""

from __future__ import annotations

import json
import re
import tomllib
from collections import Counter
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import suppress
from itertools import dropwhile
from typing import Any, Final

Tables = dict[str, Any]
KeyPath = tuple[str | int, ...]  # such as ("drill", "plan", 0, "command")

OFF: Final = "#off "
_BARE_KEY: Final = re.compile(r"[A-Za-z0-9_-]+")
_STORE_HEADER: Final = re.compile(r"\s*\[\[\s*store\s*\]\]")
_HEADER: Final = re.compile(r"^(?=[ \t]*(?:#off )?\[)", re.MULTILINE)
FILE_KEYS: Final = frozenset({"ca_file", "smtp_ca_file", "tls_certificate", "tls_key", "prices"})  # each names a file


def to_text(tables: Mapping[str, Any], off: Collection[KeyPath] = ()) -> str:
    """Write the tables as TOML. The keys and tables at the paths in ``off`` are switched off."""
    return "\n".join(_lines(tables, (), off, is_off=False)).lstrip("\n") + "\n"


def _lines(table: Mapping[str, Any], path: KeyPath, off: Collection[KeyPath], *, is_off: bool) -> Iterator[str]:
    for key, value in table.items():
        if not _is_tables(value):
            yield f"{OFF * (is_off or (*path, key) in off)}{_key(key)} = {value_text(value)}"
    for key, value in table.items():
        if not _is_tables(value):
            continue
        name = ".".join(_key(each) for each in (*path, key) if isinstance(each, str))
        entries = [((*path, key), value)] if isinstance(value, dict) else _numbered((*path, key), value)
        for place, entry in entries:
            entry_is_off = is_off or place in off or (*path, key) in off
            yield ""
            yield OFF * entry_is_off + (f"[{name}]" if isinstance(value, dict) else f"[[{name}]]")
            yield from _lines(entry, place, off, is_off=entry_is_off)


def _numbered(path: KeyPath, entries: list[Tables]) -> list[tuple[KeyPath, Tables]]:
    return [((*path, number), entry) for number, entry in enumerate(entries)]


def _is_tables(value: object) -> bool:
    is_list = isinstance(value, list) and bool(value) and all(isinstance(each, dict) for each in value)
    return is_list or isinstance(value, dict)


def _key(key: str) -> str:
    return key if _BARE_KEY.fullmatch(key) else value_text(key)


def value_text(value: object) -> str:
    """Write a value on one line. Characters that a terminal would hide or execute become escapes."""
    text = json.dumps(value, ensure_ascii=False, default=str)
    return "".join(each if each.isprintable() else f"\\U{ord(each):08x}" for each in text)


def with_keys_switched_on(text: str) -> Tables:
    """Parse valid TOML, with the keys that are switched off. They are left out if they collide with other keys."""
    with suppress(tomllib.TOMLDecodeError):
        return tomllib.loads(re.sub(f"^{OFF}", "", text, flags=re.MULTILINE))
    return tomllib.loads(text)


def switched_on(text: str, paths: Collection[KeyPath], values: Mapping[KeyPath, object]) -> str:
    """Switch on the keys and tables at ``paths``. Those of their keys that are in ``values`` get a new value."""
    lines = []
    for path, line in _off_paths(text):
        if path in values:
            lines.append(f"{_key(str(path[-1]))} = {value_text(values[path])}")
        else:
            lines.append(line.removeprefix(OFF) if _is_below(path, paths) else line)
    return "\n".join(lines)


def without_off(text: str, paths: Collection[KeyPath]) -> str:
    """Delete the keys and tables at ``paths`` that are switched off."""
    return "\n".join(line for path, line in _off_paths(text) if not _is_below(path, paths))


def off_paths(text: str) -> set[KeyPath]:
    """Return the paths of the keys and tables that are switched off."""
    return {path for path, _ in _off_paths(text) if path}


def _is_below(path: KeyPath, parents: Collection[KeyPath]) -> bool:
    return any(path[: len(parent)] == parent for parent in parents)


def _off_paths(text: str) -> Iterator[tuple[KeyPath, str]]:
    """Yield each line, after the path of its key or table. The path is empty unless the line is switched off."""
    table: KeyPath = ()
    entries: Counter[str] = Counter()
    for line in text.split("\n"):
        content = line.removeprefix(OFF)
        if header := re.match(r"\s*(\[\[?)([^\]]+)\]", content):
            table = tuple(header[2].strip().split("."))
            if header[1] == "[[":
                table = (*table, entries[header[2]])
                entries[header[2]] += 1
        path = table if header else (*table, content.partition("=")[0].strip(' "'))
        yield (path if line.startswith(OFF) else ()), line


def with_value(text: str, section: str, key: str, value: object) -> str:
    """Replace the one-line value of a key in ``[section]``. The text is unchanged if it has no such key."""
    line = re.compile(rf"^{key}[ \t]*=.*$", re.MULTILINE)
    return "".join(
        line.sub(lambda _: f"{key} = {value_text(value)}", block, count=1)
        if block.startswith(f"[{section}]")
        else block
        for block in _HEADER.split(text)
    )


def with_key(text: str, section: str, key: str, value: object) -> str:
    """Set a key in an existing ``[section]``, and add the key if it is absent."""
    if key in tomllib.loads(text).get(section, {}):
        return with_value(text, section, key, value)
    header = re.compile(rf"^\[{section}\].*$", re.MULTILINE)
    return header.sub(lambda found: f"{found[0]}\n{key} = {value_text(value)}", text, count=1)


def with_store(text: str, name: str, table: Tables) -> str:
    """Replace the table [[store]] that has this name."""

    def is_meant(block: str) -> bool:
        return block.startswith("[[store]]") and tomllib.loads(block)["store"][0].get("name") == name

    return "".join(to_text({"store": [table]}) + "\n" if is_meant(each) else each for each in _HEADER.split(text))


def leaves_of(path: KeyPath, value: Any) -> Iterator[tuple[KeyPath, Any]]:
    """Yield each key at or below ``path``, with its value."""
    if isinstance(value, dict):
        for key, each in value.items():
            yield from leaves_of((*path, key), each)
    else:
        yield path, value


def with_store_after(text: str, name: str, table: Tables) -> str:
    """Add a table [[store]] below the last key of the store with this name."""

    def add(keys: list[str], rest: list[str]) -> list[str]:
        return [*keys, "", *to_text({"store": [table]}).splitlines(), *rest]

    return _with_lines_of_store(text, name, add)


def without_store(text: str, name: str) -> str:
    """Delete the table [[store]] with this name. Its lines of comment stay, because they may be about another table."""

    def delete(keys: list[str], rest: list[str]) -> list[str]:
        comments = [line for line in keys if _is_comment(line) and not line.startswith(OFF)]
        return [*comments, *dropwhile(lambda line: not line.strip(), rest)]

    return _with_lines_of_store(text, name, delete)


def without_store_key(text: str, name: str, key: str) -> str:
    """Delete a key of one line from the table [[store]] with this name."""
    return _with_lines_of_store(
        text, name, lambda keys, rest: [*(line for line in keys if line.partition("=")[0].strip() != key), *rest]
    )


def _with_lines_of_store(text: str, name: str, change: Callable[[list[str], list[str]], list[str]]) -> str:
    """Let ``change`` rewrite a store's table. It gets the lines up to the last key, and those up to the next table."""
    blocks = _HEADER.split(text)
    for number, block in enumerate(blocks):
        if _STORE_HEADER.match(block) and tomllib.loads(block)["store"][0].get("name") == name:
            lines = block.splitlines()
            end = max(place for place, line in enumerate(lines) if line.strip() and not _is_comment(line)) + 1
            blocks[number] = "".join(f"{line}\n" for line in change(lines[:end], lines[end:]))
    return "".join(blocks)


def _is_comment(line: str) -> bool:
    return line.lstrip().startswith("#")


def dotted(path: KeyPath) -> str:
    """Name a key as the errors of the settings do, such as drill.plan.1.command."""
    return ".".join(str(each + 1) if isinstance(each, int) else each for each in path)
