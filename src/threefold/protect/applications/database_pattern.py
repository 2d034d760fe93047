"""Decides to which databases a set of files belongs, and where in the set each one has its files. Pure.

The setting `database` of a set is a name, or a pattern in which ``*`` stands for any text. With a pattern, each
database has a folder of its own name in the set, as in Odoo's filestore. So the settings need no change when a database
is created, renamed or dropped.
"""

from __future__ import annotations

import os
from collections.abc import Iterable
from typing import Final

from threefold.protect.applications.acceptance import is_accepted

EVERY_DATABASE: Final = "*"


def is_pattern(setting: str | None) -> bool:
    """Return whether this value of `database` stands for several databases, each with its own folder."""
    return "*" in (setting or "")


def includes(setting: str | None, database: str, without: Iterable[str] = ()) -> bool:
    """Decide whether a value of `database` names this database, and none of the patterns in ``without`` does."""
    return setting is not None and is_accepted(database, [setting]) and not is_accepted(database, without)


def prefix_of(setting: str | None, database: str) -> bytes:
    """Return the folder in the set at which the paths of a database's rows begin: b"shop/" for a pattern, else b""."""
    return os.fsencode(f"{database}/") if is_pattern(setting) else b""


def in_set(prefix: bytes, path: bytes) -> bytes:
    """Put the result of `prefix_of` before a row's path, unless that is absolute."""
    return path if path.startswith(b"/") else prefix + path


def excluded_in_each(patterns: Iterable[str]) -> list[str]:
    """Turn the `exclude` of one database's folder into that of the folder above it.

    Without the question mark, "*/upload/*" would also exclude a whole database with the name "upload".
    """
    return [f"?*/{each}" if "/" in each else each for each in patterns]
