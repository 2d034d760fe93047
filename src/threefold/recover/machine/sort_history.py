"""Finds the sort orders that the indexes can have at a point of the history.

Each timeline after the snapshot's may be another machine's, which has rebuilt the indexes for itself. The leader
records that machine only when it protects it, which can be after the target. So a timeline's first record counts for
all of it. A timeline without a readable record has an unknown order, which differs from every other.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import Final

from threefold.kernel.errors import ThreefoldError
from threefold.kernel.majority import QUORUM
from threefold.postgres.wal.timeline import History
from threefold.protect.snapshot.database_needs import UNKNOWN_ORDER
from threefold.storage.quorum.documents import StoredDocuments
from threefold.storage.quorum.log_parts import line_of
from threefold.storage.stores.time_limits import line_timeout
from threefold.storage.vault.chunk_store import Vault
from threefold.storage.vault.manifest import Manifest
from threefold.storage.vault.server_record import DOCUMENT_KIND, DocumentName, ServerRecord, from_document

_TIMEOUT_S: Final = 8.0


async def later_machines(vault: Vault, manifest: Manifest, history: History, end: int) -> list[ServerRecord]:
    """Return a record of the machine of each timeline that follows the snapshot's, and begins before ``end``."""
    snapshot = manifest.summary
    timelines = [*(each.timeline for each in history.switches), history.timeline]
    begun = (timeline for switch, timeline in zip(history.switches, timelines[1:], strict=True) if switch.at < end)
    lines = [line_of(snapshot.part, timeline) for timeline in begun if timeline > snapshot.timeline]
    try:
        async with line_timeout(_TIMEOUT_S, requests=3):
            found = await _first_records(vault, lines) if lines else []
    except (TimeoutError, ThreefoldError):
        found = []
    if len(found) == len(lines):
        return found
    return [*found, *(with_unknown_order(each) for each in (manifest.server, *found) if each)]


async def _first_records(vault: Vault, lines: Sequence[int]) -> list[ServerRecord]:
    """Read the first record of each line, and return those that describe databases. Raises ThreefoldError."""
    documents = StoredDocuments(vault.stores, vault.keyring, vault.clock, DOCUMENT_KIND)
    stored = await documents.names(at_least=min(QUORUM, len(vault.stores)))
    newest_first = sorted(filter(None, map(DocumentName.parse, stored)), reverse=True)
    first = {each.line: str(each) for each in newest_first}
    records = [from_document(first[line], await documents.read(first[line])) for line in lines if line in first]
    return [each for each in records if each.databases]


def with_unknown_order(record: ServerRecord) -> ServerRecord:
    """Return a record of the same databases on a machine whose sort order nothing has measured."""
    databases = (
        replace(each, collations=tuple(replace(used, sorting=UNKNOWN_ORDER) for used in each.collations))
        for each in record.databases
    )
    return replace(record, databases=tuple(databases))
