"""The erasure ledger: a list of erased contacts outside the database, so that a recovery does not restore their data.

The ledger is an append-only file of JSON lines, ``{"contact": "<id>", "at": "<time>"}``, without personal data. A
further line for each e-mail of the contact adds ``"message": "<SHA-256>"``, because the mailbox may still have it.

Each line is written to disk before the database commits the erasure. After a crash in between, the ledger has one extra
line, and the next replay erases that contact. Store the file where a recovery of the database does not replace it, and
include it in your backups.
"""

from __future__ import annotations

import asyncio
import json
import os
from collections.abc import Iterator, Sequence
from pathlib import Path
from uuid import UUID

from threefold.kernel.errors import Damaged, Unavailable
from threefold.kernel.file_lock import wait_for_lock
from threefold.kernel.folders import sync_folder


class ErasureLedger:
    """The ledger file. Several processes may append to it at the same time."""

    def __init__(self, path: Path) -> None:
        self.path = path

    async def append(self, contacts: Sequence[UUID], at: str, messages: Sequence[bytes] = ()) -> None:
        """Append the contacts, and the fingerprints of their e-mails. Returns after fsync."""
        entries = [{"contact": str(contact), "at": at} for contact in contacts]
        entries += [{"contact": str(contacts[0]), "at": at, "message": message.hex()} for message in messages]
        text = "".join(json.dumps(entry) + "\n" for entry in entries)
        try:
            await asyncio.to_thread(self._append, text.encode())
        except OSError as error:
            raise Unavailable(
                f"cannot write the erasure ledger: {error.strerror}",
                hint=f"nothing was erased; check {self.path} and try again",
            ) from error

    def read(self) -> list[UUID]:
        """All erased contacts without duplicates, in the order of their erasures. Raises Damaged."""
        return list(dict.fromkeys(contact for contact, _ in self._entries()))

    def messages(self) -> set[bytes]:
        """The fingerprints of all erased e-mails. Raises Damaged."""
        return {message for _, message in self._entries() if message}

    def _entries(self) -> Iterator[tuple[UUID, bytes]]:
        """The contact and the fingerprint of each line.

        An incomplete last line is ignored, because its erasure was never committed. Any other invalid line raises
        Damaged: to skip it would restore a person's data.
        """
        try:
            lines = self.path.read_bytes().split(b"\n")
        except FileNotFoundError:
            return
        for number, line in enumerate(lines, 1):
            if not line:
                continue
            try:
                entry = json.loads(line)
                yield UUID(entry["contact"]), bytes.fromhex(entry.get("message", ""))
            except (ValueError, KeyError, TypeError, AttributeError):
                if number == len(lines):
                    break
                raise Damaged(
                    f"invalid line {number} in the erasure ledger",
                    hint=f"restore {self.path} from a backup; every contact in it must stay erased",
                ) from None

    def _append(self, lines: bytes) -> None:
        self.path.parent.mkdir(parents=True, exist_ok=True)
        is_new = not self.path.exists()
        file = os.open(self.path, os.O_RDWR | os.O_CREAT | os.O_APPEND, 0o600)
        try:
            wait_for_lock(file)
            self._truncate_incomplete_line(file)
            written = 0
            while written < len(lines):
                written += os.write(file, lines[written:])
            os.fsync(file)
        finally:
            os.close(file)
        if is_new:
            sync_folder(self.path.parent)

    def _truncate_incomplete_line(self, file: int) -> None:
        """Remove an incomplete last line, which a crash may have left, before a new line is appended."""
        size = os.fstat(file).st_size
        tail = os.pread(file, min(size, 4096), max(0, size - 4096))
        if tail and not tail.endswith(b"\n"):
            os.ftruncate(file, size - len(tail) + tail.rfind(b"\n") + 1)
