"""Turns an incremental base backup into the files of a snapshot that stands alone. Pure.

`ChangedBlocks` is a filter between the tar reader and the intake. Files that the server sends whole pass through. The
blocks of an incremental file leave it as *pieces*: small files of one chunk each, which replace a chunk of the parent's
file or become a patch (vault/patches.py). No data of the parent is read.

A block that the server does not send is the parent's, unless it lies past the end of the parent's file or was
truncated since (wal_summaries.py). Then it was added without a WAL record and is empty. Such blocks are stored
like changed ones, so a file has no gaps. Changes after the start of the backup are left to the replay of the log.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Final

import google_crc32c

from threefold.postgres.replication.incremental_files import (
    IncrementalHeader,
    Relation,
    changed_path,
    full_label,
    invalid,
    main_fork,
    parse_header,
)
from threefold.protect.snapshot.backup_manifest import ReceivedFile
from threefold.protect.snapshot.tar import MemberEnd, MemberKind, TarMember
from threefold.storage.vault.manifest import File, Manifest
from threefold.storage.vault.pack import ChunkLocation
from threefold.storage.vault.patches import BLOCK_BYTES, CHUNK_BLOCKS, Patch, group_blocks, remaining
from threefold.storage.vault.postgres_manifest import postgres_manifest

Item = TarMember | memoryview | MemberEnd

_LABEL: Final = "backup_label"
_PIECE: Final = "\0"  # separates a path from the number of a piece's first block; no file name contains it
_EMPTY_BLOCK: Final = bytes(BLOCK_BYTES)


@dataclass(frozen=True, slots=True)
class ParentFiles:
    """The files of the *parent*, an earlier snapshot, for which the server sends only the changed blocks, by path."""

    files: Mapping[str, File]
    names: Sequence[bytes]  # its chunk table
    places: Mapping[bytes, ChunkLocation]
    segment_blocks: int  # the length at which the server starts the next file of a relation


@dataclass(slots=True)
class _Change:
    """The plan for one file of which the server sends only the changed blocks.

    ``kept`` is the file with the parent's chunks and patches that remain. ``chunks`` and ``patches`` are the new
    pieces, each identified by the number of its first block.
    """

    kept: File
    chunks: list[int] = field(default_factory=list)
    patches: list[Patch] = field(default_factory=list)  # ``chunk`` is the piece


class ChangedBlocks:
    """Turns the incremental files of a base backup into pieces, and afterwards combines these with the parent's files.

    ``truncated`` has the shortest length of each relation that was truncated since the parent's start.
    """

    def __init__(self, parent: ParentFiles, truncated: Mapping[Relation, int]) -> None:
        self._parent = parent
        self._truncated = truncated
        self._changes: list[_Change] = []
        self._received: dict[str, ReceivedFile] = {}
        self._member: TarMember | None = None  # the label or incremental file that is being read
        self._crc32c = 0
        self._buffer = bytearray()
        self._cutter: _PieceCutter | None = None

    def filter(self, prefix: str, items: Iterable[Item]) -> Iterator[Item]:
        """Take the next items of a tar archive, and yield the items that the intake (snapshot_packer.py) is to store.

        Whole files pass through, and incremental files are replaced by their pieces. ``prefix`` is the archive's folder
        within the data folder. Raises Damaged.
        """
        for item in items:
            yield from self._feed(prefix, item)

    def _feed(self, prefix: str, item: Item) -> Iterator[Item]:
        """Process one item of an archive: pass it on, or collect it if it is of the label or an incremental file."""
        if isinstance(item, TarMember):
            path = prefix + item.path
            held = item.kind is MemberKind.FILE and (path == _LABEL or changed_path(path) in self._parent.files)
            self._member, self._crc32c, self._cutter = item if held else None, 0, None
            self._buffer.clear()
        if self._member is None:
            yield item
        elif isinstance(item, MemberEnd):
            yield from self._end(prefix + self._member.path, self._member)
        elif not isinstance(item, TarMember):
            self._crc32c = google_crc32c.extend(self._crc32c, bytes(item))
            self._buffer += item
            if changed := changed_path(prefix + self._member.path):
                yield from self._blocks(self._parent.files[changed], self._member)

    def received(self, stored: Mapping[str, ReceivedFile]) -> dict[str, ReceivedFile]:
        """Return the size and checksum of each file as the server sent it, to compare with PostgreSQL's manifest.

        ``stored`` has those of the files that the intake received, which include the pieces.
        """
        return {path: file for path, file in stored.items() if _PIECE not in path} | self._received

    def combined_paths(self) -> set[str]:
        """Return the paths of the files of which the server has sent only the changes."""
        return {change.kept.path for change in self._changes}

    def complete(self, stored: Manifest) -> Manifest:
        """Return the manifest of the whole database, in which each changed file is combined with the parent's chunks.

        ``stored`` is a manifest of only the files and pieces that the intake received.
        """
        table = _ChunkTable(stored, self._parent)
        pieces = {
            file.path.replace("/INCREMENTAL.", "/"): file.chunks[0] for file in stored.files if _PIECE in file.path
        }
        files = (
            *(file for file in stored.files if _PIECE not in file.path),
            *(_changed_file(change, pieces, table) for change in self._changes),
        )
        summary = replace(stored.summary, size=sum(file.size for file in files), files=len(files))
        whole = replace(stored, summary=summary, files=files, names=table.names, places=table.places)
        return replace(whole, backup_manifest=postgres_manifest(summary, files) if whole.version == 1 else "")

    def _end(self, path: str, member: TarMember) -> Iterator[Item]:
        """Finish the label or an incremental file, and record its checksum as the server sent it.

        The label is yielded as that of a full backup. Raises Damaged for an incremental file without a complete header.
        """
        self._received[path] = ReceivedFile(member.size, self._crc32c)
        if path == _LABEL:
            yield from _as_file(member, member.path, full_label(bytes(self._buffer)))
        elif self._cutter is None:
            raise invalid(path)

    def _blocks(self, before: File, member: TarMember) -> Iterator[Item]:
        """Yield, as small files, the pieces that the buffered data of an incremental file completes.

        ``before`` is the parent's version of the file. The pieces are planned as soon as the header has arrived.
        """
        if self._cutter is None:
            header = parse_header(before.path, self._buffer, member.size, BLOCK_BYTES)
            if header is None:
                return
            del self._buffer[: header.size]
            self._cutter = self._plan(replace(before, mode=member.mode, mtime=member.mtime), header)
        for first, data in self._cutter.take(self._buffer):
            yield from _as_file(member, f"{member.path}{_PIECE}{first}", data)

    def _plan(self, before: File, header: IncrementalHeader) -> _PieceCutter:
        """Decide from an incremental file's header what remains of the parent's file ``before``, and what is new.

        The plan is recorded for `complete`. Returns the cutter that sorts the file's blocks into the new chunks and
        patches. Raises Damaged if the header does not fit a relation's file.
        """
        segment_blocks = self._parent.segment_blocks
        # After a truncation in a later segment, early releases of PostgreSQL 17 and 18 state more than a segment.
        length = max(min(header.min_length, segment_blocks), max(header.blocks, default=-1) + 1)
        fork = main_fork(before.path)
        if fork is None or length > segment_blocks:
            raise invalid(before.path)
        relation, segment = fork
        valid = before.size // BLOCK_BYTES
        if relation in self._truncated:
            valid = min(valid, max(self._truncated[relation] - segment * segment_blocks, 0))
        changed = {*header.blocks, *range(valid, length)}
        chunks, patches = group_blocks(sorted(changed), length)
        kept = before
        if changed or length * BLOCK_BYTES != before.size:
            kept = replace(
                before,
                size=length * BLOCK_BYTES,
                crc32c=None,
                chunks=before.chunks[: -(-length // CHUNK_BLOCKS)],
                patches=tuple(remaining(before.patches, changed, length)),
            )
        self._changes.append(_Change(kept, [each[0] for each in chunks], [Patch.of(each[0], each) for each in patches]))
        return _PieceCutter([*chunks, *patches], header.blocks)


class _PieceCutter:
    """Sorts the blocks of one file into its pieces. At most two are incomplete at a time: a chunk and a patch."""

    def __init__(self, pieces: Iterable[Sequence[int]], sent: Iterable[int]) -> None:
        """Prepare to fill ``pieces``, each a list of block numbers. ``sent`` has the blocks that the server sends."""
        self._piece_of = {block: piece for piece in pieces for block in piece}
        self._waiting = sorted(self._piece_of, reverse=True)
        self._sent = set(sent)
        self._incomplete: dict[int, list[bytes | bytearray]] = {}

    def take(self, buffer: bytearray) -> Iterator[tuple[int, bytes]]:
        """Move the whole blocks from ``buffer`` into their pieces, and yield each piece that is complete.

        A piece is yielded as the number of its first block, and its data. Blocks that the server does not send are
        zeros.
        """
        while self._waiting and (len(buffer) >= BLOCK_BYTES or self._waiting[-1] not in self._sent):
            block = self._waiting.pop()
            piece = self._piece_of[block]
            parts = self._incomplete.setdefault(piece[0], [])
            if block in self._sent:
                parts.append(buffer[:BLOCK_BYTES])
                del buffer[:BLOCK_BYTES]
            else:
                parts.append(_EMPTY_BLOCK)
            if block == piece[-1]:
                yield piece[0], b"".join(self._incomplete.pop(piece[0]))


class _ChunkTable:
    """The intake's chunk table, extended by the parent's chunks that are still in use."""

    def __init__(self, stored: Manifest, parent: ParentFiles) -> None:
        """Start with a copy of the chunk table of ``stored``, to which chunks of ``parent`` are added later."""
        self.names = list(stored.names)
        self.places = list(stored.places)
        self._numbers = {name: number for number, name in enumerate(self.names)}
        self._parent = parent

    def inherit(self, parent_number: int) -> int:
        """Add a chunk of the parent to the table, unless it is there already, and return its index in the table."""
        name = self._parent.names[parent_number]
        if name not in self._numbers:
            self._numbers[name] = len(self.names)
            self.names.append(name)
            self.places.append(self._parent.places[name])
        return self._numbers[name]


def _changed_file(change: _Change, pieces: Mapping[str, int], table: _ChunkTable) -> File:
    """Build the manifest's entry for a changed file, from its new pieces and the parent's chunks that remain.

    ``pieces`` has the index in the chunk table of each piece, by the piece's name.
    """
    kept = change.kept
    chunks = {first // CHUNK_BLOCKS: pieces[f"{kept.path}{_PIECE}{first}"] for first in change.chunks}
    chunks |= {at: table.inherit(number) for at, number in enumerate(kept.chunks) if at not in chunks}
    patches = (
        *(Patch(table.inherit(patch.chunk), patch.packed) for patch in kept.patches),
        *(Patch(pieces[f"{kept.path}{_PIECE}{patch.chunk}"], patch.packed) for patch in change.patches),
    )
    return replace(kept, chunks=tuple(chunks[at] for at in range(len(chunks))), patches=patches)


def _as_file(member: TarMember, path: str, data: bytes) -> tuple[Item, ...]:
    """Return the items by which the intake receives ``data`` as a file ``path``, with the attributes of ``member``."""
    return replace(member, path=path, size=len(data)), memoryview(data), MemberEnd.END
