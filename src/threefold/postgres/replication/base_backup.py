"""Takes a base backup over a replication connection.

It yields events in this order: the backup's start, an archive for each tablespace, the manifest, and the end.

`failed_files` reads the warnings with which a base backup reports pages that have a wrong checksum (basebackup.c). The
server sends them in its own language. Each translation has the file's path first, and then the numbers:

    for each of a file's first five pages    the block, the calculated and the stored checksum (hexadecimal)
    for a file with more than one            their total
    for a file that ends within a page       the block, the bytes read, the page size; this is no checksum failure
"""

from __future__ import annotations

import re
from collections.abc import AsyncIterator, Iterable, Sequence
from dataclasses import dataclass
from typing import Final

import psycopg
from psycopg import pq

from threefold.kernel.lsn import Lsn
from threefold.kernel.output.sql_text import literal
from threefold.postgres import server_errors
from threefold.postgres.liveness import Work
from threefold.postgres.replication import stream_messages
from threefold.postgres.replication.stream_messages import (
    ArchiveData,
    ArchiveStarted,
    BackupProgress,
    ManifestData,
    ManifestStarted,
)
from threefold.postgres.replication.wire import Wire, broken, refusal, sqlstate, text, tuples
from threefold.postgres.wal.layout import PAGE_BYTES

_FILE: Final = r"(?P<file>\d+)(?:_[a-z]+)?(?:\.\d+)?"
_IN_DATA_FOLDER: Final = re.compile(rf"\./(?P<path>(?:global|base/(?P<database>\d+))/{_FILE})")
_IN_TABLESPACE: Final = rf"/(?P<path>PG_\w+/(?P<database>\d+)/{_FILE})"
_NUMBER: Final = re.compile(r"\b[0-9A-F]+\b", re.ASCII)
_DEFAULT_TABLESPACE: Final = 1663
_GLOBAL_TABLESPACE: Final = 1664

_BATCH_BYTES = 2**20
_FULL_MESSAGE_BYTES = 1 + 2**15  # the kind, and SINK_BUFFER_LENGTH of basebackup.c
_DATA = ord("d")
_UPLOAD_BYTES = 2**16
_DATA_CORRUPTED = "XX001"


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


@dataclass(frozen=True, slots=True)
class BackupTablespace:
    """A tablespace that a base backup contains. For the data folder itself, ``oid`` is None and ``location`` is "".

    A location is a path that may contain bytes that are not UTF-8. They are decoded as surrogates (PEP 383).
    """

    oid: int | None
    location: str
    size_kib: int | None


@dataclass(frozen=True, slots=True)
class BackupStarted:
    """The first event of a base backup: the position from which WAL has to be replayed, and its tablespaces."""

    lsn: Lsn
    timeline: int
    tablespaces: tuple[BackupTablespace, ...]


@dataclass(frozen=True, slots=True)
class BackupEnded:
    """The last event of a base backup. The backup is consistent once WAL up to ``lsn`` is replayed.

    ``failed`` lists the files with a wrong page checksum, as far as the server has named them. It is None if no page
    has a wrong checksum.
    """

    lsn: Lsn
    timeline: int
    failed: tuple[FailedFile, ...] | None = None


BackupEvent = (
    BackupStarted | ArchiveStarted | ArchiveData | ManifestStarted | ManifestData | BackupProgress | BackupEnded
)


def tablespace(row: list[bytes | None]) -> BackupTablespace:
    """Parse the description of one tablespace from a row of BASE_BACKUP's second result."""
    oid, location, size = row
    return BackupTablespace(
        None if oid is None else int(oid),
        (location or b"").decode(errors="surrogateescape"),
        None if size is None else int(size),
    )


