"""Prints the help of a verb as plain text, wrapped to the width of the terminal.

``[bold]`` and ``[/]`` around a heading are the only markup in help texts. Every other square bracket is printed, for
example in the name of a settings section: [retention], [[store]].
"""

from __future__ import annotations

import re
import shutil
import textwrap
from collections.abc import Iterable, Iterator
from typing import Any, Final

import typer
from typer.core import TyperCommand, TyperGroup

_MAX_WIDTH: Final = 100
_MIN_WIDTH: Final = 40
_INDENT: Final = 2
_MARKUP: Final = re.compile(r"\[/?(?:bold)?\]")  # [bold], [/bold], [/]
_QUOTED: Final = re.compile(r"""'[^']*'|"[^"]*\"""")
_EXAMPLES: Final = re.compile(r"(Examples?:)\s*(.*)", re.DOTALL)


class _PlainHelp:
    def format_help(self, ctx: Any, formatter: Any) -> None:
        formatter.write("\n".join(_help(self, ctx)))

    def get_help_option(self, ctx: Any) -> Any:
        """Give the help option the default False. Without a default, typer imports pydantic, which takes 0.2 s."""
        if (option := super().get_help_option(ctx)) is not None:  # type: ignore[misc]  # of the other base
            option.default = False
        return option


class VerbCommand(_PlainHelp, TyperCommand):
    """A command whose help this module prints."""


class VerbGroup(_PlainHelp, TyperGroup):
    """A verb with subcommands, or ``threefold`` itself, whose help this module prints."""


def plain(text: str) -> str:
    """A help text without its markup, and without the backslashes that escape brackets for rich."""
    return _MARKUP.sub("", text).replace("\\[", "[")


def summary(text: str) -> str:
    """The first paragraph, as a list of verbs shows it."""
    return next(_paragraphs(text), "")


def _help(command: Any, ctx: Any) -> Iterator[str]:
    width = max(min(shutil.get_terminal_size().columns, _MAX_WIDTH), _MIN_WIDTH)
    usage = f"{ctx.command_path} {' '.join(command.collect_usage_pieces(ctx))}"
    yield from _wrap(f"Usage: {usage}", width, hanging=len("Usage: "))
    yield from _description(command.help or "", width)
    if isinstance(command, TyperGroup):
        panels: dict[str, list[tuple[str, str]]] = {}
        for name in command.list_commands(ctx):
            each = command.commands[name]
            if not each.hidden:
                panel = getattr(each, "rich_help_panel", None) or "Commands"
                panels.setdefault(panel, []).append((name, each.short_help or summary(each.help or "")))
        for title, rows in panels.items():
            yield from _section(title, rows, width)
    records = [(each.param_type_name, each.get_help_record(ctx)) for each in command.get_params(ctx)]
    for title, kind in (("Arguments", "argument"), ("Options", "option")):
        yield from _section(title, [record for name, record in records if name == kind and record], width)
    if command.epilog:
        yield ""
        yield from _wrap(plain(command.epilog), width)


def _description(text: str, width: int) -> Iterator[str]:
    in_examples = False
    for paragraph in _paragraphs(text):
        heading = _EXAMPLES.fullmatch(paragraph)
        if heading is not None:
            in_examples = True
            yield from ("", _bold(heading[1]))
            paragraph = heading[2]  # noqa: PLW2901 - the first example may follow the heading on its line
        if not in_examples:
            yield ""
            yield from _wrap(paragraph, width)
        elif paragraph:
            yield from _shell_command(paragraph, width)


def _paragraphs(text: str) -> Iterator[str]:
    for paragraph in re.split(r"\n\s*\n", plain(text).strip()):
        yield " ".join(paragraph.split())


def _section(title: str, rows: list[tuple[str, str]], width: int) -> Iterator[str]:
    """Two columns. A name that is too long for the first has its text on the next line."""
    if not rows:
        return
    first = min(max(len(name) for name, _ in rows), width * 2 // 5) + 2
    yield from ("", _bold(f"{title}:"))
    for name, text in rows:
        lines = _wrap(plain(text), width - _INDENT - first)
        first_line = lines.pop(0) if lines and len(name) <= first - 2 else ""
        yield f"{'':{_INDENT}}{name:{first}}{first_line}".rstrip()
        yield from (f"{'':{_INDENT + first}}{line}" for line in lines)


def _wrap(text: str, width: int, *, hanging: int = 0) -> list[str]:
    return textwrap.wrap(text, width, subsequent_indent=" " * hanging, break_on_hyphens=False, break_long_words=False)


def _shell_command(text: str, width: int) -> Iterable[str]:
    """Wrap a command with a backslash at each line end, so that it can be pasted into a shell."""
    # Inside quotes, the backslash and the indentation would become part of the value.
    unbroken = _QUOTED.sub(lambda quoted: quoted[0].replace(" ", "\0"), text)
    lines = [line.replace("\0", " ") for line in _wrap(unbroken, width - _INDENT - len(" \\"), hanging=4)]
    return [f"{'':{_INDENT}}{line}" for line in " \\\n".join(lines).splitlines()]


def _bold(text: str) -> str:
    return typer.style(text, bold=True)  # removed when the output is not a terminal
