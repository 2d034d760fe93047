"""Reads the content that the `EncryptionDetector` of a set asks for, as a task of the keeper. No commit waits for it.

New files are read from the source. Earlier versions come from the stores, and the places of the set's chunks are loaded
only when the first of them is needed. A sample of the backlog is examined before it is stored.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Sequence
from contextlib import closing, suppress
from typing import Final

from threefold.kernel.errors import ThreefoldError
from threefold.kernel.report import log_event
from threefold.protect.files.reporting.set_observations import SetObservations
from threefold.protect.files.sources.path_changes import PathChange
from threefold.protect.files.storing.batch import ReadContext, chunks_from, time_of_change
from threefold.protect.files.watching.observer import ObservedPrimary
from threefold.storage.files.catalogue import Catalogue
from threefold.storage.files.content import FileContent, content_of
from threefold.storage.files.content_reader import ContentReader
from threefold.storage.files.file_version import Kind, Version
from threefold.storage.files.replacements import FileChange
from threefold.storage.files.set_stores import SetStores

_INTERVAL_S: Final = 1.0
_PAUSE_FACTOR: Final = 4  # times as long as the work took, which limits the use of the line
_MAX_PAUSE_S: Final = 10.0
_FOUND_PAUSE_S: Final = 60.0  # further downloads only raise the count


class EncryptionWatch:
    """Feeds the detector in ``condition``. ``waiting`` returns a sample of the changes that have joined the backlog."""

    def __init__(
        self,
        stores: SetStores,
        reading: ReadContext,
        primary: ObservedPrimary,
        condition: SetObservations,
        waiting: Callable[[], Sequence[PathChange]],
    ) -> None:
        self._stores = stores.another()
        self._reading = reading
        self._primary = primary
        self._condition = condition
        self._waiting = waiting

    async def run(self) -> None:
        """Examine the new changes regularly, until cancelled. What a failure has left is examined again."""
        clock = self._stores.clock
        detector = self._condition.encryption
        with closing(Catalogue(self._stores, in_blocks=True)) as catalogue:
            while True:
                began = clock.monotonic()
                try:
                    await self._examine(catalogue)
                except ThreefoldError:
                    pass  # the keeper reports stores or a source that fail
                except Exception as error:  # noqa: BLE001 - a strange file must not end the keeper, or be named
                    log_event("cannot examine changed files", level="warning", error=type(error).__name__)
                pause_s = min(_INTERVAL_S + _PAUSE_FACTOR * (clock.monotonic() - began), _MAX_PAUSE_S)
                await clock.sleep(_FOUND_PAUSE_S if detector.found else pause_s)

    async def _examine(self, catalogue: Catalogue) -> None:
        detector = self._condition.encryption
        if waiting := self._waiting():
            detector.add(await asyncio.to_thread(list, map(self._expected, waiting)))
        if sample := detector.sample():
            detector.sift(sample, await asyncio.to_thread(self._present, [each.after for each in sample]))
        if wanted := detector.wanted(self._condition.files):
            await (catalogue.refresh() if catalogue.summary.branches else catalogue.load())
            contents = await ContentReader(self._stores, catalogue.places).read(wanted)
            detector.judge(wanted, contents, self._condition.files)

    def _expected(self, change: PathChange) -> FileChange:
        """Describe a change that is not stored yet. Its content has no name, so a made-up one stands for it. Blocks."""
        previous = self._reading.stored.current(change.path)
        version = Version(change.path)
        if change.size >= 0:
            data = b"/%d/%s" % (change.ctime_ns, change.path)
            version = Version(change.path, data=data, kind=Kind.FILE, size=change.size, ctime_ns=change.ctime_ns)
        now_us = self._primary.now_us()
        changed_us = time_of_change(change.stamp, version, previous, (), ahead_us=self._primary.ahead_us, now_us=now_us)
        return FileChange(previous, version._replace(changed_us=changed_us))

    def _present(self, versions: Iterable[Version]) -> dict[bytes, FileContent]:
        """Describe the files that are at the paths of these versions now. Blocks."""
        contents = {}
        for version in versions:
            with suppress(OSError), self._reading.source.open(version.path) as opened:
                if opened is not None and opened.stat.kind is Kind.FILE:
                    contents[version.data] = content_of(next(chunks_from(opened.content), b""), opened.stat.size)
        return contents
