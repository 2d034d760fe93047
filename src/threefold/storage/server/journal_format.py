"""The format of a journal file, and the rule that distinguishes a torn tail from damage. Pure.

A journal file has a fixed size and is zero-filled before its first use, so that an append changes no metadata and
one fdatasync is one disk write. All integers are little-endian.

    0      file header, in a page of its own
             8s magic "3FJOURN1" | u32 CRC-32C of the rest | u64 file number | 8s salt | u64 first
           ``first``: the oldest journal file that was still needed when this one was created
    4096   records, each at a multiple of 8, then zeros

    record   8s salt             random per file, so that old bytes on the disk are never read as records
             u32 head CRC-32C    of the header after this field, and meta
             u32 body CRC-32C
             u64 batch           the number of its group commit, which increases by one with each fdatasync
             u32 position        its own position in the file, to detect misdirected writes
             u32 batch start     the position of the first record of its batch in this file
             u32 body length | u32 meta length | u8 kind | 7 zero bytes
             meta, body, zeros up to a multiple of 8

**Invariant: batch n+1 is written only after the fdatasync of batch n has returned, and nothing of a batch is
acknowledged before that.** So a crash can tear only the last batch, which was not acknowledged: it is truncated at its
first bad byte. Damage in an earlier batch affects acknowledged data, and is never truncated. If the head of the record
is intact (it has its own CRC), the object is reported as damaged; otherwise the server refuses to start. ``batch
start`` resolves the one ambiguous case: bad bytes before an intact record of the last batch.

Compare PostgreSQL's xl_prev and xl_crc (access/transam/README), LevelDB's log_format.md, and Pillai et al., "All
File Systems Are Not Created Equal" (OSDI 2014).
"""

from __future__ import annotations

import struct
from collections.abc import Iterator
from dataclasses import dataclass
from enum import IntEnum

import google_crc32c

PAGE = 4096
_FILE_HEADER = struct.Struct("<8sIQ8sQ")
_HEADER = struct.Struct("<8sIIQIIIIB7x")
_MAGIC = b"3FJOURN1"
HEADER_BYTES = _HEADER.size
SALT_BYTES = 8


class RecordKind(IntEnum):
    """The type of a record. The numbers are stored on disk and must not change."""

    BUCKET = 1
    PUT = 2  # the object is the record's body
    PUT_FILE = 3  # the object is a file of its own
    PUT_DAMAGED = 4  # the object's bytes are lost; its name, size and lock are kept
    DELETE = 5
    FIRST = 6  # journal files below this number are no longer needed
    END = 7  # the journal continues in the next file
    CLOSED = 8  # a clean shutdown: a batch of its own, so that the batches before it cannot be torn
    LOCK = 9  # extends the retention lock of an object


@dataclass(frozen=True, slots=True)
class FileHeader:
    """The header of a journal file. ``first`` is the oldest file that was still needed when this one was created."""

    number: int
    salt: bytes
    first: int


@dataclass(frozen=True, slots=True)
class ScannedRecord:
    """A record that was read from a file, with an intact head and meta. If ``whole``, its body is intact too."""

    kind: int
    position: int
    batch: int
    batch_start: int
    meta: bytes
    body_at: int
    body_bytes: int
    body_crc: int
    end: int
    whole: bool


@dataclass(frozen=True, slots=True)
class InvalidBytes:
    """Written bytes that are not a valid record."""

    position: int
    end: int


@dataclass(frozen=True, slots=True)
class Scan:
    """The result of checking one file: its valid records, the position of the next one, and the damage."""

    records: tuple[ScannedRecord, ...]
    end: int
    torn: bool  # bytes of the unacknowledged last batch follow ``end`` and must be zeroed
    lost: tuple[InvalidBytes, ...]  # positions where unknown acknowledged records are lost


def encode_file_header(header: FileHeader) -> bytes:
    """Encode the header of a journal file, with its CRC, padded to a page."""
    packed = _FILE_HEADER.pack(_MAGIC, 0, header.number, header.salt, header.first)
    crc = google_crc32c.value(packed[12:])
    return _FILE_HEADER.pack(_MAGIC, crc, header.number, header.salt, header.first).ljust(PAGE, b"\0")


