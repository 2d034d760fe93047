"""Every command, option, argument and variable of a release still exists. Add those of each new release to the list."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import typer

from tests.support.command_tree import commands
from threefold.cli.main import make_app


def _names(command: Any) -> Iterator[str]:
    for each in command.params:
        yield from (
            [*each.opts, *each.secondary_opts] if each.param_type_name == "option" else str(each.metavar).split("|")
        )
        yield from [f"${each.envvar}"] if each.envvar else []


def test_nothing_that_was_released_is_missing() -> None:
    present = {path: set(_names(command)) for path, command in commands(typer.main.get_command(make_app()))}
    for line in Path(__file__).with_name("released_commands.txt").read_text().splitlines():
        path, _, names = line.partition(":")
        assert set(names.split()) <= present[path], path
