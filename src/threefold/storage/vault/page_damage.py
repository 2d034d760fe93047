"""Pages of a PostgreSQL server that have a wrong checksum: the mark of a snapshot that contains them. Pure."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final

_MAX_NAMED: Final = 3


@dataclass(frozen=True, slots=True)
class DamagedFile:
    """``path``: as in the manifest; "" for all files that are not named.

    ``pages``: how many are damaged, at least. ``blocks``: the first of them, counted from the start of the file.
    ``relation``: such as "table public.customer in database crm"; "" if it is unknown.
    """

    path: str
    pages: int
    blocks: tuple[int, ...] = ()
    relation: str = ""

    def __str__(self) -> str:
        if not self.path:
            return "files that the server's log names"
        more = f" and {self.pages - len(self.blocks)} more" if self.pages > len(self.blocks) else ""
        where = f"file {self.path}"
        if self.blocks:
            where += f", block{'s' if self.pages > 1 else ''} {', '.join(map(str, self.blocks))}{more}"
        return f"{self.relation} ({where})" if self.relation else where


def describe(files: Sequence[DamagedFile]) -> str:
    """The first files, for a message."""
    more = len(files) - _MAX_NAMED
    return "; ".join(map(str, files[:_MAX_NAMED])) + (f"; and {more} more" if more > 0 else "")


def from_json(records: Iterable[Mapping[str, Any]]) -> tuple[DamagedFile, ...]:
    return tuple(DamagedFile(each["path"], each["pages"], tuple(each["blocks"]), each["relation"]) for each in records)
