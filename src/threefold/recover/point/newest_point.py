"""Finds the newest recoverable point of damaged data, by reading what its recovery would read.

This runs only after a recovery has failed. The point is given by the newest snapshot of which every chunk is readable
on some store, and by the log from there up to the damage. An older snapshot cannot get further, because its recovery
needs the same part of the log.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from datetime import datetime
from typing import Final

from threefold.kernel.errors import Damaged, NotFound, ThreefoldError
from threefold.kernel.lsn import Lsn
from threefold.kernel.output.progress import Progress
from threefold.kernel.parsing.time_text import iso
from threefold.postgres.wal.timed_records import commit_times
from threefold.recover.plan.log import OpenLog
from threefold.recover.plan.replay_plan import choose
from threefold.recover.plan.targets import Immediate, Latest
from threefold.storage.vault.chunk_store import Vault
from threefold.storage.vault.manifest import Summary
from threefold.storage.vault.pack import ChunkLocation

_PAGE_BYTES: Final = 8192
_READ_BYTES: Final = 4 * 1024 * 1024


@dataclass(frozen=True, slots=True)
class Reachable:
    """A recovery point that the stores can still deliver: ``snapshot``, replayed up to ``lsn``.

    ``commit`` is the time of its last known transaction, by the primary's clock.
    """

    snapshot: str
    lsn: Lsn
    commit: datetime

    @property
    def command(self) -> str:
        """Return the command that recovers this point."""
        return f"threefold recover --to {self.lsn} --snapshot {self.snapshot}"

    @property
    def sentence(self) -> str:
        """Return the words that name this point in an error message."""
        return f"the newest point that can be restored is {self.lsn}, of {iso(self.commit)}"


async def find_newest_point(
    vault: Vault, log: OpenLog, snapshots: Sequence[Summary], progress: Progress
) -> Reachable | None:
    """Find the newest point for which both a snapshot and the log after it can be read from the stores.

    Returns None if there is none. Raises Unavailable if a store did not answer, and has to be read again.
    """
    progress.step("newest-point", "searching for the newest recoverable point", unit="objects")
    for summary in sorted(snapshots, key=lambda each: (each.stop, each.id), reverse=True):
        try:
            plan = choose(snapshots, log.extent, Immediate() if summary.is_single else Latest(), snapshot=summary.id)
            await _check_chunks(vault, summary)
        except (Damaged, NotFound):
            continue
        lsn, commit = await _readable_log(log, plan.start, plan.end, summary)
        if lsn >= summary.stop:
            return Reachable(summary.id, lsn, max(commit or summary.stopped, summary.stopped))
    return None


async def _check_chunks(vault: Vault, summary: Summary) -> None:
    """Check that the snapshot can be restored, by reading every one of its chunks.

    Raises Damaged or NotFound if a chunk is readable on no store.
    """
    manifest = await vault.restorable(summary.id)
    places = sorted(zip(manifest.names, manifest.places, strict=True), key=lambda each: each[1])
    group: list[tuple[bytes, ChunkLocation]] = []
    for name, place in places:
        if group and (place.pack != group[0][1].pack or place.offset - group[0][1].offset > _READ_BYTES):
            await vault.chunks(group)
            group = []
        group.append((name, place))
    if group:
        await vault.chunks(group)


async def _readable_log(log: OpenLog, start: Lsn, end: Lsn, summary: Summary) -> tuple[Lsn, datetime | None]:
    """Read the log up to ``end`` or its first damage; return that position and the last commit time seen."""
    readable_end = start
    commit = None
    try:
        async for _, at, data in log.read(start, end):
            readable_end = Lsn(at + len(data))
            if at % _PAGE_BYTES == 0:
                times = commit_times(data, start=at, segment_size=summary.segment_size)
                commit = times[-1] if times else commit
    except (Damaged, NotFound):
        pass
    return readable_end, commit


def with_newest_point(error: ThreefoldError, point: Reachable | None, into: str, *, only: str = "") -> ThreefoldError:
    """Return the error of a failed recovery, extended by the point that can still be restored and its command.

    If ``point`` is None, the hint says that nothing is recoverable. ``into`` is the target folder, and ``only`` names
    the store if just one is read; both appear in the command.
    """
    if point is None:
        hint = "no snapshot is recoverable from these stores: bring back a missing store or its disk"
        return type(error)(error.message, hint=hint)
    return Damaged(
        f"{error.message}; {point.sentence}", hint=f"{point.command}{f' --from {only}' if only else ''} --into {into}"
    )
