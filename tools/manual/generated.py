"""The parts of the reference that only the site has. A page names one with `<!-- generated: ... -->`."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from typing import Any

import typer
from tools.manual.tables import table
from typer.core import TyperGroup

from threefold.cli.main import make_app
from threefold.cli.shared.help import plain
from threefold_crm.api import document
from threefold_crm.model.record_types import RECORD_TYPES

_COMMON_OPTIONS = {"--json", "--quiet", "--config", "--system"}  # the page names them once


def commands() -> str:
    """Each command with the text, the options and the examples of its `--help`."""
    root = typer.main.get_command(make_app())
    return "\n\n".join(block for name, command in each_command("threefold", root) for block in _describe(name, command))


def each_command(name: str, command: Any) -> Iterator[tuple[str, Any]]:
    """Yield the commands below ``command`` that `--help` lists, each with its full name."""
    if not isinstance(command, TyperGroup):
        yield name, command
        return
    context = typer.Context(command)
    for verb in sorted(command.list_commands(context)):
        child = command.get_command(context, verb)
        if child is not None and not child.hidden:
            yield from each_command(f"{name} {verb}", child)


def _describe(name: str, command: Any) -> Iterator[str]:
    text, *examples = re.split(r"^Examples?:", plain(command.help or ""), maxsplit=1, flags=re.MULTILINE)
    yield f"### {name}"
    yield from map(_escape, _paragraphs(text))
    context = typer.Context(command)
    options = (each.get_help_record(context) for each in command.params if _COMMON_OPTIONS.isdisjoint(each.opts))
    if rows := [(f"`{names}`", plain(meaning)) for names, meaning in filter(None, options)]:
        yield _table(("option", "meaning"), rows)
    if examples:
        yield "\n".join(["```sh", *_paragraphs(examples[0]), "```"])


def requests() -> str:
    """The requests of the CRM's API. One that several kinds of records have is listed once, for the first of them."""
    kinds: dict[tuple[str, str], list[str]] = {}
    texts: dict[tuple[str, str], str] = {}
    for path, methods in document()["paths"].items():
        kind = next((word for word in re.findall(r"\w+", path) if word in RECORD_TYPES), "")
        for method, operation in methods.items():
            key = method.upper(), path.removeprefix("/api/v1").replace(f"/{kind}", "/{kind}" if kind else "/")
            kinds.setdefault(key, []).append(kind)
            texts.setdefault(key, f"{operation['summary']}. {operation.get('description', '')}")
    rows = [(f"`{' '.join(key)}`", _name_kinds(kinds[key]), text) for key, text in texts.items()]
    return _table(("request", "kinds", "purpose, for the first kind"), rows)


def _name_kinds(kinds: list[str]) -> str:
    return "all" if len(kinds) == len(RECORD_TYPES) else ", ".join(kinds)


def _paragraphs(text: str) -> list[str]:
    return [" ".join(paragraph.split()) for paragraph in re.split(r"\n\s*\n", text) if paragraph.strip()]


def _table(titles: tuple[str, ...], rows: Iterable[tuple[str, ...]]) -> str:
    return table(titles, [tuple(map(_escape, row)) for row in rows])


def _escape(text: str) -> str:
    """Plain text as Markdown. Text in backquotes is code in both."""
    return re.sub(r"`[^`]*`|([*_\[\]])|(<)", lambda m: f"\\{m[1]}" if m[1] else "&lt;" if m[2] else m[0], text)
