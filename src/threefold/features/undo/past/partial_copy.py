"""Chooses the relation files that a past copy leaves out.

A file is left out only if the snapshot's pg_class names it for a user's relation, so a rewritten catalog is restored.
A number is left out in all databases or in none: CREATE DATABASE and ALTER DATABASE SET TABLESPACE copy files with
their numbers. Every other new file has all its pages in the log. So at each position of the replay, a relation is
complete unless its file's number is left out. `read_catalog` applies this rule, and a wrong choice costs only time.

The copy has every database's catalogs, 16 MB of the smallest relations, and the needed tables with their TOAST and
indexes: for `undo` the changed tables or partitions; for `restore` the table and all that reference it, also
indirectly; for `history` and `find --table` the table; for `find` all of the database. The others are sparse files. If
a question needs one of them, the copy is restored again with it.
"""

from __future__ import annotations

import asyncio
import re
from collections import Counter
from collections.abc import Set as AbstractSet
from itertools import accumulate
from typing import Final

from threefold.postgres.wal.heap_counts import FIRST_USER_OID
from threefold.postgres.wal.pg_class import ClassRow, stored_class_rows
from threefold.recover.snapshot.snapshot_part import SnapshotCatalogs, number_of
from threefold.storage.vault.chunk_store import Vault
from threefold.storage.vault.manifest import Manifest

LARGE_OBJECTS: Final = (2613, 2683)  # pg_largeobject and its index, which no question reads
SPARE_BYTES: Final = 16 * 2**20  # restoring the smallest relations costs less than a replay for the next question
_PG_CLASS: Final = 1259
_PARALLEL_DATABASES: Final = 16
_REWRITE_TABLE: Final = re.compile(r"pg_temp_(\d+)")


async def files_to_leave_out(vault: Vault, manifest: Manifest, wanted: AbstractSet[int]) -> frozenset[int]:
    """Return the numbers of the snapshot's relation files that the past copy does not restore.

    These are the files of users' relations that are not ``wanted``, except the smallest ones up to `SPARE_BYTES` in
    all.
    """
    sizes: Counter[int] = Counter()
    for file in manifest.files:
        number = number_of(file)
        if _is_user_data(number) and number not in wanted:
            sizes[number] += file.size
    by_size = sorted(sizes, key=sizes.__getitem__)
    totals = accumulate(sizes[number] for number in by_size)
    large = frozenset(number for number, total in zip(by_size, totals, strict=True) if total > SPARE_BYTES)
    return large and large & await _user_files(SnapshotCatalogs(vault, manifest), manifest.summary.major)


async def _user_files(catalogs: SnapshotCatalogs, major: int) -> set[int]:
    """Read pg_class of each database in the snapshot, and return the file numbers that only users' relations have."""
    of_users: set[int] = set()
    of_catalogs: set[int] = set()
    folders = iter(catalogs.database_folders())

    async def read() -> None:
        """Take databases from the shared list, and sort their file numbers into users' relations and catalogs."""
        for folder in folders:
            mapped = await catalogs.mapped(folder)
            of_catalogs.update(mapped.values())
            async for pages in catalogs.read(folder, mapped.get(_PG_CLASS, _PG_CLASS)):
                for row in stored_class_rows(pages, major):
                    (of_users if _is_user_data(_owner(row)) else of_catalogs).add(row.file)

    await asyncio.gather(*(read() for _ in range(_PARALLEL_DATABASES)))
    return of_users - of_catalogs


def _owner(row: ClassRow) -> int:
    """Return the OID of the relation to which the file in a row of pg_class really belongs.

    VACUUM FULL writes the new file as a table that is named after that OID, ``pg_temp_<OID>``.
    """
    return int(rewrite[1]) if (rewrite := _REWRITE_TABLE.fullmatch(row.name)) else row.oid


def _is_user_data(number: int) -> bool:
    """Tell whether an OID or a file number is in the range of users' relations, or belongs to large objects."""
    return number >= FIRST_USER_OID or number in LARGE_OBJECTS
