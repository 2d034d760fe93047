"""Checks `threefold` and `threefold-sftp` commands against their own parsers, without running them."""

from __future__ import annotations

import io
import re
from collections.abc import Iterator
from contextlib import redirect_stderr, redirect_stdout
from functools import cache
from pathlib import PurePath
from typing import Any

import typer
from typer.core import TyperGroup

from tests.support import ROOT
from threefold.cli.main import make_app
from threefold.kernel.errors import ThreefoldError
from threefold.storage.stores.sftp import sftp_program

_UsageError = typer.BadParameter.__mro__[1]  # typer does not export it

# Programs that start the command after their own options, each with those of its options that take a value.
_STARTERS = {
    "env": {"-u"},
    "exec": set(),
    "nice": {"-n"},
    "nohup": set(),
    "python3": set(),
    "runuser": {"-u", "--user"},
    "sudo": {"-u", "--user", "-g", "--group"},
    "systemd-run": {"-p", "--property", "-u", "--unit", "--uid"},
    "time": set(),
    "watch": {"-n"},
}
# Likewise, but one word precedes the command: a host or a duration.
_STARTERS_WITH_OPERAND = {"ssh": {"-i", "-l", "-o", "-p", "-J", "-L"}, "timeout": {"-k", "-s"}}
_CONTAINER_OPTIONS = {
    *("-e", "--env", "--env-file", "-f", "--file", "--name", "--network", "-p", "--profile", "--publish"),
    *("-u", "--user", "-v", "--volume", "-w", "--workdir"),
}
_ASSIGNMENT = re.compile(r"[A-Za-z_]\w*=")


@cache
def parser() -> Any:
    return typer.main.get_command(make_app())


def innermost(words: list[str]) -> list[str]:
    """Return the command that a line finally starts: `sudo -u crm /opt/bin/threefold list` gives `threefold list`."""
    if not words:
        return []
    program, rest = PurePath(words[0]).name, words[1:]
    if _ASSIGNMENT.match(words[0]):
        return innermost(rest)
    if program in _STARTERS:
        return innermost(_after_options(rest, _STARTERS[program]))
    if program in _STARTERS_WITH_OPERAND:
        command = _after_options(rest, _STARTERS_WITH_OPERAND[program])[1:]
        return innermost(command[0].split() if len(command) == 1 else command)
    if program == "kubectl" and "--" in rest:
        return innermost(rest[rest.index("--") + 1 :])
    if program in {"docker", "podman"}:
        return _in_container(rest)
    return [program, *rest]


def _after_options(words: list[str], with_value: set[str]) -> list[str]:
    while words and words[0].startswith("-"):
        words = words[2:] if words[0] in with_value else words[1:]
    return words


def _in_container(words: list[str]) -> list[str]:
    """Return the command of `docker [compose] exec` or `run`. The entry point of Threefold's image is `threefold`."""
    if words[:1] == ["compose"]:
        words = _after_options(words[1:], _CONTAINER_OPTIONS)
    operands = _after_options(words[1:], _CONTAINER_OPTIONS)
    if len(operands) < 2 or words[0] not in {"exec", "run"}:
        return []

    container, *command = operands
    has_our_image = "threefold" in container or container in _compose_services()
    if words[0] == "run" and has_our_image:
        return ["threefold", *command]
    return innermost(command)


@cache
def _compose_services() -> list[str]:
    return re.findall(r"^  ([\w-]+):\n    <<: \*threefold", (ROOT / "compose.yaml").read_text(), re.MULTILINE)


def sftp_problem(words: list[str], *, whole: bool = True) -> str:
    """Why its parser refuses ``threefold-sftp WORDS``; empty if it accepts them. ``whole`` is as in `problem`."""
    output = io.StringIO()
    try:
        with redirect_stdout(output), redirect_stderr(output):
            sftp_program.parser().parse_args(words)
    except SystemExit as end:
        why = output.getvalue().splitlines()[-1] if end.code else ""
        is_incomplete = "required" in why or "expected one argument" in why
        return "" if is_incomplete and not whole else why
    return ""


def problem(words: list[str], *, whole: bool = True, placeholders: bool = False) -> str:
    """Why the command line refuses ``threefold WORDS``; empty if it accepts them.

    ``whole=False``: a mention of a command, which may lack required options and name placeholders.
    ``placeholders``: a whole command may have a word in capitals for a value, such as `--port PORT`.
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
        command.make_context(name, list(rest), parent=context)
    except typer.Exit:  # --help, --version
        return ""
    except _UsageError as error:
        if _is_about_placeholder(error, words) and (placeholders or not whole):
            return _first_missing(command, error.ctx, rest) if whole else ""
        return "" if not whole and _only_incomplete(error) else _message(error)
    except ThreefoldError as error:
        return error.message
    return ""


def _is_about_placeholder(error: Any, words: list[str]) -> bool:
    return type(error).__name__ == "BadParameter" and any(word.isupper() for word in words)


def _first_missing(command: Any, context: Any, words: list[str]) -> str:
    """Name a required parameter that ``words`` lack. The parser stops at a placeholder before it checks those."""
    given, _, _ = command.make_parser(context).parse_args(list(words))
    for parameter in command.params:
        if parameter.required and not given.get(parameter.name):
            return f"{context.command_path}: Missing {parameter.opts[0]}"
    return ""


def _only_incomplete(error: Any) -> bool:
    kind = type(error).__name__
    if kind == "BadOptionUsage":
        return "requires an argument" in error.message
    return kind in {"MissingParameter", "NoArgsIsHelpError"}


def _message(error: Any) -> str:
    path = error.ctx.command_path if error.ctx else "threefold"
    if type(error).__name__ == "NoArgsIsHelpError":  # its message is the whole help
        return f"{path}: a command or an argument is missing"
    return f"{path}: {error.format_message()}"


def readings(mention: str) -> Iterator[str]:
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
        yield mention


@cache
def options() -> frozenset[str]:
    """The options of all commands of `threefold`."""

    def of(command: Any) -> Iterator[str]:
        for parameter in command.params:
            yield from (*parameter.opts, *parameter.secondary_opts)
        for each in command.commands.values() if isinstance(command, TyperGroup) else ():
            yield from of(each)

    return frozenset({"--help", *of(parser())})
