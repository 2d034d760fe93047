"""Checks `threefold ...` lines against the command line's own parser, without running them."""

from __future__ import annotations

import re
from collections.abc import Iterator
from functools import cache
from typing import Any

import typer
from typer.core import TyperGroup

from threefold.cli.main import make_app
from threefold.kernel.errors import ThreefoldError

_UsageError = typer.BadParameter.__mro__[1]  # typer does not export it


@cache
def parser() -> Any:
    return typer.main.get_command(make_app())


def problem(words: list[str], *, whole: bool = True) -> str:
    """Why the command line refuses ``threefold WORDS``; empty if it accepts them.

    ``whole=False``: a mention of a command, which may lack required options and name placeholders.
    """
    command, context = parser(), None
    name, rest = "threefold", list(words)
    try:
        while isinstance(command, TyperGroup):
            context = command.make_context(name, rest, parent=context)
            rest = [*context._protected_args, *context.args]
            if not rest:
                return "" if not whole else f"{context.command_path}: a command is missing"
            name, command, rest = command.resolve_command(context, rest)
        command.make_context(name, rest, parent=context)
    except typer.Exit:  # --help, --version
        return ""
    except _UsageError as error:
        return "" if not whole and _only_incomplete(error, words) else _message(error)
    except ThreefoldError as error:
        return error.message
    return ""


def _only_incomplete(error: Any, words: list[str]) -> bool:
    kind = type(error).__name__
    return (
        kind in {"MissingParameter", "NoArgsIsHelpError"}
        or (kind == "BadOptionUsage" and "requires an argument" in error.message)
        or (kind == "BadParameter" and any(word.isupper() for word in words))  # `--port PORT` instead of a number
    )


def _message(error: Any) -> str:
    path = error.ctx.command_path if error.ctx else "threefold"
    return f"{path}: {error.format_message()}"


def readings(mention: str) -> Iterator[list[str]]:
    """The commands that a notation stands for: ``up [DIR]`` and ``read-only on|off`` are two each."""
    optional = re.search(r" \[([^]]*)\]", mention)
    choice = re.search(r"(\S+)\|(\S+)", mention)
    if optional:
        for inside in ("", f" {optional[1]}"):
            yield from readings(mention[: optional.start()] + inside + mention[optional.end() :])
    elif choice:
        for each in choice[0].split("|"):
            yield from readings(mention[: choice.start()] + each + mention[choice.end() :])
    else:
        yield mention.split()


@cache
def options() -> frozenset[str]:
    """The options of all commands."""

    def of(command: Any) -> Iterator[str]:
        for parameter in command.params:
            yield from (*parameter.opts, *parameter.secondary_opts)
        for each in command.commands.values() if isinstance(command, TyperGroup) else ():
            yield from of(each)

    return frozenset({"--help", *of(parser())})
