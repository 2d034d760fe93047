"""Stores large objects in files with random names.

    objects/{two hexadecimal digits}/{32 hexadecimal digits}

A file and its folder are fsynced *before* the journal references the file, and the file is unlinked only *after* the
journal record that removes the reference is durable. So no rename is needed: files without a reference are leftovers,
and are deleted at start. The journal has a CRC-32C of every MiB, which is checked before the bytes are sent.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import AsyncIterator, Callable, Iterable
from pathlib import Path
from typing import ParamSpec, TypeVar

import google_crc32c

from threefold.kernel.disk.atomic_file import sync_folder
from threefold.kernel.disk.bulk_file import BulkFile
from threefold.kernel.errors import Damaged
from threefold.storage.server.durable_io import Vanished, make_folder
from threefold.storage.server.object_metadata import BLOCK_BYTES, INLINE, CatalogEntry

P = ParamSpec("P")
T = TypeVar("T")
_THREADS = 4


class Blobs:
    """The folder ``objects``, which has one file for each large object."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._slots = asyncio.Semaphore(_THREADS)  # a slow disk must not block all threads of the pool

    @classmethod
    def open(cls, data_dir: Path) -> Blobs:
        """Open the folder of large objects in ``data_dir``, and durably create it and its 256 subfolders if needed."""
        folder = data_dir / "objects"
        make_folder(folder)
        for missing in {f"{first:02x}" for first in range(256)} - {path.name for path in folder.iterdir()}:
            (folder / missing).mkdir(mode=0o700)
        sync_folder(folder)
        return cls(folder)

    async def run_in_thread(self, step: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
        """Run a function that blocks on the disk in a thread."""
        async with self._slots:
            return await asyncio.to_thread(step, *args, **kwargs)

    def path(self, file_id: bytes) -> Path:
        """Return the path of the file of the large object with this id."""
        name = file_id.hex()
        return self._folder / name[:2] / name

    def create(self) -> BlobWriter:
        """Create an empty file with a random id for a new large object, and return its writer. Blocks on the disk."""
        file_id = os.urandom(len(INLINE))
        return BlobWriter(file_id, self.path(file_id))

    async def remove(self, file_id: bytes) -> None:
        """Delete the file of a large object, if it exists."""
        await self.run_in_thread(self.path(file_id).unlink, missing_ok=True)

    def delete_unreferenced(self, named: Iterable[bytes]) -> int:
        """Delete the files that the journal does not reference, and return their number."""
        keep = {file_id.hex() for file_id in named}
        swept = 0
        for path in self._folder.glob("??/*"):
            if path.name not in keep:
                path.unlink()
                swept += 1
        return swept

    async def read(self, entry: CatalogEntry, start: int, end: int) -> AsyncIterator[bytes]:
        """Yield the bytes [start, end) in blocks. Raises Damaged instead of yielding a damaged block."""
        direct = end - start > BLOCK_BYTES  # small ranges, such as indexes, are read again and again
        try:
            file = await self.run_in_thread(BulkFile, self.path(entry.file_id), os.O_RDONLY)
        except FileNotFoundError:
            raise Damaged("the object's file is missing") from None
        try:
            for at in range(start - start % BLOCK_BYTES, end, BLOCK_BYTES):
                block = await self.run_in_thread(file.read_piece, at, direct=direct)
                number = at // BLOCK_BYTES
                expected = entry.checksums[4 * number : 4 * number + 4]
                if _checksum(block) != expected or len(block) != min(BLOCK_BYTES, entry.size - at):
                    raise Damaged(f"the object is damaged in the block at byte {at}")
                yield block[max(0, start - at) : end - at]
        finally:
            file.close()


class BlobWriter:
    """Writes the file of one new large object, and computes the checksum of each block.

    Its methods block on the disk: call them through `Blobs.run_in_thread`, one at a time.
    """

    def __init__(self, file_id: bytes, path: Path) -> None:
        """Create the large object's file at ``path``, which must not exist yet."""
        self._file = BulkFile(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL)
        self.file_id = file_id
        self.size = 0
        self._path = path
        self._block: list[bytes] = []  # the pieces of the current block, not joined, to avoid a copy
        self._block_bytes = 0
        self._crc = 0
        self._checksums: list[bytes] = []

    def write(self, data: bytes) -> None:
        """Append bytes to the object. They reach the file in whole blocks, and the rest in `finish`."""
        while data:
            piece = data[: BLOCK_BYTES - self._block_bytes]
            self._crc = google_crc32c.extend(self._crc, piece)
            self._block.append(piece)
            self._block_bytes += len(piece)
            if self._block_bytes == BLOCK_BYTES:
                self._end_block()
            data = data[len(piece) :]

    def _end_block(self) -> None:
        """Write the collected block to the file, and keep its checksum."""
        self._file.write(self._block, self.size)
        self._checksums.append(self._crc.to_bytes(4, "little"))
        self.size += self._block_bytes
        self._block.clear()
        self._block_bytes = self._crc = 0

    def finish(self) -> bytes:
        """Make the file and its folder entry durable, and return the checksums of the blocks."""
        if self._block:
            self._end_block()
        os.fsync(self._file.fd)
        sync_folder(self._path.parent)
        if os.fstat(self._file.fd).st_nlink == 0:
            raise Vanished("the data folder was emptied while an object was being written")
        return b"".join(self._checksums)

    def __del__(self) -> None:
        """Close the file when the writer is dropped, unless the constructor failed to open it."""
        if hasattr(self, "_file"):  # missing if opening the file failed
            self._file.close()

    def abandon(self) -> None:
        """Delete the file. Allowed at any time before the journal references it."""
        self._path.unlink(missing_ok=True)


def _checksum(block: bytes) -> bytes:
    """Return the CRC-32C of a block in the form in which the journal stores it."""
    crc: int = google_crc32c.value(block)
    return crc.to_bytes(4, "little")
