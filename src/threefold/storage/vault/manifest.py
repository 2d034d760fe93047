"""The manifest of a snapshot: one immutable object with everything that a restore needs, except the packs and the WAL.

     0   4  magic ``3FSN``
     4   1  version: 2 if a file is combined from several backups (`File.combined`), otherwise 1
     5   3  zero
     8   4  size of the encrypted summary
    12   8  size of the encrypted body
    20   8  random
    28   .  summary: JSON, zstd, encrypted (kernel/crypto/keys.py)
     .   .  body: JSON, zstd, encrypted
Numbers are big-endian. The first 28 bytes are associated data of both parts. The encryption key is derived from the
snapshot's id. The nonces are the 8 random bytes and 0 (summary) or 1 (body), so two attempts with one id have different
nonces.

The summary is separate, so that listing the recovery points reads only a few hundred bytes of each manifest. The body
has the files, each with the indexes of its chunks, and the chunk table: base64 of records of name (32), pack (4),
offset (4), stored size (4), plain size (4). The pack is an index into the list of pack ids.

The manifest is written last, when all its packs are on two stores and the WAL up to its stop LSN is settled. So a
manifest is valid even if only one store has it. Pure.

A snapshot that contains damaged pages describes them in its manifest.
"""

from __future__ import annotations

import json
import struct
from base64 import b64decode, b64encode
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime
from typing import Any, Final

import zstandard

from threefold.kernel.crypto.keys import SEAL_OVERHEAD_BYTES, Keyring
from threefold.kernel.errors import Damaged
from threefold.kernel.lsn import Lsn
from threefold.kernel.parsing.json_records import Mandatory, NotStored, TextLsn, from_json, to_json
from threefold.storage.vault.chunker import CHUNK_ID_BYTES
from threefold.storage.vault.pack import ChunkLocation, pack_key
from threefold.storage.vault.patches import Patch
from threefold.storage.vault.server_record import ServerRecord

_MAX_NAMED: Final = 3
_OPTIONAL: Final = frozenset({"part", "damaged_pages", "stored", "download_rate"})  # a summary omits them if empty

PREFIX: Final = "snapshots"
_MAGICS: Final = {1: b"3FSN\x01\0\0\0", 2: b"3FSN\x02\0\0\0"}
_HEADER: Final = struct.Struct(">8sIQ8s")
HEADER_BYTES: Final = _HEADER.size
# The size of the first read of a summary: sufficient for a few hundred tablespaces.
SUMMARY_READ_BYTES: Final = 16 * 1024
_RECORD: Final = struct.Struct(f">{CHUNK_ID_BYTES}sIIII")


@dataclass(frozen=True, slots=True)
class DamagedFile:
    """A file of the server that has damaged pages.

    - ``path`` is as in the manifest. An empty path stands for all damaged files that are not named.
    - ``pages`` is the number of damaged pages; there may be more.
    - ``blocks`` are the numbers of the first damaged pages, counted from the start of the file.
    - ``relation`` is, for example, "table public.customer in database crm", or empty if it is unknown.
    """

    path: str
    pages: int
    blocks: Mandatory[tuple[int, ...]] = ()
    relation: Mandatory[str] = ""

    def __str__(self) -> str:
        """Describe the damage for a message, such as "table t in database d (file base/5/16384, block 7)"."""
        if not self.path:
            return "files that the server's log names"
        more = f" and {self.pages - len(self.blocks)} more" if self.pages > len(self.blocks) else ""
        where = f"file {self.path}"
        if self.blocks:
            where += f", block{'s' if self.pages > 1 else ''} {', '.join(map(str, self.blocks))}{more}"
        return f"{self.relation} ({where})" if self.relation else where


def damage_text(files: Sequence[DamagedFile]) -> str:
    """Return the text with which a message names the first three damaged files, and counts the others."""
    more = len(files) - _MAX_NAMED
    return "; ".join(map(str, files[:_MAX_NAMED])) + (f"; and {more} more" if more > 0 else "")


@dataclass(frozen=True, slots=True)
class Tablespace:
    """A tablespace other than the default ones. ``location`` is its directory on the primary."""

    oid: int
    location: str