def decode_file_header(page: bytes) -> FileHeader | None:
    """Decode the header of a journal file, or return None if it is truncated or its magic or CRC is wrong."""
    if len(page) < _FILE_HEADER.size:
        return None
    magic, crc, number, salt, first = _FILE_HEADER.unpack_from(page)
    if magic != _MAGIC or google_crc32c.value(page[12 : _FILE_HEADER.size]) != crc:
        return None
    return FileHeader(number, salt, first)


def record_bytes(meta_bytes: int, body_bytes: int) -> int:
    """Return how many bytes a record takes in the file, with its header and its padding."""
    return (HEADER_BYTES + meta_bytes + body_bytes + 7) & ~7


def encode(salt: bytes, kind: int, batch: int, position: int, batch_start: int, meta: bytes, body: bytes) -> bytes:  # noqa: PLR0917 - the fields of a record
    """Encode the header and the meta of a journal record, with their CRCs.

    The caller writes the body after them, and then zeros up to `record_bytes`.
    """
    head = _HEADER.pack(salt, 0, google_crc32c.value(body), batch, position, batch_start, len(body), len(meta), kind)
    crc: int = google_crc32c.value(head[12:] + meta)
    return head[:8] + crc.to_bytes(4, "little") + head[12:] + meta


def decode_at(data: bytes, salt: bytes, position: int) -> ScannedRecord | None:
    """Decode the record at ``position`` of a file's ``data``, or return None if its head or meta is damaged."""
    if position + HEADER_BYTES > len(data):
        return None
    mark, head_crc, body_crc, batch, own, start, body_bytes, meta_bytes, kind = _HEADER.unpack_from(data, position)
    meta_at = position + HEADER_BYTES
    end = position + record_bytes(meta_bytes, body_bytes)
    if mark != salt or own != position or end > len(data):
        return None
    if google_crc32c.value(data[position + 12 : meta_at + meta_bytes]) != head_crc:
        return None
    body_at = meta_at + meta_bytes
    whole = google_crc32c.value(data[body_at : body_at + body_bytes]) == body_crc
    return ScannedRecord(kind, position, batch, start, data[meta_at:body_at], body_at, body_bytes, body_crc, end, whole)


def _walk(data: bytes, salt: bytes) -> Iterator[ScannedRecord | InvalidBytes]:
    """Yield the records of a journal file in order, and each stretch of invalid bytes before the zeros."""
    position = PAGE
    while position < len(data):
        found = decode_at(data, salt, position)
        if found is not None:
            yield found
            position = found.end
            continue
        if data[position:] == bytes(len(data) - position):
            return
        after = data.find(salt, position + 1)
        while after >= 0 and decode_at(data, salt, after) is None:
            after = data.find(salt, after + 1)
        gap_end = after if after >= 0 else len(data)
        yield InvalidBytes(position, gap_end)
        position = gap_end


def scan(data: bytes, salt: bytes, *, continued: bool) -> Scan:
    """Read all records of a journal file, and decide whether its bad bytes are a torn tail or lost records.

    ``continued`` is true if later files have records. Damage in this file is then never a torn tail.
    """
    parts = list(_walk(data, salt))
    found = [part for part in parts if isinstance(part, ScannedRecord)]
    newest = max((record.batch for record in found), default=0)
    last_start = max((record.batch_start for record in found if record.batch == newest), default=PAGE)
    records: list[ScannedRecord] = []
    lost: list[InvalidBytes] = []
    end = PAGE
    for index, part in enumerate(parts):
        if isinstance(part, ScannedRecord):
            if not part.whole and part.batch == newest and not continued:
                return Scan(tuple(records), end, torn=True, lost=tuple(lost))
            records.append(part)
            end = part.end
        elif not continued and (part.position >= last_start or index == len(parts) - 1):
            return Scan(tuple(records), end, torn=True, lost=tuple(lost))
        else:
            lost.append(part)
    return Scan(tuple(records), end, torn=False, lost=tuple(lost))
