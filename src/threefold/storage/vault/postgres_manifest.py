"""Writes a backup manifest in the format of PostgreSQL 17 and newer (documentation, "Backup Manifest Format"). Pure."""

from __future__ import annotations

import json
from collections.abc import Iterable
from datetime import UTC, datetime
from hashlib import sha256

from threefold.storage.vault.manifest import File, Summary


def postgres_manifest(summary: Summary, files: Iterable[File]) -> str:
    """Return the text of PostgreSQL's ``backup_manifest`` for a full base backup with these files.

    A file without a CRC-32C is listed without a checksum.
    """
    entries = ",\n".join(json.dumps(_entry(file)) for file in files)
    wal = {"Timeline": summary.timeline, "Start-LSN": str(summary.start), "End-LSN": str(summary.stop)}
    text = (
        f'{{ "PostgreSQL-Backup-Manifest-Version": 2,\n"System-Identifier": {summary.system_identifier},\n'
        f'"Files": [\n{entries}\n],\n"WAL-Ranges": [\n{json.dumps(wal)}\n],\n'
    )
    return f'{text}"Manifest-Checksum": "{sha256(text.encode()).hexdigest()}"}}\n'


def _entry(file: File) -> dict[str, object]:
    """Return the JSON object that describes one file in PostgreSQL's backup manifest."""
    entry: dict[str, object] = (
        {"Path": file.path}
        if file.path.isascii()
        else {"Encoded-Path": file.path.encode(errors="surrogateescape").hex()}
    )
    entry |= {"Size": file.size, "Last-Modified": f"{datetime.fromtimestamp(file.mtime, UTC):%Y-%m-%d %H:%M:%S} GMT"}
    if file.crc32c is not None:
        entry |= {"Checksum-Algorithm": "CRC32C", "Checksum": file.crc32c.to_bytes(4, "little").hex()}
    return entry
