"""Reads the warnings with which a base backup reports pages that have a wrong checksum (basebackup.c). Pure.

The server sends them in its own language. Each translation has the file's path first, and then the numbers:

    for each of a file's first five pages    the block, the calculated and the stored checksum (hexadecimal)
    for a file with more than one            their total
    for a file that ends within a page       the block, the bytes read, the page size; this is no checksum failure
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Final

from threefold.postgres.wal.layout import PAGE_BYTES

_FILE: Final = r"(?P<file>\d+)(?:_[a-z]+)?(?:\.\d+)?"
_IN_DATA_FOLDER: Final = re.compile(rf"\./(?P<path>(?:global|base/(?P<database>\d+))/{_FILE})")
_IN_TABLESPACE: Final = rf"/(?P<path>PG_\w+/(?P<database>\d+)/{_FILE})"
_NUMBER: Final = re.compile(r"\b[0-9A-F]+\b", re.ASCII)
_DEFAULT_TABLESPACE: Final = 1663
_GLOBAL_TABLESPACE: Final = 1664


@dataclass(frozen=True, slots=True)
class RelationDataFile:
    """A data file of a table or an index. ``number`` is the relation's file number.

    ``path`` has the same form as in the backup manifest. ``database`` is 0 for a shared catalog.
    """

    path: str
    tablespace: int
    database: int
    number: int


@dataclass(frozen=True, slots=True)
class FailedFile:
    """A file in which ``pages`` pages have a wrong checksum. ``blocks`` are the first five of them at most."""

    file: RelationDataFile
    pages: int
    blocks: tuple[int, ...]


def failed_files(warnings: Iterable[str], tablespaces: Sequence[tuple[int, str]]) -> tuple[FailedFile, ...]:
    """Parse the warnings of a base backup, and return the files that have pages with a wrong checksum.

    ``tablespaces`` has the OID and the location of each tablespace.
    """
    patterns = [(0, _IN_DATA_FOLDER)]
    patterns += [(oid, re.compile(re.escape(location) + _IN_TABLESPACE, re.ASCII)) for oid, location in tablespaces]
    blocks: dict[RelationDataFile, list[int]] = {}
    totals: dict[RelationDataFile, int] = {}
    for warning in warnings:
        # The longest match: one location can be the end of another.
        matches = [(oid, match) for oid, pattern in patterns if (match := pattern.search(warning))]
        if not matches:
            continue
        oid, match = max(matches, key=lambda each: len(each[1][0]))
        numbers = _NUMBER.findall(warning, match.end())
        partial_page = numbers[2:] == [str(PAGE_BYTES)] and "failed" not in warning
        if not numbers or not numbers[0].isdecimal() or partial_page:
            continue
        if len(numbers) == 1:
            totals[_file(oid, match)] = int(numbers[0])
        else:
            blocks.setdefault(_file(oid, match), []).append(int(numbers[0]))
    return tuple(FailedFile(file, totals.get(file, len(found)), tuple(found)) for file, found in blocks.items())


def _file(tablespace: int, match: re.Match[str]) -> RelationDataFile:
    """Identify the relation file whose path was matched in a warning. ``tablespace`` is 0 for the data folder."""
    database = int(match["database"] or 0)
    path = f"pg_tblspc/{tablespace}/{match['path']}" if tablespace else match["path"]
    in_data_folder = _DEFAULT_TABLESPACE if database else _GLOBAL_TABLESPACE
    return RelationDataFile(path, tablespace or in_data_folder, database, int(match["file"]))
