"""A remedy with its commands as data, so that each reader gets them in a form that works in their shell. Pure.

    Command("store status")
    Command("files run", "--standby", name)
    Remedy("bring ", name, " back, and run ", Command("store scrub").quoted)
    Remedy.of_steps(Command.as_root("systemctl", "restart", unit), "then wait for a minute")

These types are strings. Their value is what root would type in the folder of the settings, which is the form for JSON,
logs and stored records. So they fit wherever a hint or a remedy is expected, and a remedy without a command is an
ordinary string. `spelled` in hints.py makes the form for another reader.

An f-string or ``+`` keeps only the text. To add words to a remedy, pass it to `Remedy` as a part.
"""

from __future__ import annotations

import shlex
from collections.abc import Callable, Iterable
from enum import StrEnum
from pathlib import PurePath
from typing import Any, Self


class RunsAs(StrEnum):
    """Whose rights a command needs."""

    OWNER = "owner"  # of Threefold's folder
    ROOT = "root"
    ANYONE = "anyone"


class Command(str):
    """A command that the reader is meant to type. The arguments are not quoted; the text of the command quotes them.

    ``verb`` is one of Threefold's, such as "store status". Leave out ``--config``, which depends on the reader.
    For another program, ``verb`` is "", and the program is the first of the ``arguments``.
    """

    __slots__ = ("arguments", "runs_as", "verb")
    verb: str
    arguments: tuple[str, ...]
    runs_as: RunsAs

    def __new__(cls, verb: str, *arguments: str | PurePath, runs_as: RunsAs = RunsAs.OWNER) -> Self:
        words = tuple(str(each) for each in arguments)
        start = ["threefold", *verb.split()] if verb else []
        command = super().__new__(cls, shlex.join([*start, *words]))
        command.verb = verb
        command.arguments = words
        command.runs_as = runs_as
        return command

    def __getnewargs__(self) -> tuple[Any, ...]:
        """Let `copy` and `dataclasses.asdict` rebuild the command."""
        return (self.verb, *self.arguments)

    @classmethod
    def as_root(cls, program: str, *arguments: str | PurePath) -> Self:
        """Build the command of another program that only root may run, such as systemctl."""
        return cls("", program, *arguments, runs_as=RunsAs.ROOT)

    @classmethod
    def on_files(cls, program: str, *arguments: str | PurePath) -> Self:
        """Build the command of another program that needs access to Threefold's files, such as chmod."""
        return cls("", program, *arguments)

    @property
    def quoted(self) -> Remedy:
        """Return the command in backticks, as it stands within a sentence."""
        return Remedy("`", self, "`")


class ManualPage(str):
    """A page of the manual, such as "docs/howto/upgrade.md". A terminal shows where it is installed."""

    __slots__ = ()


class FreeText(str):
    """A hint whose commands are not marked: that of an error, or one from the record of an earlier release.

    hints.py searches it for commands, also when it has become the remedy of a finding.
    """

    __slots__ = ()


class Remedy(str):
    """What solves a fault: prose, commands and pages of the manual, in reading order. Each line is one step."""

    __slots__ = ("parts",)
    parts: tuple[str, ...]

    def __new__(cls, *parts: str) -> Self:
        remedy = super().__new__(cls, "".join(parts))
        remedy.parts = tuple(each for part in parts for each in parts_of(part))
        return remedy

    @classmethod
    def of_steps(cls, *steps: str) -> Self:
        """Put each step on a line of its own. Empty steps are left out."""
        return cls.joined("\n", steps)

    @classmethod
    def joined(cls, separator: str, remedies: Iterable[str]) -> Self:
        """Join remedies as `str.join` does, but keep their commands. Empty ones are left out."""
        parts = [part for each in remedies if each for part in (separator, each)]
        return cls(*parts[1:])


def parts_of(remedy: str) -> tuple[str, ...]:
    """Return the prose, the commands and the pages that a remedy consists of."""
    if isinstance(remedy, Remedy):
        return remedy.parts
    return (remedy,) if remedy else ()


def commands_of(remedy: str) -> tuple[Command, ...]:
    """Return the commands that a remedy proposes."""
    return tuple(each for each in parts_of(remedy) if isinstance(each, Command))


def steps_of(remedy: str) -> list[Remedy]:
    """Split a remedy into its lines, which keep their commands."""
    steps: list[list[str]] = [[]]
    for part in parts_of(remedy):
        if isinstance(part, Command | ManualPage):
            steps[-1].append(part)
            continue
        first, *further = map(type(part), part.split("\n"))
        steps[-1].append(first)
        steps += [[line] for line in further]
    return [Remedy(*each) for each in steps] if remedy else []


def with_commands(remedy: str, other_for: Callable[[Command], str]) -> Remedy:
    """Return the remedy with another command in place of each one for which ``other_for`` returns one."""
    parts = []
    for part in parts_of(remedy):
        other = other_for(part) if isinstance(part, Command) else ""
        parts.append(other or part)
    return Remedy(*parts)
