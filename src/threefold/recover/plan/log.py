"""The interface through which a recovery reads the log: its extent and its bytes. The quorum log implements it."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Final, Protocol

from threefold.kernel.clock import Clock
from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.errors import BadInput, Damaged, NotFound
from threefold.kernel.lsn import Lsn
from threefold.postgres.wal.layout import PAGE_BYTES, first_boundary, records, segment_no, segment_start
from threefold.recover.plan.partial_log import read_partial_log
from threefold.storage.quorum.entry_cache import EntryCache
from threefold.storage.quorum.history import EarlierPart
from threefold.storage.quorum.recovery_reader import Extent, read_extent, read_histories, read_wal
from threefold.storage.stores.reads import Reader
from threefold.storage.stores.store import ObjectStore
from threefold.storage.vault.manifest import Summary

_MAX_SEARCH_BYTES: Final = 64 * 2**20  # `has_record_after` gives up after a read of more than this


class LogExtent(Protocol):
    """The range of the log, [start, end), along the history of ``timeline``."""

    @property
    def system_identifier(self) -> int:
        """Return PostgreSQL's system identifier of the database that wrote this part of the log."""

    @property
    def systems(self) -> Sequence[int]:
        """Return all system identifiers of the log up to this part; pg_upgrade makes a new one."""
        ...

    @property
    def segment_size(self) -> int:
        """Return PostgreSQL's wal_segment_size, in bytes."""
        ...

    @property
    def part(self) -> int:
        """Return the number of this part of the log, a stretch without a gap in the WAL (quorum/parts.py)."""
        ...

    @property
    def earlier(self) -> Sequence[EarlierPart]:
        """Return the parts of the log before this one, oldest first."""
        ...

    @property
    def timeline(self) -> int:
        """Return the newest timeline of this part of the log."""

    @property
    def start(self) -> Lsn:
        """Return the LSN of the first byte that this part of the log has."""

    @property
    def end(self) -> Lsn:
        """Return the LSN after the last byte that this part of the log has."""

    @property
    def history_files(self) -> Mapping[int, bytes]:
        """Return the content of the history file of each known timeline, also of abandoned ones."""
        ...

    @property
    def notes(self) -> Sequence[str]:
        """Return the uncertainties that the reader of the log found, as sentences for the operator."""
        ...


class OpenLog(Protocol):
    """The log in the state that it had when it was opened."""

    @property
    def extent(self) -> LogExtent:
        """Return the range of WAL that can be read, with its timelines."""

    def read(self, start: Lsn, end: Lsn, *, may_stop: bool = False) -> AsyncGenerator[tuple[int, Lsn, bytes]]:
        """Yield the verified WAL from ``start`` to ``end``, in order and without a gap, as (timeline, LSN, bytes).

        ``may_stop`` says that the caller may stop early, so that little is fetched ahead. Raises Damaged, Unavailable
        or NotFound.
        """
        ...


class LogOpener(Protocol):
    """Opens the log on all stores, or on one of them: its newest part, or an earlier one by its number."""

    async def __call__(
        self,
        stores: Mapping[str, ObjectStore],
        keyring: Keyring,
        clock: Clock,
        note: Callable[[str], None],
        *,
        part: int | None = None,
    ) -> OpenLog:
        """Read the extent of the log from these stores, and return the log for reading.

        ``part`` is the number of an earlier part; None opens the newest. ``note`` receives warnings for the operator.
        Raises Unavailable, NotFound, BadInput or Refused.
        """
        ...


class _QuorumLog:
    """An `OpenLog` that consists of an extent and the function that reads its WAL from the stores."""

    def __init__(self, extent: LogExtent, read: Callable[..., AsyncGenerator[tuple[int, Lsn, bytes]]]) -> None:
        self.extent = extent
        self.read = read


@dataclass(frozen=True, slots=True)
class _ShortExtent:
    """A `LogExtent` that ends before the stored log does."""

    system_identifier: int
    systems: Sequence[int]
    segment_size: int
    part: int
    earlier: Sequence[EarlierPart]
    start: Lsn
    timeline: int
    end: Lsn
    history_files: Mapping[int, bytes]
    notes: Sequence[str] = ()


def ended_at(log: OpenLog, timeline: int, end: Lsn) -> OpenLog:
    """Return the log as it was when it ended at this position."""
    whole = log.extent
    histories = {number: content for number, content in whole.history_files.items() if number <= timeline}
    extent = _ShortExtent(
        system_identifier=whole.system_identifier,
        systems=whole.systems,
        segment_size=whole.segment_size,
        part=whole.part,
        earlier=whole.earlier,
        start=whole.start,
        timeline=timeline,
        end=end,
        history_files=histories,
    )
    return _QuorumLog(extent, log.read)