async def base_backup(wire: Wire, *, label: str, fast: bool, previous: bytes | None) -> AsyncIterator[BackupEvent]:
    """Take a base backup and yield its events: BackupStarted first, BackupEnded last.

    ``fast`` requests an immediate checkpoint instead of a spread one. The backup does not wait for the primary's
    archiving, because the log has the WAL that it needs. A link whose backup was not read to the end has to be
    closed.

    A server that finds wrong page checksums completes the backup, and only then fails the command. `BackupEnded`
    reports that failure.
    """
    options = {
        "LABEL": literal(label),
        "CHECKPOINT": "'fast'" if fast else "'spread'",
        "PROGRESS": "true",
        "WAIT": "false",
        "TABLESPACE_MAP": "true",
        "MANIFEST": "'yes'",
    }
    doing = server_errors.BACKUP
    if previous is not None:
        await _upload_manifest(wire, previous)
        options["INCREMENTAL"] = "true"
    command = f"BASE_BACKUP ({', '.join(f'{name} {value}' for name, value in options.items())})"
    results = await wire.run(command, Work.LONG)
    if results[-1].status != pq.ExecStatus.COPY_OUT:
        raise refusal(doing, results[-1])
    (started,), tablespaces = (tuples(result) for result in results[:2])
    spaces = tuple(tablespace(row) for row in tablespaces)
    yield BackupStarted(Lsn.parse(text(started[0])), int(text(started[1])), spaces)
    final_results: list[pq.abc.PGresult] = []
    try:
        with wire.notices() as warnings:
            async for event in _copy_events(wire):
                yield event
            await wire.collect(final_results)
    except psycopg.Error as error:
        raise broken(error) from None
    ended, failed = None, None
    for result in final_results:
        if result.status == pq.ExecStatus.TUPLES_OK:
            (ended,) = tuples(result)
        elif result.status == pq.ExecStatus.FATAL_ERROR:
            if ended is None or sqlstate(result) != _DATA_CORRUPTED:
                raise refusal(doing, result)
            failed = failed_files(warnings, [(each.oid, each.location) for each in spaces if each.oid is not None])
    if ended is not None:
        yield BackupEnded(Lsn.parse(text(ended[0])), int(text(ended[1])), failed)


async def _copy_events(wire: Wire) -> AsyncIterator[BackupEvent]:  # noqa: C901 - one loop without calls, for speed
    """Read the COPY stream of a base backup, and yield its messages as events.

    Full messages of an archive are joined into one event, up to `_BATCH_BYTES`. A tar header is a short message and
    ends a batch. So the batches of a large file are exactly its chunks, and need no further copy.
    """
    batch: list[memoryview] = []
    in_manifest, size, unyielded = False, 0, 0
    while True:
        length, message = wire.pg.get_copy_data(1)
        if length == 0:
            wire.pg.consume_input()
            length, message = wire.pg.get_copy_data(1)
        if length == 0:
            await wire.readable()
            continue
        event = None
        if length > 0 and message[0] == _DATA and not in_manifest:
            batch.append(message[1:])
            size += length - 1
            if length == _FULL_MESSAGE_BYTES and size < _BATCH_BYTES:
                continue
        elif length > 0:
            event = stream_messages.decode_backup(message, in_manifest=in_manifest)
            in_manifest = in_manifest or isinstance(event, ManifestStarted)
        if batch and not isinstance(event, BackupProgress):
            data, batch, unyielded, size = b"".join(batch), [], unyielded + size, 0
            yield ArchiveData(data)
        if event is not None:
            yield event
        if length < 0:
            return
        if unyielded >= _BATCH_BYTES:  # let the uploads run, however fast the server sends
            unyielded = 0
            await wire.yield_to_loop()


async def _upload_manifest(wire: Wire, manifest: bytes) -> None:
    """Send the manifest of an earlier backup to the server, which needs it to take an incremental backup."""
    results = await wire.run("UPLOAD_MANIFEST")
    if results[-1].status == pq.ExecStatus.COPY_IN:
        wire.silence.work = Work.LONG
        try:
            for at in range(0, len(manifest), _UPLOAD_BYTES):
                wire.pg.put_copy_data(manifest[at : at + _UPLOAD_BYTES])
            wire.pg.put_copy_end()
            wire.flush()
            await wire.collect(results)
        except psycopg.Error as error:
            raise broken(error) from None
    if results[-1].status != pq.ExecStatus.COMMAND_OK:
        raise refusal(server_errors.BACKUP, results[-1])
