"""Searches the log for the names of relations and files that the live catalog no longer has.

PostgreSQL logs a whole page at its first change after a checkpoint. So the row of a dropped table is in the log between
the previous checkpoint and the drop.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import aclosing, suppress
from typing import Final

from threefold.features.undo.log.scanner import WINDOW_BYTES, LogScanner
from threefold.features.undo.log.server_names import ServerNames
from threefold.kernel.errors import NotFound
from threefold.postgres.wal import readers as wal_readers
from threefold.postgres.wal.layout import PAGE_BYTES

_MAX_SEARCH_BYTES: Final = 2**30  # in each direction; the default of max_wal_size
_STEP_BYTES: Final = 4 * WINDOW_BYTES
_OVERLAP_BYTES: Final = 3 * PAGE_BYTES  # for the record that crosses the end of a step


async def search_names(
    scanner: LogScanner, names: ServerNames, start: int, end: int, lacks_names: Callable[[], bool]
) -> None:
    """Search the log around the range from ``start`` to ``end`` for missing table names, and add them to ``names``.

    It reads on from ``end`` and then back from ``start``, up to 1 GiB each way, as long as ``lacks_names`` is true.
    """
    earliest = max(scanner.start, start - _MAX_SEARCH_BYTES)
    before = [(stop - _STEP_BYTES, stop + _OVERLAP_BYTES) for stop in range(start, earliest, -_STEP_BYTES)]
    for first, stop in [(end, end + _MAX_SEARCH_BYTES), *before]:
        counter = wal_readers.ChangeCounter(first)
        names.prepare(counter)
        with suppress(NotFound):  # pruned
            async with aclosing(scanner.feed(counter, first, stop)) as slices:
                async for _ in slices:
                    batch = counter.take()
                    names.learn(batch, counter.magic)
                    for transaction in batch.undecided:
                        names.assign_roles(transaction, None, final=True)
                    if not lacks_names():
                        return
