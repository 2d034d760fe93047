"""Defines the steps of a life and their written form, such as ``off a; recover b to=2 later; protect b``."""

from __future__ import annotations

import re
from collections.abc import Iterable
from dataclasses import dataclass

# The verbs in the package `changes`. Their subject is production, and they leave every site's role as it is.
CHANGES = (
    *("lose_packs", "lose_segments", "rotate_keys", "change_master_key", "overwrite", "fill_stores", "unmount_disk"),
    *("copy_database", "add_unlogged", "save_often", "add_folder", "add_database"),
    *("break_alerts", "jump_clock", "fill_disk", "move_by_dump"),
    "pin",  # a method of `Person`
)
STRAY_FILE = "README.txt"


@dataclass(frozen=True)
class Step:
    """One event or decision. ``subject`` is a site or a store. `Person` and `store_steps` describe the verbs.

    Every verb takes two options. After ``quiet``, no client commits. After ``hasty``, the life goes on without waiting
    for the protection.
    """

    verb: str
    subject: str
    options: tuple[str, ...] = ()

    def has(self, option: str) -> bool:
        return option in self.options

    def value(self, name: str, default: str = "") -> str:
        return next((each.partition("=")[2] for each in self.options if each.startswith(f"{name}=")), default)

    def values(self, name: str) -> list[str]:
        """Returns the list in an option such as ``lag=S1,S2``."""
        return [each for each in self.value(name).split(",") if each]

    def __str__(self) -> str:
        return " ".join((self.verb, self.subject, *self.options))


def parse(text: str) -> list[Step]:
    lines = filter(None, map(str.split, re.split(r"[;\n]", text)))
    return [Step(verb, subject, tuple(options)) for verb, subject, *options in lines]


def written(steps: Iterable[Step]) -> str:
    return "; ".join(map(str, steps))
