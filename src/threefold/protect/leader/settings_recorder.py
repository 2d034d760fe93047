"""Stores the primary's settings and access rules after each reload or restart, as a document.

The WAL does not contain them, so a recovery would otherwise have those of the snapshot
(recover/server_settings/recorded_settings.py). The recorder has its own task and connections, and no commit waits for
it. It reads the stores once in an epoch; after that it sends requests only when the primary has loaded its
configuration again. Prune deletes the documents that no snapshot needs (upkeep/prune/replay_needs.py).
"""

from __future__ import annotations

import asyncio
from dataclasses import dataclass, field, replace
from datetime import datetime
from typing import Final

from threefold.kernel.clock import Clock
from threefold.kernel.errors import Damaged, ThreefoldError, Unavailable
from threefold.kernel.lsn import Lsn
from threefold.kernel.process.start_order import after_starts
from threefold.kernel.report import Report
from threefold.postgres.hosts import primary_dsn
from threefold.protect.snapshot.server_configuration import observe_configuration, with_needs
from threefold.storage.quorum.documents import StoredDocuments
from threefold.storage.quorum.log_parts import timeline_of
from threefold.storage.vault.server_record import DocumentName, ServerRecord, from_document, to_document

_RETRY_S: Final = 2.0
_WARN_AFTER: Final = 3  # failures in a row; a restart of the primary causes fewer


@dataclass
class SettingsRecorder:
    """Stores the primary's settings whenever it has loaded its configuration, for the duration of one epoch.

    ``system_identifier`` and ``line`` (storage/quorum/log_parts.py) identify the epoch's WAL. The settings of a server
    that writes other WAL are not stored.
    """

    dsn: str
    documents: StoredDocuments
    clock: Clock
    report: Report
    system_identifier: int
    line: int
    _loaded: float | None = None
    _due: asyncio.Event = field(default_factory=asyncio.Event)
    _newest: tuple[DocumentName, ServerRecord] | None = None  # the newest stored settings of this line

    def saw(self, loaded: float) -> None:
        """Note when the primary last loaded its configuration, and have the settings stored if that time is new.

        ``loaded`` is pg_conf_load_time() of a session, in seconds.
        """
        if loaded != self._loaded:
            self._loaded = loaded
            self._due.set()

    async def run(self) -> None:
        """Store the settings each time that `saw` reports a reload, and retry after errors. Runs until cancelled."""
        await after_starts(self.clock)
        failures = 0
        while await self._due.wait():
            self._due.clear()
            try:
                await self.record()
                failures = 0
            except Exception as error:  # noqa: BLE001 - an error here must not end the protection
                failures += 1
                if failures == _WARN_AFTER:
                    failure = error if isinstance(error, ThreefoldError) else ThreefoldError(str(error))
                    self.report("the primary's settings are not stored yet", level="warning", **failure.for_log())
                self._due.set()
                await self.clock.sleep(_RETRY_S)

    async def record(self) -> None:
        """Read the primary's settings and access rules, and store them unless those of this reload are stored.

        Raises ThreefoldError if the primary or the stores fail.
        """
        dsn = await primary_dsn(self.dsn, system_id=self.system_identifier, timeline=timeline_of(self.line))
        seen = await observe_configuration(dsn)
        if (seen.system_identifier, seen.timeline) != (self.system_identifier, timeline_of(self.line)):
            raise Unavailable("the primary does not write the timeline of this epoch")
        record, name = seen.record, DocumentName(self.line, seen.lsn, datetime.fromisoformat(seen.record.loaded))
        self._newest = self._newest or await self._read_newest()
        if self._newest is not None:
            before_name, before = self._newest
            is_complete = _readable(record) <= _readable(before) and before.build is not None
            if before_name.loaded == name.loaded and is_complete:
                return
            record = record.with_rules_in_force(before)
            # After a crash, the primary's position can be lower than it was. The new name must still sort last.
            sorts_later_by_time = name.loaded > before_name.loaded
            lowest = before_name.lsn if sorts_later_by_time else Lsn(before_name.lsn + 1)
            name = replace(name, lsn=max(name.lsn, lowest))
        record = await with_needs(record, dsn)  # a restart can bring other libraries, and a promotion another machine
        await self.documents.put(str(name), to_document(record))
        self._newest = name, record
        self.report("settings stored", loaded=record.loaded, lsn=str(seen.lsn))

    async def _read_newest(self) -> tuple[DocumentName, ServerRecord] | None:
        """Return the name and the content of the newest stored settings of this line, or None if there are none.

        A damaged document is returned as an empty record.
        """
        names = filter(None, map(DocumentName.parse, await self.documents.names()))
        name = max((each for each in names if each.line == self.line), default=None)
        if name is None:
            return None
        try:
            return name, from_document(str(name), await self.documents.read(str(name)))
        except Damaged:
            return name, ServerRecord()


def _readable(record: ServerRecord) -> set[str]:
    """Name the parts of a record of settings that our role was allowed to read.

    A new grant adds parts, so the settings are then stored again although the primary has not reloaded them.
    """
    parts = {
        "record": record.role,
        "settings": record.data_directory,
        "hba": record.hba is not None,
        "ident": record.ident is not None,
        "custom": record.known_dotted is None,
        "trust": record.client_trust,
    }
    return {name for name, found in parts.items() if found}
