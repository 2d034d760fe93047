"""Finds and advances the sequences that a replay leaves behind the values that the primary has handed out.

nextval logs a value that is 32 ahead, and counts in ``log_cnt`` how many it may still hand out without logging
(sequence.c). Its WAL record has a ``log_cnt`` of 0. But CREATE DATABASE ... TEMPLATE, SET LOGGED and some forms of
ALTER SEQUENCE log a copy of a sequence with its present value and count. The primary then uses up that count without a
record.

So a sequence may be behind if the replay has written its page, and that page has a count. The repair skips these
values, as a crash does with every sequence in use. A page that the primary itself has written is exact.
"""

# ruff: noqa: S608 - the inserted text is SQL of this module, or an LSN

from __future__ import annotations

import asyncio
import os
import re
import struct
from collections.abc import Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from threefold.kernel.errors import Unavailable
from threefold.kernel.lsn import Lsn
from threefold.postgres.collations import PREPARE
from threefold.postgres.server.process import Server
from threefold.postgres.server.single_user import SingleUser
from threefold.postgres.server.unlogged_sequences import SEQUENCE_MAGIC, ZEROS, first_page
from threefold.postgres.wal.layout import PAGE_BYTES, check_segment_size, segment_name

MANUAL_REPAIR: Final = 'see "Sequences of a copied database" in docs/reference/postgresql.md'
# A sequence's row, in a page or a WAL record (fill_seq_fork_with_data in sequence.c). The header has the frozen xmin,
# the address (0,1), three columns, flags and its length. last_value and log_cnt follow.
_ROW_TO_COUNT: Final = b"\x02" + bytes(15) + rb"\x01\0\x03\0..\x18..{8}"
ROW_WITH_COUNT: Final = re.compile(_ROW_TO_COUNT + rb"(?!\0{8}).{8}", re.DOTALL)
# The end of nextval's record: a row with a count of 0, then is_called, and padding to a multiple of 8 bytes.
_END_OF_NEXTVAL: Final = re.compile(_ROW_TO_COUNT + rb"\0{8}\x01\0{0,7}\Z", re.DOTALL)
_END_OF_NEXTVAL_BYTES: Final = 48

_DATABASE_FOLDERS: Final = ("base/[0-9]*", "pg_tblspc/*/PG_*/[0-9]*")
_FIRST_USER_OID: Final = 16384
_PAGE_LSN: Final = struct.Struct("<II")
_LABELS: Final = ("backup_label", "backup_label.old")  # PostgreSQL renames the file when the replay begins
_START_ON_PRIMARY: Final = "^START WAL LOCATION: ([0-9A-F/]+) .*BACKUP FROM: primary"
_NAMES: Final = "SELECT oid::int8, datname FROM pg_catalog.pg_database WHERE datconnlimit <> -2"
# Nothing could end a wait for a sequence that a prepared transaction has locked against setval.
_LOCKED: Final = """SELECT seqrelid FROM pg_locks JOIN pg_sequence ON seqrelid = relation
  JOIN pg_database d ON d.oid = database AND datname = current_database()
 WHERE mode IN ('ShareRowExclusiveLock', 'AccessExclusiveLock')"""

# `replay_start` in SQL, for a script that runs without Threefold.
REPLAY_START_SQL: Final = (
    f"coalesce(substring(pg_read_file('{_LABELS[1]}', 0, 8192, true) FROM '{_START_ON_PRIMARY}'), '0/0')"
)


@dataclass(frozen=True, slots=True)
class SinglePage:
    """A relation's file that has one page, as that of a sequence does. ``database`` is an OID."""

    database: int
    file_number: int
    content: bytes

    @property
    def is_unwritten(self) -> bool:
        """Return whether the content is still only in the buffers of the running server."""
        return self.content == ZEROS

    @property
    def lsn(self) -> int:
        """Return the end of the WAL record that has last changed the page."""
        high, low = _PAGE_LSN.unpack_from(self.content)
        return int(high << 32 | low)

    def may_be_behind(self, since: int) -> bool:
        """Return whether this may be a copied sequence that a replay from the position ``since`` has written."""
        return bool(self.content.endswith(SEQUENCE_MAGIC) and ROW_WITH_COUNT.search(self.content) and self.lsn > since)


def are_from_nextval(pages: Iterable[SinglePage], pg_wal: Path) -> bool:
    """Return whether the WAL shows that nextval has last changed each of the pages, so that none is a copy.

    A backup has such a page, with a count, if the sequence was in use during its checkpoint. A running standby has
    replayed the record, but the file stays as it is until the next restartpoint. Raises OSError or BadInput.
    """
    segments = list(pg_wal.glob("[0-9A-F]" * 24))
    if not segments:
        return False
    size = check_segment_size(segments[0].stat().st_size)
    for page in pages:
        number, offset = divmod(page.lsn - _END_OF_NEXTVAL_BYTES, size)
        name = segment_name(0, number, size)[8:]  # of any timeline
        files = [each for each in segments if each.name.endswith(name)]
        if not (files and all(_has_end_of_nextval(each, offset) for each in files)):
            return False
    return True