@dataclass(frozen=True, slots=True)
class Summary:
    """The short description of a snapshot, which can be read without the rest of its manifest.

    It has the data for choosing a recovery point: by LSN (invariant 2), or by ``stopped`` if the target is a time.
    """

    id: str
    label: str
    system_identifier: int
    major: int  # PostgreSQL's major version
    segment_size: int
    timeline: int
    start: TextLsn  # where WAL replay starts
    stop: TextLsn  # where the restored database becomes consistent
    started: datetime  # by the local clock, for display
    stopped: datetime  # by the primary's clock, read after the stop, so no commit before ``stop`` has a later time
    size: int  # of all files, uncompressed
    files: int
    tablespaces: tuple[Tablespace, ...] = ()
    part: int = 0  # the part of the log with its WAL (storage/quorum/log_parts.py)
    damaged_pages: tuple[DamagedFile, ...] = ()  # the server had them, and they were copied as they are
    stored: int = 0  # the size of its chunks in a store, which a restore downloads; 0 if it was not recorded
    download_rate: int = 0  # bytes a second from the stores to the machine that took it; 0 if it was not measured
    is_single: NotStored[bool] = False  # prune has left a gap in the log after it

    @property
    def wal_begin(self) -> Lsn:
        """Return the first byte of WAL that the snapshot needs: the start of the segment in which it begins.

        PostgreSQL reads the first page of a segment before the others.
        """
        return Lsn(self.start - self.start % self.segment_size)


@dataclass(frozen=True, slots=True)
class File:
    """A regular file of a snapshot.

    ``path`` is as in PostgreSQL's backup manifest, and ``chunks`` are indexes into the manifest's chunk table.
    """

    path: str
    mode: int
    size: int
    mtime: int
    crc32c: int | None
    chunks: tuple[int, ...]
    patches: tuple[Patch, ...] = ()

    @property
    def combined(self) -> bool:
        """Return whether the file was put together from an earlier snapshot and changed blocks, not read in one piece.

        Such a file has no checksum, may have patches, and may end within a chunk.
        """
        return self.crc32c is None


@dataclass(frozen=True, slots=True)
class Directory:
    path: str
    mode: int


@dataclass(frozen=True, slots=True)
class Manifest:
    """The list of a snapshot's files and directories, and of the location of each of its chunks.

    ``names[n]`` and ``places[n]`` describe chunk n of the chunk table.
    """

    summary: Summary
    files: tuple[File, ...]
    directories: tuple[Directory, ...]
    names: Sequence[bytes]
    places: Sequence[ChunkLocation]
    backup_manifest: str = field(repr=False, default="")  # empty in version 2
    server: ServerRecord | None = None  # None if it was not recorded
    data_checksums: str | None = None  # the setting of the server that was read; None if it was not recorded

    @property
    def version(self) -> int:
        """Return the lowest version of the stored format that can express this manifest: 2 with combined files."""
        return 2 if any(file.combined for file in self.files) else 1

    def packs(self) -> list[str]:
        """Return the ids of the packs that contain the snapshot's chunks, sorted."""
        return sorted({place.pack for place in self.places})

    def pack_keys(self) -> list[str]:
        """Return the object keys of the snapshot's packs, all of which a restore needs."""
        return [pack_key(pack) for pack in self.packs()]

    def known(self) -> dict[bytes, ChunkLocation]:
        """Return the location of each of the snapshot's chunks, by the chunk's name."""
        return dict(zip(self.names, self.places, strict=True))


def new_snapshot_id(now: datetime, random_hex: str) -> str:
    """Return an id for a new snapshot. It starts with the time, so that ids sort by time."""
    return f"{now:%Y%m%dT%H%M%SZ}-{random_hex[:8]}"


def snapshot_key(snapshot: str) -> str:
    """Return the object key of the manifest of the snapshot or revision with this id."""
    return f"{PREFIX}/{snapshot}"


def encode(manifest: Manifest, keyring: Keyring, random_hex: str) -> bytes:
    """Return the encrypted object that stores a manifest. ``random_hex`` must have at least 16 new random digits."""
    packs = manifest.packs()
    numbers = {pack: number for number, pack in enumerate(packs)}
    table = b"".join(
        _RECORD.pack(name, numbers[place.pack], place.offset, place.stored, place.size)
        for name, place in zip(manifest.names, manifest.places, strict=True)
    )
    body: dict[str, Any] = {
        "files": [_file_record(file) for file in manifest.files],
        "directories": [[d.path, d.mode] for d in manifest.directories],
        "packs": packs,
        "chunks": b64encode(table).decode(),
        "backup_manifest": manifest.backup_manifest,
    }
    if manifest.server is not None:
        body["server"] = to_json(manifest.server)
    if manifest.data_checksums is not None:
        body["data_checksums"] = manifest.data_checksums
    parts = [zstandard.compress(json.dumps(part).encode()) for part in (_summary_record(manifest.summary), body)]
    random = bytes.fromhex(random_hex[:16])
    sealer = keyring.sealer(f"vault snapshot {manifest.summary.id}")
    header = _HEADER.pack(_MAGICS[manifest.version], *(len(part) + SEAL_OVERHEAD_BYTES for part in parts), random)
    sealed = [
        sealer.seal(part, nonce=random + number.to_bytes(4, "big"), header=header) for number, part in enumerate(parts)
    ]
    return header + b"".join(sealed)


