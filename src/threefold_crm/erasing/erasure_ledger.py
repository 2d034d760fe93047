"""The erasure ledger: a list of erased contacts outside the database, so that a recovery does not restore their data.

The ledger is an append-only file of JSON lines, ``{"contact": "<id>", "at": "<time>"}``, without personal data. A
further line for each e-mail of the contact adds ``"message": "<SHA-256>"``, because the mailbox may still have it.

Each line is written to disk before the database commits the erasure. After a crash in between, the ledger has one extra
line, and the next replay erases that contact. If the settings have stores, they hold the ledger too, so that it
survives the loss of the site (wiring/ledger_wiring.py).
"""

from __future__ import annotations

import asyncio
import json
import os
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from uuid import UUID

from threefold.kernel.disk.atomic_file import sync_folder
from threefold.kernel.disk.file_lock import wait_for_lock
from threefold.kernel.errors import Damaged, Unavailable
from threefold.kernel.report import log_event
from threefold_crm.request_context import Connection


@dataclass(frozen=True, slots=True)
class ErasureEntry:
    """The erasure of one contact, with its time and the fingerprints of the erased e-mails."""

    contact: UUID
    at: str
    messages: frozenset[bytes] = frozenset()

    def encode(self) -> bytes:
        """Return the entry's lines. Equal entries have equal bytes."""
        first = {"contact": str(self.contact), "at": self.at}
        lines = [first, *({**first, "message": message.hex()} for message in sorted(self.messages))]
        return "".join(json.dumps(line) + "\n" for line in lines).encode()


def entries_in(text: bytes, source: str) -> list[ErasureEntry]:
    """Parse the lines of a ledger that were read from ``source``.

    An incomplete last line is ignored, because its erasure was never committed. Any other invalid line raises Damaged:
    to skip it would restore a person's data.
    """
    found: dict[tuple[UUID, str], set[bytes]] = {}
    lines = text.split(b"\n")
    for number, line in enumerate(lines, 1):
        if not line:
            continue
        try:
            fields = json.loads(line)
            erasure = (UUID(fields["contact"]), str(fields.get("at", "")))
            message = bytes.fromhex(fields.get("message", ""))
        except (ValueError, KeyError, TypeError, AttributeError):
            if number == len(lines):
                break
            raise Damaged(
                f"invalid line {number} in the erasure ledger",
                hint=f"restore {source} from a backup; every contact in it must stay erased",
            ) from None
        found.setdefault(erasure, set()).add(message)
    return [ErasureEntry(contact, at, frozenset(messages - {b""})) for (contact, at), messages in found.items()]


class ErasureLedger:
    """The ledger file. Several processes may append to it at the same time.

    A ledger with stores overrides `record`, `fetch`, `publish` and `is_copy`.
    """

    is_stored = False

    def __init__(self, path: Path, *, lacks_keys: bool = False) -> None:
        self.path = path
        self.doubted: Path | None = None  # the file of doubted_erasures.py
        self.lacks_keys = lacks_keys  # the settings have stores, but this process cannot read them
        self.fetched: list[ErasureEntry] = []  # entries of the stores that the file may lack
        self.replaying = asyncio.Lock()  # two tasks must not repeat the same erasure

    async def record(self, connection: Connection, entries: Sequence[ErasureEntry]) -> None:  # noqa: ARG002
        """Make an erasure durable before ``connection`` commits it. Raises Unavailable."""
        await self.append(entries)

    async def fetch(self) -> None:
        """Read the entries that only the stores have. Raises a ThreefoldError if there may be more."""

    async def publish(self, connection: Connection, unlisted: Sequence[ErasureEntry]) -> bool:  # noqa: ARG002
        """Give the stores the entries that they lack, and the ``unlisted`` ones that only the database has.

        Returns False if that has to wait until the database of ``connection`` is production.
        """
        return True

    async def is_copy(self, connection: Connection) -> bool:  # noqa: ARG002
        """Decide whether the stores show that this database is a copy of production. Raises a ThreefoldError."""
        return False

    async def save_fetched(self) -> None:
        """Copy the fetched entries into the file. The stores keep them, so a failure is only logged."""
        in_file = set(self._in_file())
        try:
            if missing := [entry for entry in self.fetched if entry not in in_file]:
                await self.append(missing)
        except Unavailable as error:
            log_event("cannot copy the stored erasures", level="warning", file=str(self.path), reason=error.message)

    async def append(self, entries: Sequence[ErasureEntry]) -> None:
        """Append the entries to the file. Returns after fsync."""
        try:
            await asyncio.to_thread(self._append, b"".join(entry.encode() for entry in entries))
        except OSError as error:
            raise Unavailable(
                f"cannot write the erasure ledger: {error.strerror}",
                hint=f"nothing was erased; check {self.path} and try again",
            ) from error

    def read(self) -> list[UUID]:
        """All erased contacts without duplicates. Raises Damaged."""
        return list(dict.fromkeys(entry.contact for entry in self.entries()))

    def messages(self) -> set[bytes]:
        """The fingerprints of all erased e-mails. Raises Damaged."""
        return {message for entry in self.entries() for message in entry.messages}

    def entries(self) -> list[ErasureEntry]:
        """The entries of the file and the fetched ones, without duplicates. Raises Damaged."""
        return list(dict.fromkeys([*self._in_file(), *self.fetched]))

    def _in_file(self) -> list[ErasureEntry]:
        try:
            return entries_in(self.path.read_bytes(), str(self.path))
        except FileNotFoundError:
            return []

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