def _has_end_of_nextval(segment: Path, offset: int) -> bool:
    with segment.open("rb") as file:
        return bool(_END_OF_NEXTVAL.search(os.pread(file.fileno(), _END_OF_NEXTVAL_BYTES, offset)))


def replay_start(data_dir: Path) -> Lsn:
    """Read from a restored base backup the position after which a replay, not the primary, has written the pages.

    It is 0 if that is unknown. In a standby's backup, for example, any page may come from a replay. Raises OSError.
    """
    for name in _LABELS:
        with suppress(FileNotFoundError):
            found = re.match(_START_ON_PRIMARY, (data_dir / name).read_text(errors="replace"), re.DOTALL)
            return Lsn.parse(found[1]) if found else Lsn(0)
    return Lsn(0)


def single_pages(data_dir: Path) -> Iterator[SinglePage]:
    """Yield the files of a data folder that may be sequences. Raises OSError."""
    for folder in (each for pattern in _DATABASE_FOLDERS for each in data_dir.glob(pattern) if each.name.isdigit()):
        with suppress(FileNotFoundError, NotADirectoryError), os.scandir(folder) as files:
            for file in filter(_may_be_sequence, files):
                yield SinglePage(int(folder.name), int(file.name), first_page(Path(file.path)))


def _may_be_sequence(file: os.DirEntry[str]) -> bool:
    try:
        return file.name.isdigit() and int(file.name) >= _FIRST_USER_OID and file.stat().st_size == PAGE_BYTES
    except FileNotFoundError:  # a running server has dropped it
        return False


def _affected_databases(data_dir: Path, since: int) -> set[int]:
    """Return the OIDs of the databases that have a sequence to advance."""
    return {page.database for page in single_pages(data_dir) if page.may_be_behind(since)}


def advance_statement(since: str) -> str:
    """Return the SQL that advances the copied sequences of a database. ``since`` is `replay_start` as an expression.

    setval clears the count, so a second run changes nothing. The count never reaches past the sequence's limit.
    """
    return rf"""DO $$ DECLARE item record; page_lsn pg_lsn; BEGIN
FOR item IN SELECT seqrelid::regclass AS name, seqincrement FROM pg_sequence JOIN pg_class ON oid = seqrelid
  WHERE relpersistence = 'p' AND seqrelid NOT IN ({_LOCKED})
LOOP
  page_lsn := regexp_replace(encode(pg_read_binary_file(pg_relation_filepath(item.name), 0, 8), 'hex'),
                             '(..)(..)(..)(..)(..)(..)(..)(..)', $lsn$\4\3\2\1/\8\7\6\5$lsn$);
  CONTINUE WHEN page_lsn <= ({since})::pg_lsn;
  EXECUTE format('SELECT setval($1, (last_value + log_cnt::numeric * $2)::int8) FROM %s WHERE log_cnt > 0', item.name)
    USING item.name, item.seqincrement;
  COMMIT;
END LOOP; END $$"""


async def advance(server: Server, since: Lsn) -> list[str]:
    """Advance the copied sequences of a promoted and stopped server.

    Returns a message for each failure. All rows are there, so a failure must not keep the server closed.
    Raises OSError.
    """
    databases = await asyncio.to_thread(_affected_databases, server.data_dir, since)
    single = SingleUser(server.binaries, server.data_dir, server.account, server.settings, server.before_exec)
    names = await database_names(single) if databases else {}
    if names is None:
        return [f"the sequences of a copied database may be behind its rows; {MANUAL_REPAIR}"]
    failures = []
    for name in sorted(names[oid] for oid in databases & names.keys()):
        try:
            locked = await single.run(name, [*PREPARE, advance_statement(f"'{since}'")], _LOCKED)
            cause = "a prepared transaction has locked one" if locked else ""
        except Unavailable as error:
            cause = error.message
        if cause:
            failures.append(f"sequences of database {name} may be behind its rows ({cause}); {MANUAL_REPAIR}")
    return failures


async def database_names(single: SingleUser) -> dict[int, str] | None:
    """Return the names of the databases by their OID, or None if none of the standard databases can be opened."""
    for name in ("template1", "postgres", "template0"):
        with suppress(Unavailable):
            return {row["oid"]: row["datname"] for row in await single.run(name, query=_NAMES)}
    return None
