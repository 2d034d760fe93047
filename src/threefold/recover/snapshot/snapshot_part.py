"""Selects part of a snapshot's files by its own catalogs, and creates placeholders for the others.

A placeholder is a sparse file of the original size. Without it, the replay of a page would fill the file with zeros up
to that page. PostgreSQL reads a placeholder as an empty table, so the caller must keep every query away from it.
"""

from __future__ import annotations

import re
import struct
from collections import defaultdict
from collections.abc import AsyncGenerator, Callable, Iterable
from dataclasses import dataclass, replace
from typing import Final

from threefold.recover.folder.destination import Destination
from threefold.storage.vault.chunk_store import Vault
from threefold.storage.vault.manifest import File, Manifest

_IN_DATABASE: Final = re.compile(r"(?:base|pg_tblspc/\d+/[^/]+)/(\d+)/[^/]+")
_RELATION: Final = re.compile(r"(\d+)(?:_fsm|_vm)?(?:\.\d+)?")
_MAP: Final = "pg_filenode.map"


def database_of(file: File) -> int:
    """Return the OID of the database in whose folder the file is, or 0 for a file outside these folders."""
    return int(found[1]) if (found := _IN_DATABASE.fullmatch(file.path)) else 0


def number_of(file: File) -> int:
    """Return the file number of the relation that a database's file belongs to: 16385 for ``base/5/16385_vm``.

    Returns 0 for other files, and for the init fork of an unlogged relation.
    """
    found = _RELATION.fullmatch(file.path.rpartition("/")[2])
    return int(found[1]) if found and database_of(file) else 0


@dataclass(frozen=True, slots=True)
class SnapshotPart:
    """A snapshot of which only some files are restored: ``manifest`` has these, and ``left_out`` the others."""

    manifest: Manifest
    left_out: tuple[File, ...]

    @classmethod
    def without(cls, manifest: Manifest, is_left_out: Callable[[File], bool]) -> SnapshotPart:
        """Divide a snapshot's files into those to restore, and those for which ``is_left_out`` is true."""
        kept = tuple(file for file in manifest.files if not is_left_out(file))
        return cls(replace(manifest, files=kept), tuple(filter(is_left_out, manifest.files)))

    def create_placeholders(self, destination: Destination) -> None:
        """Create a sparse file of the original size for each relation file that is left out.

        Call this after the restore. Raises OSError.
        """
        for file in filter(number_of, self.left_out):
            if path := destination.path(file.path):
                with path.open("xb") as placeholder:
                    placeholder.truncate(file.size)
                path.chmod(file.mode)


class SnapshotCatalogs:
    """Reads PostgreSQL's catalogs straight from a snapshot in the stores, without a server.

    Their pages may be torn and have dead rows, so a result is only an estimate.
    """

    def __init__(self, vault: Vault, manifest: Manifest) -> None:
        """Group the files of the snapshot's ``manifest`` by relation, such as 1259 and 1259.1. Nothing is fetched."""
        self._vault = vault
        self._manifest = manifest
        self._segments: dict[str, list[File]] = defaultdict(list)
        for file in manifest.files:
            self._segments[re.sub(r"\.\d+$", "", file.path)].append(file)

    def database_folders(self) -> list[str]:
        """Return the folder of each database in the snapshot, such as ``base/5``."""
        maps = (file for file in self._manifest.files if file.path.endswith(f"/{_MAP}") and database_of(file))
        return [file.path.rpartition("/")[0] for file in maps]

    async def mapped(self, folder: str) -> dict[int, int]:
        """Read a folder's pg_filenode.map, and return the file number of each catalog in it, by OID.

        These are the catalogs for which pg_class has no file number (utils/cache/relmapper.c).
        """
        data = b"".join([chunk async for chunk in self.read(folder, _MAP)])
        count = min(int.from_bytes(data[4:8], "little"), len(data) // 8 - 1)
        return dict(struct.iter_unpack("<II", data[8 : 8 + 8 * count]))

    def size(self, folder: str, name: int) -> int:
        """Return the size of a file of the snapshot, with all its segments."""
        return sum(file.size for file in self._segments.get(f"{folder}/{name}", ()))

    async def read(self, folder: str, name: str | int) -> AsyncGenerator[bytes]:
        """Yield the content of a file of the snapshot, with all its segments, as chunks of pages in any order.

        A page that a patch replaces appears in both versions. Nothing is yielded for an absent file.
        """
        for number in _chunks(self._segments.get(f"{folder}/{name}", ())):
            (data,) = await self._vault.chunks([(self._manifest.names[number], self._manifest.places[number])])
            yield data


def _chunks(files: Iterable[File]) -> list[int]:
    """Return the manifest's numbers of all chunks and patches of these files."""
    return [number for file in files for number in (*file.chunks, *(patch.chunk for patch in file.patches))]
