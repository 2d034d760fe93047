"""Gets the log for a catch-up from the stores: on a host with the keys, or in a DRaaS server."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from threefold.features.patroni.source import FenceRequest, LogView
from threefold.kernel.errors import NotFound, Unavailable
from threefold.kernel.lsn import Lsn
from threefold.protect.leader.catch_up_fence import FenceDeps, fence_for, last_record_end
from threefold.storage.quorum.recovery_reader import Extent, read_extent, read_wal


class StoreSource:
    """A `LogSource` that reads and fences the log directly on the stores.

    ``warnings`` describe the settings under which the log can lack confirmed commits.
    """

    def __init__(self, deps: FenceDeps, warnings: Sequence[str] = ()) -> None:
        self._deps = deps
        self._warnings = tuple(warnings)
        self._last: Extent | None = None

    async def view(self) -> LogView | None:
        """Read the extent of the log and the end of its last complete record, or return None if there is no log."""
        try:
            extent = await self._read_extent()
        except NotFound:
            return None
        return self._view(extent, await last_record_end(self._deps, extent))

    async def fence(self, request: FenceRequest) -> LogView:
        """Fence the log for the replica of the request, and return the log with whether that replica is ready."""
        fenced = await fence_for(self._deps, request.replica, saw=request.line)
        self._last = fenced.extent
        return replace(self._view(fenced.extent, fenced.replay_to), ready=fenced.ready)

    async def read(self, line: int, start: Lsn, end: Lsn) -> bytes:
        """Read the WAL [start, end) from the stores.

        Raises Unavailable if the log has left ``line`` or ends earlier.
        """
        extent = self._last
        if extent is None or extent.found.timeline != line or extent.end < end:
            extent = await self._read_extent()
        if extent.found.timeline != line or extent.end < end:
            raise Unavailable("the log has changed during the catch-up", hint="run the command again")
        deps = self._deps
        pieces = read_wal(deps.stores, deps.keyring, deps.clock, extent, start=start, end=end)
        return b"".join([data async for _, _, data in pieces])

    async def _read_extent(self) -> Extent:
        """Read the current extent of the log, and keep it for the following calls of `read`."""
        deps = self._deps
        self._last = await read_extent(deps.stores, deps.keyring, deps.clock, hurried=True, cache=deps.cache)
        return self._last

    def _view(self, extent: Extent, records_end: Lsn) -> LogView:
        """Describe an extent of the log for the catch-up, with the warnings of the settings and of the read."""
        return LogView(
            system_identifier=extent.system_identifier,
            segment_size=extent.segment_size,
            line=extent.found.timeline,
            timeline=extent.timeline,
            start=extent.start,
            end=extent.end,
            records_end=records_end,
            history_files=extent.history_files,
            warnings=(*self._warnings, *extent.notes),
        )