def decode_summary(snapshot: str, data: bytes, keyring: Keyring) -> Summary | int:
    """Decode a snapshot's summary from the first bytes of its stored manifest.

    If ``data`` is too short, the number of bytes needed is returned instead. Raises Damaged.
    """
    header, summary_bytes, _ = _header(snapshot, data)
    if len(data) < HEADER_BYTES + summary_bytes:
        return HEADER_BYTES + summary_bytes
    record = _open(snapshot, keyring, header, 0, data[HEADER_BYTES : HEADER_BYTES + summary_bytes])
    try:
        return _summary(record)
    except (KeyError, ValueError, TypeError):
        raise Damaged(f"the summary of snapshot {snapshot} is invalid") from None


def decode(snapshot: str, data: bytes, keyring: Keyring) -> Manifest:
    """Verify and decode the whole stored manifest of the snapshot with this id. Raises Damaged."""
    header, summary_bytes, body_bytes = _header(snapshot, data)
    summary = decode_summary(snapshot, data, keyring)
    if isinstance(summary, int) or len(data) != HEADER_BYTES + summary_bytes + body_bytes:
        raise Damaged(f"the manifest of snapshot {snapshot} is truncated")
    body = _open(snapshot, keyring, header, 1, data[HEADER_BYTES + summary_bytes :])
    packs = body["packs"]
    table = list(_RECORD.iter_unpack(b64decode(body["chunks"])))
    return Manifest(
        summary,
        tuple(map(_file, body["files"])),
        tuple(Directory(path, mode) for path, mode in body["directories"]),
        [record[0] for record in table],
        [ChunkLocation(packs[record[1]], *record[2:]) for record in table],
        body["backup_manifest"],
        _server(body.get("server")),
        body.get("data_checksums"),
    )


def _file_record(file: File) -> list[object]:
    """Convert a file to the JSON list that the manifest stores. Each patch is a further element."""
    patches = ([patch.chunk, b64encode(patch.packed).decode()] for patch in file.patches)
    return [file.path, file.mode, file.size, file.mtime, file.crc32c, file.chunks, *patches]


def _file(record: Sequence[Any]) -> File:
    """Convert a JSON list of the stored manifest back to a file."""
    path, mode, size, mtime, crc32c, chunks, *rest = record
    patches = tuple(Patch(chunk, b64decode(blocks)) for chunk, blocks in rest)
    return File(path, mode, size, mtime, crc32c, tuple(chunks), patches)


def _server(stored: Mapping[str, Any] | None) -> ServerRecord | None:
    """Decode a manifest's server record. Return None if it is missing or invalid: a restore works without it."""
    try:
        return None if stored is None else from_json(ServerRecord, stored)
    except ValueError:
        return None


def _header(snapshot: str, data: bytes) -> tuple[bytes, int, int]:
    """Check the header of a stored manifest, and return it with the sizes of summary and body. Raises Damaged."""
    if len(data) < HEADER_BYTES:
        raise Damaged(f"the manifest of snapshot {snapshot} is truncated")
    magic, summary_bytes, body_bytes, _ = _HEADER.unpack_from(data)
    if magic not in _MAGICS.values():
        raise Damaged(f"the manifest of snapshot {snapshot} has an invalid header, or a newer format version")
    return data[:HEADER_BYTES], summary_bytes, body_bytes


def _open(snapshot: str, keyring: Keyring, header: bytes, part: int, sealed: bytes) -> dict[str, Any]:
    """Decrypt and parse one part of a stored manifest: 0 is the summary, and 1 the body. Raises Damaged."""
    nonce = header[-8:] + part.to_bytes(4, "big")
    plain = keyring.sealer(f"vault snapshot {snapshot}").open(sealed, nonce=nonce, header=header)
    record: dict[str, Any] = json.loads(zstandard.decompress(plain))
    return record


def _summary_record(summary: Summary) -> dict[str, Any]:
    """Convert a summary to the JSON object that the manifest stores."""
    in_utc = replace(summary, started=summary.started.astimezone(UTC), stopped=summary.stopped.astimezone(UTC))
    record = to_json(in_utc) | {"tablespaces": [[space.oid, space.location] for space in summary.tablespaces]}
    return {name: value for name, value in record.items() if value or name not in _OPTIONAL}


def _summary(record: Mapping[str, Any]) -> Summary:
    """Convert the JSON object of a stored manifest back to a summary."""
    tablespaces = tuple(Tablespace(oid, location) for oid, location in record["tablespaces"])
    return from_json(Summary, record, tablespaces=tablespaces)
