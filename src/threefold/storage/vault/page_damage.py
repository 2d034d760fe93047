"""Describes the pages of a PostgreSQL server that have a wrong checksum, for a snapshot that contains them. Pure."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final

_MAX_NAMED: Final = 3


@dataclass(frozen=True, slots=True)
class DamagedFile:
    """A file of the server that has pages with a wrong checksum.

    - ``path`` is as in the manifest. An empty path stands for all damaged files that are not named.
    - ``pages`` is the number of damaged pages; there may be more.
    - ``blocks`` are the numbers of the first damaged pages, counted from the start of the file.
    - ``relation`` is, for example, "table public.customer in database crm", or empty if it is unknown.
    """

    path: str
    pages: int
    blocks: tuple[int, ...] = ()
    relation: str = ""

    def __str__(self) -> str:
        """Describe the damage for a message, such as "table t in database d (file base/5/16384, block 7)"."""
        if not self.path:
            return "files that the server's log names"
        more = f" and {self.pages - len(self.blocks)} more" if self.pages > len(self.blocks) else ""
        where = f"file {self.path}"
        if self.blocks:
            where += f", block{'s' if self.pages > 1 else ''} {', '.join(map(str, self.blocks))}{more}"
        return f"{self.relation} ({where})" if self.relation else where


def describe(files: Sequence[DamagedFile]) -> str:
    """Return the text with which a message names the first three damaged files, and counts the others."""
    more = len(files) - _MAX_NAMED
    return "; ".join(map(str, files[:_MAX_NAMED])) + (f"; and {more} more" if more > 0 else "")


def from_json(records: Iterable[Mapping[str, Any]]) -> tuple[DamagedFile, ...]:
    """Rebuild the list of files with damaged pages from its stored JSON form."""
    return tuple(DamagedFile(each["path"], each["pages"], tuple(each["blocks"]), each["relation"]) for each in records)
