"""The log of call switches in the stores, with a local spool for records that the stores have not taken.

The spool is in memory, and in the first of some folders that can be written. Whoever next reads the log on this host
moves it to the stores.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Final

from threefold.features.calls.switch_record import BEGUN, ENDED, CallRecord, decode, encode, one_for_each_switch
from threefold.kernel.disk import secret_file
from threefold.kernel.errors import Damaged, ThreefoldError, Unavailable
from threefold.kernel.majority import QUORUM
from threefold.storage.quorum.documents import StoredDocuments

KIND: Final = "calls"
_PARALLEL_READS: Final = 8
_NOT_YET: Final = "the stores have not taken it yet"


class CallLog:
    """The records of all switches of the telephone calls, in the stores and in local spool folders.

    ``documents`` is the stored documents, or the error that occurred when the stores were opened.
    """

    def __init__(self, documents: StoredDocuments | ThreefoldError, spool_folders: Sequence[Path] = ()) -> None:
        self.damaged: dict[str, Damaged] = {}  # the records that `read` has left out
        self._documents = documents
        self._folders = spool_folders
        self._spool: dict[str, CallRecord] = {}
        self._stored: dict[str, CallRecord] = {}  # a stored record never changes

    async def names(self, *, at_least: int = QUORUM) -> list[str]:
        """One name for each switch in the stores or in the spool, oldest first. Raises Unavailable."""
        return one_for_each_switch([*await self._stores().names(at_least=at_least), *self.local_names()])

    def local_names(self) -> list[str]:
        """The switches that are known without the stores."""
        self._load_spool()
        return one_for_each_switch([*self._spool, *self._stored])

    async def read(self, names: Sequence[str], *, skip_damaged: bool = False) -> list[CallRecord]:
        """Read the records of these switches. Raises Unavailable, and Damaged unless ``skip_damaged`` is set."""
        read = self._read_if_intact if skip_damaged else self._read
        records: list[CallRecord | None] = []
        for start in range(0, len(names), _PARALLEL_READS):
            records += await asyncio.gather(*map(read, names[start : start + _PARALLEL_READS]))
        return [record for record in records if record is not None]

    async def _read_if_intact(self, name: str) -> CallRecord | None:
        try:
            return await self._read(name)
        except Damaged as damage:
            self.damaged[name] = damage
            return None

    async def _read(self, name: str) -> CallRecord | None:
        if name in self._spool:
            return replace(self._spool[name], logged=False, not_logged=_NOT_YET)
        if name not in self._stored and (body := await self._stores().read(name)) is not None:
            self._stored[name] = decode(body, name)
        return self._stored.get(name)

    async def put(self, name: str, record: CallRecord) -> CallRecord:
        """Store a record, and remove it from the spool. Raises Unavailable."""
        self._stored[name] = decode(await self._stores().put(name, encode(record)), name)
        self._spool.pop(name, None)
        for folder in self._folders:
            with suppress(OSError):
                (folder / name).unlink()
                folder.rmdir()
        return self._stored[name]

    def spool(self, name: str, record: CallRecord) -> Path | None:
        """Keep a record until `flush` stores it. Returns its folder; None if it is only in memory."""
        self._spool[name] = record
        for folder in self._folders:
            with suppress(ThreefoldError):
                secret_file.write_new(folder / name, encode(record).decode())
                return folder
        return None

    async def flush(self) -> None:
        """Move the spool to the stores, as far as they answer."""
        self._load_spool()
        with suppress(ThreefoldError):
            for name, record in sorted(self._spool.items()):
                await self.put(name, record)

    def _load_spool(self) -> None:
        for folder in self._folders:
            with suppress(OSError):
                for path in folder.iterdir():
                    if path.suffix in {BEGUN, ENDED} and path.name not in self._stored:
                        with suppress(OSError, ThreefoldError):
                            self._spool.setdefault(path.name, decode(path.read_bytes(), path.name))

    def _stores(self) -> StoredDocuments:
        if isinstance(self._documents, ThreefoldError):
            raise Unavailable(self._documents.message, hint=self._documents.hint)
        return self._documents
