"""Lets the third copies of objects finish after their writer has gone on, within a limit of memory.

A copy that does not fit is left to the leader, which fills the stores regularly (protect/leader/fill.py).
"""

from __future__ import annotations

import asyncio
from typing import Any, Final

from threefold.kernel.process.tasks import cancel_and_free, cancel_and_wait
from threefold.storage.stores.copies import OrderedCopies

_MAX_BYTES: Final = 32 * 2**20
MAX_SPARE_BYTES: Final = 128 * 2**20  # of copies that wait for the line: all that commits wait for at once
_TASK_BYTES: Final = 64 * 1024  # limits the number of small ones, too
_CLOSE_S: Final = 1.0


class ThirdCopies:
    """The tasks that create third copies. Each has to end by itself if its store keeps failing."""

    def __init__(self) -> None:
        self._sizes: dict[asyncio.Task[Any], int] = {}
        self._spare_sizes: dict[asyncio.Task[Any], int] = {}

    def keep(self, task: asyncio.Task[Any], copies: OrderedCopies) -> None:
        """Let the ``task`` for the last of the ``copies`` go on, or cancel it if too many bytes wait."""
        sizes, limit = (self._spare_sizes, MAX_SPARE_BYTES) if copies.waits_for_line else (self._sizes, _MAX_BYTES)
        if sum(sizes.values()) >= limit:
            cancel_and_free(task)
            return
        sizes[task] = copies.size + _TASK_BYTES
        task.add_done_callback(sizes.pop)

    async def close(self) -> None:
        """Give the unfinished copies a moment to complete, and then cancel them."""
        if tasks := [*self._sizes, *self._spare_sizes]:
            await asyncio.wait(tasks, timeout=_CLOSE_S)
        await cancel_and_wait(*tasks)
