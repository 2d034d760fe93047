"""Reads from the stores what a recovery needs to judge damage to rows. It needs no database, and changes nothing."""

from __future__ import annotations

import asyncio
from contextlib import aclosing, suppress
from datetime import datetime
from operator import attrgetter
from typing import Final

from threefold.features.crm_plugin import installed_crm
from threefold.features.undo.log.alert_rules import AlertRules
from threefold.features.undo.log.row_harm import HarmTally
from threefold.features.undo.log.scanner import LogScanner
from threefold.features.undo.log.stored_names import StoredNames
from threefold.features.undo.watcher_beacon import read_state
from threefold.kernel.errors import NotFound, ThreefoldError
from threefold.kernel.majority import QUORUM
from threefold.kernel.output.progress import Progress
from threefold.kernel.process.tasks import cancel_and_wait
from threefold.postgres.wal import readers as wal_readers
from threefold.postgres.wal.database_records import invalid_mark
from threefold.postgres.wal.heap import to_microseconds
from threefold.protect.components import Components
from threefold.recover.attack.log_evidence import LogEvidence
from threefold.recover.attack.proposal import LOOK_BACK
from threefold.recover.plan.recovery_log import only_store, open_quorum_log
from threefold.recover.plan.replay_plan import usable_snapshots
from threefold.recover.snapshot.snapshot_part import SnapshotCatalogs
from threefold.storage.vault.chunk_store import Vault

_OWN_TABLES: Final = ("threefold_source.*",)


async def read_log_evidence(
    parts: Components, since: datetime, progress: Progress, *, only: str | None = None
) -> LogEvidence:
    """Find the saves and the mass changes from ``since`` to the end of the log. Raises ThreefoldError.

    The log is read from the last snapshot before ``since``, which has the names and the sizes of the tables. Without
    one, the result begins with the first snapshot, before which no recovery can end.
    """
    stores = only_store(parts.stores, only)
    vault = Vault(stores, parts.keyring, parts.clock, note=progress.note)
    progress.step("read-names", "reading the names of the tables")
    log = await open_quorum_log(stores, parts.keyring, parts.clock, progress.note)
    snapshots = usable_snapshots((await vault.catalogue()).summaries, log.extent)
    if not snapshots:
        raise NotFound("the newest part of the log has no snapshot", hint="`threefold list` shows the recovery points")
    first = next((each for each in reversed(snapshots) if each.stopped <= since), snapshots[0])
    since = max(since, first.stopped)
    names, reader = StoredNames(SnapshotCatalogs(vault, await vault.restorable(first.id))), wal_readers.ValueReader()
    await names.read_snapshot(first.major)
    names.prepare(reader)
    tally = HarmTally(
        names,
        reader,
        rules=AlertRules.of(parts.settings.alerts),
        own=_OWN_TABLES + (crm.internal_names() if (crm := installed_crm()) else ()),
        snapshots=[to_microseconds(each.stopped) for each in snapshots],
        since=to_microseconds(since),
    )
    scanner = LogScanner(log, progress)
    progress.step("read-log", "looking for mass changes in the log", total=scanner.end - first.start)
    async with aclosing(scanner.feed(reader, first.start, scanner.end)) as slices:
        async for size in slices:
            await _take(reader, names, tally)
            progress.advance(size)
    reader.finish()
    await _take(reader, names, tally)
    return LogEvidence(since, *await tally.finish())


async def _take(reader: wal_readers.ValueReader, names: StoredNames, tally: HarmTally) -> None:
    """Pass what the reader has found since the last call to the names and to the tally."""
    batch = reader.take()
    while reader.schemas:
        names.add_schema(*reader.schemas.pop())
    names.learn(batch, reader.magic)
    for transaction in batch.undecided:
        names.assign_roles(transaction, None, final=True)
    await tally.add(sorted(batch.large + batch.undecided, key=attrgetter("start")))
    while reader.in_place:
        raw, start, at = reader.in_place.pop(0)
        if mark := invalid_mark(raw, start):
            await tally.drop_database(mark.oid, mark.name, at)


async def last_mass_change(parts: Components, *, only: str | None = None) -> datetime | None:
    """Return when the mass changes of the watcher's last day began, or None if it knows of none.

    People have worked on after an earlier one, so that is no reason to read the log. The first two stores are enough.
    """
    stores = [{name: store} for name, store in parts.stores.items() if only in {None, name}]
    reads = [asyncio.create_task(read_state(each, parts.keyring)) for each in stores]
    states = []
    try:
        for read in asyncio.as_completed(reads):
            with suppress(ThreefoldError):
                states.append(await read)
            if len(states) == QUORUM:
                break
    finally:
        await cancel_and_wait(*reads)
    newest = max(filter(None, states), key=attrgetter("beat"), default=None)
    if newest is None:
        return None
    times = [datetime.fromisoformat(each.at) for each in newest.alerts]
    return min((each for each in times if each >= datetime.fromisoformat(newest.at) - LOOK_BACK), default=None)
