"""Checks a received base backup against PostgreSQL's own manifest. Pure.

The manifest is JSON (PostgreSQL documentation, "Backup Manifest Format"). It names each file with its size and CRC-32C,
and the WAL ranges that a restore needs. Its last line is a SHA-256 of all text before that line. A CRC-32C is written
as the bytes of a little-endian integer. A path that is not UTF-8 is written in hexadecimal as "Encoded-Path".
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import dataclass
from hashlib import sha256

from threefold.kernel.errors import Damaged

_HINT = "take the snapshot again; if this happens repeatedly, check the server's memory, disks and network"


@dataclass(frozen=True, slots=True)
class ReceivedFile:
    """The size and checksum of a received file."""

    size: int
    crc32c: int


def check_received(text: str, received: Mapping[str, ReceivedFile], *, timeline: int) -> None:
    """Verify the received files against ``text``, the backup manifest that PostgreSQL has sent.

    Raises Damaged unless exactly the files in the manifest were received, each one unchanged, and the backup needs WAL
    of ``timeline`` alone.
    """
    at = text.rfind('"Manifest-Checksum"')
    try:
        manifest = json.loads(text)
        sent = {_path(entry): entry for entry in manifest["Files"]}
        ranges = [int(each["Timeline"]) for each in manifest["WAL-Ranges"]]
        checksum = str(manifest["Manifest-Checksum"])
    except (ValueError, KeyError, TypeError):
        raise Damaged("the base backup's manifest is not valid", hint=_HINT) from None
    if sha256(text[:at].encode(errors="surrogateescape")).hexdigest() != checksum:
        raise Damaged("the base backup's manifest does not match its own checksum", hint=_HINT)
    if ranges != [timeline]:
        raise Damaged(f"the base backup needs WAL of timelines {ranges}, not of {timeline} alone", hint=_HINT)
    for path, entry in sent.items():
        file = received.get(path)
        if file is None:
            raise Damaged(f"{path!r} is in the base backup's manifest and was not received", hint=_HINT)
        if file.size != entry["Size"] or _crc32c(path, entry) != file.crc32c:
            raise Damaged(f"{path!r} did not arrive as the server sent it", hint=_HINT)
    for path in received:
        if path not in sent:
            raise Damaged(f"{path!r} was received and is not in the base backup's manifest", hint=_HINT)


def _path(entry: Mapping[str, str]) -> str:
    """Return the path of a file in PostgreSQL's backup manifest, which gives it as text or in hexadecimal."""
    if "Path" in entry:
        return entry["Path"]
    return bytes.fromhex(entry["Encoded-Path"]).decode(errors="surrogateescape")


def _crc32c(path: str, entry: Mapping[str, str]) -> int:
    """Return the CRC-32C that PostgreSQL's backup manifest states for a file. Raises Damaged if it states none."""
    if entry.get("Checksum-Algorithm") != "CRC32C":
        raise Damaged(f"{path!r} has no CRC-32C in the base backup's manifest", hint=_HINT)
    return int.from_bytes(bytes.fromhex(entry["Checksum"]), "little")
