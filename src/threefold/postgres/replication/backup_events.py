"""The events of a base backup, in this order: its start, an archive for each tablespace, the manifest, its end."""

from __future__ import annotations

from dataclasses import dataclass

from threefold.kernel.lsn import Lsn
from threefold.postgres.replication.checksum_failures import FailedFile
from threefold.postgres.replication.messages import (
    ArchiveData,
    ArchiveStarted,
    BackupProgress,
    ManifestData,
    ManifestStarted,
)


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