async def has_record_after(log: OpenLog, position: Lsn) -> bool:
    """Decide whether the log has a complete WAL record that begins at or after ``position``.

    Bytes after ``position`` do not prove that, because the log can end within a record. The result is also False if the
    log is damaged there, or if that record ends far away. Raises Unavailable.
    """
    end = log.extent.end
    size = log.extent.segment_size
    start = Lsn(position - position % PAGE_BYTES)
    with suppress(Damaged, NotFound):
        if not any(await _read(log, start, min(end, start + PAGE_BYTES))):  # zeros fill a segment after a switch record
            start = segment_start(segment_no(start, size) + 1, size)
        length = 2 * PAGE_BYTES
        while start < end:
            data = await _read(log, start, min(end, start + length))
            first = first_boundary(data, start=start)
            found = records(data, start=start, at=first, segment_size=size) if first else ()
            if any(each.start >= position for each in found):
                return True
            if start + length >= end or length > _MAX_SEARCH_BYTES:
                break
            length *= 8
    return False


async def _read(log: OpenLog, start: Lsn, end: int) -> bytes:
    """Return the WAL from ``start`` to ``end`` in one piece."""
    return b"".join([piece async for _, _, piece in log.read(start, Lsn(end))])


async def open_quorum_log(
    stores: Mapping[str, ObjectStore],
    keyring: Keyring,
    clock: Clock,
    note: Callable[[str], None],
    *,
    part: int | None = None,
) -> OpenLog:
    """Open the log for reading, by asking the stores for its extent (quorum/recovery_reader.py).

    This is the usual `LogOpener`. ``part`` is the number of an earlier part; None opens the newest.
    """
    extent = await read_extent(stores, keyring, clock, note, part=part, checks_end=True, one_copy=True)
    return opened_log(stores, keyring, clock, note, extent)


async def open_log_quickly(
    stores: Mapping[str, ObjectStore],
    keyring: Keyring,
    clock: Clock,
    note: Callable[[str], None],
    *,
    part: int | None = None,
    cache: EntryCache | None = None,
) -> OpenLog:
    """Open the quorum log during a switch, without waiting for a slow store whose answer could only add warnings."""
    extent = await read_extent(stores, keyring, clock, note, hurried=True, part=part, cache=cache)
    return opened_log(stores, keyring, clock, note, extent)


async def open_fenced_log(
    stores: Mapping[str, ObjectStore], keyring: Keyring, clock: Clock, note: Callable[[str], None], fenced: Extent
) -> OpenLog:
    """Open the log that this process has just fenced, without searching for its end again.

    ``fenced`` is the extent that the take-over found. Only the timelines' history files are read, which it lacks.
    """
    reader = Reader({name: stores[name] for name in fenced.stores}, clock, note)
    extent = replace(fenced, history_files=await read_histories(reader, keyring, fenced.found))
    return opened_log(stores, keyring, clock, note, extent)


def opened_log(
    stores: Mapping[str, ObjectStore], keyring: Keyring, clock: Clock, note: Callable[[str], None], extent: Extent
) -> OpenLog:
    """Make a readable log from an extent that the caller has already read from the stores."""

    def read(start: Lsn, end: Lsn, *, may_stop: bool = False) -> AsyncGenerator[tuple[int, Lsn, bytes]]:
        """Yield the WAL from ``start`` to ``end`` from the stores, as `OpenLog.read` describes."""
        return read_wal(stores, keyring, clock, extent, start=start, end=end, note=note, may_stop=may_stop)

    return _QuorumLog(extent, read)


async def open_partial_log(
    stores: Mapping[str, ObjectStore],
    keyring: Keyring,
    clock: Clock,
    snapshots: Sequence[Summary],
    note: Callable[[str], None],
) -> OpenLog | None:
    """Open the intact part of a damaged log (partial_log.py).

    Returns None if nothing is left of the log, or if a store does not answer.
    """
    extent = await read_partial_log(stores, keyring, clock, snapshots, note)
    return None if extent is None else opened_log(stores, keyring, clock, note, extent)


def only_store(stores: Mapping[str, ObjectStore], only: str | None) -> Mapping[str, ObjectStore]:
    """Narrow the stores to the one that ``--from`` names, or return all of them if ``only`` is None.

    Raises BadInput for an unknown name.
    """
    if only is None:
        return stores
    if only not in stores:
        raise BadInput(f"store {only} not found", hint=f"the stores are {', '.join(stores)}")
    return {only: stores[only]}
