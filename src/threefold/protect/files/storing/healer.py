"""Sends the content of a set again that all stores have lost, as a task of the keeper.

A chunk is named by its content, and its newest place counts. So the healer reads the affected files, and appends
entries that have only the lost chunks and no versions. That also heals every earlier moment with the same content.
Commits do not wait for it. If versions are lost too, the run ends, and the next one stores all files again.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import Final

from threefold.kernel.errors import Damaged, NotFound, ThreefoldError
from threefold.kernel.report import log_event
from threefold.protect.files.restoring.lost_content import LostContent, assess_set, find_lost, remedy_for_lost_beginning
from threefold.protect.files.storing.batch import Batch, ReadContext, chunks_from
from threefold.protect.files.storing.recorder import JournalRecorder
from threefold.protect.reports.lost_data import FILES, Damage, read_integrity, record_integrity
from threefold.protect.reports.lost_data_signal import keep_healed
from threefold.storage.files.catalogue import LostListError, open_catalogue
from threefold.storage.files.compaction import compact
from threefold.storage.files.file_version import Version
from threefold.storage.files.set_stores import SetStores
from threefold.storage.vault.pack import compress
from threefold.storage.vault.uploads import Uploads

_ENTRY_CHUNKS: Final = 2000  # an entry ends after the file with which it has this many
_TICK_S: Final = 0.1


class _NewRunError(ThreefoldError):
    """Versions are lost, so the keeper has to begin a run that stores all files."""


class Healer:
    """Heals one set during one run. ``confirmed`` returns the keeper's WAL position, or 0 before its first scan."""

    def __init__(
        self, stores: SetStores, recorder: JournalRecorder, reading: ReadContext, confirmed: Callable[[], int]
    ) -> None:
        """Prepare to heal the set without sending a request."""
        self._stores = stores.another()
        self._subject = FILES + stores.name
        self._recorder = recorder
        self._reading = reading
        self._confirmed = confirmed
        self._stores_all_for = frozenset(recorder.lost)  # the losses for which this run stores every file again
        self._is_recorded = not recorder.lost

    async def run(self) -> None:
        """Run until cancelled. Raises ThreefoldError if the set needs a new run."""
        stores = self._stores
        while not self._confirmed():
            await stores.clock.sleep(_TICK_S)
        await keep_healed(self._subject, self._attempt, self._confirmed, stores.keyring, stores.clock)

    async def _attempt(self) -> bool:
        """Heal what the record names, and record the result. Returns whether the record had nothing to heal."""
        stores = self._stores
        try:
            before = (await read_integrity(stores.stores, stores.keyring)).of(self._subject)
            if self._is_recorded and not before.current:
                return True
            if not self._recorder.lost:  # otherwise the keeper is storing all files
                await self._heal(before)
            after = await assess_set(stores, before, self._stores_all_for)
            await record_integrity(stores.stores, stores.keyring, stores.clock, {self._subject: after})
            self._is_recorded = True
        except _NewRunError:
            raise
        except ThreefoldError as error:  # ending the keeper would make commits wait
            event = "cannot look for lost files, or store them"
            log_event(event, level="warning", set=stores.name, **error.for_log())
        return False

    async def _heal(self, damage: Damage) -> None:
        """Send the lost chunks of the current files. Raises _NewRunError if versions are lost too."""
        stores = self._stores
        new_run = _NewRunError(f"the stores have lost the list of the files of {stores.name}; all are stored again")
        try:
            async with open_catalogue(stores) as catalogue:
                if not self._stores_all_for.issuperset(catalogue.lost):
                    raise new_run
                lost = await find_lost(catalogue, damage.keys)
                # The intact chunks of a damaged object move too, so that prune can delete it.
                sent = await self._send(LostContent(catalogue, {*lost.absent, *lost.damaged}, {}))
        except LostListError:
            await compact(stores, salvage=True)
            raise new_run from None
        except NotFound:  # a new run would seal the lost entries, which a person may still be able to bring back
            hint = await remedy_for_lost_beginning(stores)
            raise Damaged(f"the stores have lost the list of the files of {stores.name}", hint=hint) from None
        if sent:
            log_event("lost content of files is stored again", set=stores.name, bytes=sent)
            await compact(stores)  # so that prune and scrub no longer expect the lost objects

    async def _send(self, lost: LostContent) -> int:
        """Put the lost chunks that the source still has on two stores, and return their bytes."""
        versions = lost.current_versions()
        sent = 0
        async with Uploads(self._stores.stores, self._stores.clock, in_memory=2) as uploads:
            while True:
                with self._recorder.batch(self._reading, uploads) as batch:
                    steps = _pack(batch, lost, versions)
                    while await asyncio.to_thread(next, steps, False):
                        await batch.packer.upload_full()
                    if not batch.packer.rows:
                        break
                    await self._recorder.append_content(batch, uploads)
                    sent += sum(size for *_, size in batch.packer.rows)
            await uploads.finish()
        return sent


def _pack(batch: Batch, lost: LostContent, versions: Iterator[Version]) -> Iterator[bool]:
    """Add the lost chunks of the next ``versions`` to a batch, and yield whenever a pack is full. Blocks."""
    packed: set[bytes] = set()
    for version in versions:
        wanted = lost.chunks_of(version)
        # The keeper reports an unreadable file, and stores a changed or deleted one.
        with suppress(OSError), batch.reading.source.open(version.path) as opened:
            for chunk in chunks_from(opened.content if opened else ()):
                if batch.cancelled:
                    return
                for name in wanted.intersection(batch.reading.namer.names(chunk)) - packed:
                    batch.packer.add(name, len(chunk), compress(chunk))
                    packed.add(name)
                if batch.packer.full:
                    yield True
        if len(packed) >= _ENTRY_CHUNKS:
            return
