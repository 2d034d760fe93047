"""Walks the commands of the command line."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from typer.core import TyperGroup


def commands(group: Any, path: str = "threefold") -> Iterator[tuple[str, Any]]:
    yield path, group
    for name, each in group.commands.items() if isinstance(group, TyperGroup) else ():
        yield from commands(each, f"{path} {name}")
