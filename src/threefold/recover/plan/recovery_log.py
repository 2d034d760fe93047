"""The interface through which a recovery reads the log: its extent and its bytes. The quorum log implements it.

`read_partial_log` reads the intact part of a damaged log: up to the damage, or else the part that segments cover.

Entries are the first objects to be lost: they exist only for minutes and have no retention lock. Segments, timelines
and manifests are protected by their locks. Together they give a log without its last minutes. Segments are written in
order, contain only settled bytes and name their timeline, and PostgreSQL's history files say where a timeline was left.
So the result is correct, but ends early. It is used only for a recovery to a point that the user has named.

The id of the log comes from a readable format object, or from a segment's header. If the format objects are missing or
damaged on two stores, all given stores are read: an object that decrypts is authentic, and a missing one proves
nothing.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import AsyncGenerator, Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Final, Protocol

from threefold.kernel.clock import Clock
from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.errors import BadInput, Damaged, NotFound, ThreefoldError
from threefold.kernel.lsn import Lsn
from threefold.postgres.wal.layout import PAGE_BYTES, first_boundary, records, segment_no, segment_start
from threefold.postgres.wal.timeline import History, parse_history
from threefold.storage.quorum import object_keys
from threefold.storage.quorum.constants import QUORUM
from threefold.storage.quorum.driver import Driver
from threefold.storage.quorum.entry_cache import EntryCache
from threefold.storage.quorum.format_reader import read_format_for_recovery
from threefold.storage.quorum.history import EarlierPart, Span
from threefold.storage.quorum.history_files import open_history
from threefold.storage.quorum.log_parts import line_of, part_of, timeline_of
from threefold.storage.quorum.log_walk import LogState
from threefold.storage.quorum.membership import MembershipChangedError
from threefold.storage.quorum.objects import HEADER_BYTES, Codec, Header, ObjectKind, claimed_log
from threefold.storage.quorum.read_procedure import read_log
from threefold.storage.quorum.recovery_reader import Extent, read_extent, read_histories, read_wal, with_single_copies
from threefold.storage.quorum.segments import SegmentAt
from threefold.storage.quorum.slot_view import Scope
from threefold.storage.quorum.store_status import Format
from threefold.storage.stores.reads import Reader
from threefold.storage.stores.store import ObjectStore, Unknown, Unreadable, list_pages
from threefold.storage.vault.manifest import Summary

_READ_TIMEOUT_S: Final = 10.0
_MAX_MEMBERSHIP_CHANGES: Final = 4

_MAX_SEARCH_BYTES: Final = 64 * 2**20  # `has_record_after` gives up after a read of more than this


async def read_partial_log(
    stores: Mapping[str, ObjectStore],
    keyring: Keyring,
    clock: Clock,
    snapshots: Sequence[Summary],
    note: Callable[[str], None],
) -> Extent | None:
    """Find the range of WAL that a damaged log can still deliver.

    If ``snapshots`` is just a single moment, the range is the one around it, before the log's deliberate gaps.

    Returns None if nothing is left, or if a store does not answer, so that the loss is not known.
    """
    bodies = {name: await read_format_for_recovery(store) for name, store in stores.items()}
    if any(isinstance(body, Unknown) and not isinstance(body, Unreadable) for body in bodies.values()):
        return None
    work = _PartialLogReader(stores, keyring, clock, note)
    form = _format(bodies.values(), keyring) or await work.format_of(snapshots)
    if form is None:
        return None
    if len(snapshots) == 1 and snapshots[0].is_single:
        extent = await work.of_segments(form, until=snapshots[0])
    else:
        extent = await work.up_to_damage(form) or await work.of_segments(form)
    if extent is None or extent.earlier or not extent.part:
        return extent
    # Without slot 0, only the part's manifests name its database system.
    return replace(extent, system=next((each.system_identifier for each in snapshots if each.part == extent.part), 0))


def _lineage(history: History, part: int) -> list[tuple[int, Lsn]]:
    """List a timeline and its ancestors, newest first, each with the LSN at which it begins.

    The timelines are returned as lines: the numbers that combine ``part`` and a timeline in the keys of the stores.
    """
    forks = [Lsn(0), *(switch.at for switch in history.switches)]
    names = [line_of(part, each) for each in (*(switch.timeline for switch in history.switches), history.timeline)]
    return list(zip(reversed(names), reversed(forks), strict=True))


def _format(bodies: Iterable[object], keyring: Keyring) -> Format | None:
    """Decode the stores' copies of the log's ``format`` object, and return the format that most of them have.

    Damaged copies, and those of another key, are ignored. Returns None if no copy is left.
    """
    found: Counter[tuple[int, int, int]] = Counter()
    for body in bodies:
        if isinstance(body, bytes):
            try:
                form = Format.decode(body)
            except Damaged:
                continue
            if form.key_id == keyring.founding:
                found[form.log, form.segment_bytes, form.wal_segment_bytes] += 1
    if not found:
        return None
    (log, segment_bytes, wal_segment_bytes), _ = found.most_common(1)[0]
    return Format(log, keyring.founding, "", segment_bytes, wal_segment_bytes)


class _PartialLogReader:
    """Finds the extent of a damaged log from the objects that are left of it."""

    def __init__(
        self, stores: Mapping[str, ObjectStore], keyring: Keyring, clock: Clock, note: Callable[[str], None]
    ) -> None:
        self._stores = stores
        self._keyring = keyring
        self._clock = clock
        self._note = note
        self._reader = Reader(stores, clock, note, timeout_s=_READ_TIMEOUT_S)

    async def format_of(self, snapshots: Sequence[Summary]) -> Format | None:
        """Reconstruct the log's format when no store has a readable ``format`` object.

        The log's id and the size of its segments come from the first segment whose header shows them. PostgreSQL's
        segment size comes from the newest snapshot. Returns None if there is no such segment, or no snapshot.
        """
        if not snapshots:
            return None
        newest = max(snapshots, key=lambda each: each.id)
        for timeline, numbers in (await self._listed()).items():
            for number in numbers:
                log = await self._log_of(timeline, number)
                header = await self._header(Codec(self._keyring, log), timeline, number) if log else None
                if header is None or header.end % (number + 1):
                    continue
                size = header.end // (number + 1)
                if header.start // size == number:
                    return Format(log, self._keyring.founding, "", size, newest.segment_size)
        return None

    async def up_to_damage(self, form: Format) -> Extent | None:
        """Read the log in the regular way, but end it at its first damage; return None if that fails."""
        codec = Codec(self._keyring, form.log)
        names = tuple(self._stores)
        decisive = min(QUORUM, len(self._stores))
        scope = Scope(names, codec, self._clock.new_id(), decisive, form.segment_bytes, thorough=True)
        for _ in range(_MAX_MEMBERSHIP_CHANGES):
            try:
                reading = read_log(scope, up_to_damage=True)
                found = await Driver(self._stores, self._clock).run(reading, timeout_s=_READ_TIMEOUT_S)
            except MembershipChangedError as moved:  # a store was replaced: read the current members
                members = tuple(name for name in names if name in moved.membership.stores)
                scope = replace(scope, stores=members or names, membership=moved.membership)
            except ThreefoldError:
                return None
            else:
                return await self._extent(form, found) if found is not None else None
        return None

    async def of_segments(self, form: Format, until: Summary | None = None) -> Extent | None:
        """Return the extent that the log's segments cover without any entries, or None if none is usable.

        The extent follows the newest timeline that has usable segments, and its ancestors. Segments after the snapshot
        ``until`` are left out.
        """
        listed = await self._listed()
        if until:
            listed = {
                line: [number for number in numbers if number * form.segment_bytes < until.stop]
                for line, numbers in listed.items()
                if part_of(line) == until.part
            }
        codec = Codec(self._keyring, form.log)
        for timeline in sorted(listed, reverse=True):
            found = await self._extent_along(codec, form, timeline, listed)
            if found is not None:
                return await self._extent(form, found)
        return None

    async def _extent_along(
        self, codec: Codec, form: Format, newest: int, listed: Mapping[int, list[int]]
    ) -> LogState | None:
        """Find the unbroken range of WAL that the segments of the timeline ``newest`` and of its ancestors cover.

        The search goes backwards from the last segment, and ends at the first gap. ``listed`` is the result of
        `_listed`. Returns None if the timeline has no readable segment or history.
        """
        try:
            content = await self._history(newest) if timeline_of(newest) > 1 else None
            history = parse_history(timeline_of(newest), content)
        except ThreefoldError:
            return None
        size = form.segment_bytes
        spans: list[Span] = []
        last: SegmentAt | None = None
        # `stop` is where the next newer timeline forked off, and `held_from` where that timeline's segments begin.
        stop = None
        held_from = None
        for timeline, begin in _lineage(history, part_of(newest)):
            run = await self._last_run(codec, timeline, listed.get(timeline, []), stop, size)
            if run is None:
                break
            first, final = run
            end = final.end if stop is None else min(final.end, stop)
            if stop is not None and end < stop:
                # The bytes before a fork may be only in the new timeline's segment.
                if held_from is None or held_from > end:
                    break
                end = stop
            start = max(first.start, begin)
            if start < end:
                spans.insert(0, Span(0, 0, timeline, Lsn(start), Lsn(end)))
            last = last or SegmentAt(timeline, final.start // size, final.start, final.end, final.epoch, final.slot)
            if first.start > begin:
                break
            stop = begin
            held_from = first.start
        if not spans or last is None:
            return None
        numbered = tuple(replace(span, epoch=number) for number, span in enumerate(spans, 1))
        return LogState(numbered, newest, spans[-1].end, last, (), ())  # its entries are lost: only segments are left

    async def _last_run(
        self, codec: Codec, timeline: int, numbers: Sequence[int], stop: Lsn | None, size: int
    ) -> tuple[Header, Header] | None:
        """Return the headers of the first and the last segment of a timeline's last run of consecutive segments.

        For the segments 3, 4, 7, 8 and 9, these are 7 and 9. Only segments that begin before ``stop`` count, and
        unreadable ones at either end are left out. The recovery verifies the segments between the two. Returns None if
        no segment is readable.
        """
        wanted = [number for number in numbers if stop is None or number * size < stop]
        final = None
        while wanted and (final := await self._header(codec, timeline, wanted[-1])) is None:
            wanted.pop()
        if final is None:
            return None
        first = final
        at = len(wanted) - 1
        while at > 0 and wanted[at - 1] == wanted[at] - 1:
            at -= 1
        while wanted[at] < wanted[-1]:
            header = await self._header(codec, timeline, wanted[at])
            if header is not None:
                first = header
                break
            at += 1
        return first, final

    async def _extent(self, form: Format, found: LogState) -> Extent:
        """Make an `Extent` from the WAL that was found, by adding the history files of its timelines."""
        lines = {span.timeline for span in found.spans} | {found.timeline}
        histories = {timeline_of(line): await self._history(line) for line in sorted(lines) if timeline_of(line) > 1}
        return Extent(form, tuple(self._stores), found, histories, ())

    async def _listed(self) -> dict[int, list[int]]:
        """List the segments that any store has: for each timeline, their numbers in ascending order."""
        found: dict[int, set[int]] = {}
        for store in self._stores.values():
            async for page in list_pages(store, object_keys.WAL):
                if isinstance(page, Unknown):
                    self._note(
                        f"{store.name} did not list all of its WAL segments ({page.reason}): if no other store has "
                        "them, the recovered log ends too early"
                    )
                    break
                for listed in page.objects:
                    parts = listed.key.split("/")
                    try:
                        found.setdefault(int(parts[1], 16), set()).add(int(parts[2], 16))
                    except (IndexError, ValueError):
                        continue
        return {timeline: sorted(numbers) for timeline, numbers in found.items()}

    async def _log_of(self, timeline: int, number: int) -> int:
        """Return the id of the log that a segment belongs to, or 0 if no store has an authentic copy of it."""

        async def accept(body: bytes) -> int:
            """Authenticate a segment's header, and return the id of the log that it names."""
            codec = Codec(self._keyring, claimed_log(body))
            codec.open_header(body)
            return codec.log

        try:
            return await self._reader.read(object_keys.segment_key(timeline, number), accept, length=HEADER_BYTES)
        except ThreefoldError:
            return 0

    async def _header(self, codec: Codec, timeline: int, number: int) -> Header | None:
        """Read the authenticated header of a segment; return None if no store delivers one."""

        async def accept(body: bytes) -> Header:
            """Authenticate a header; raise Damaged unless it is that of a segment of the expected timeline."""
            header = codec.open_header(body)
            if header.kind is not ObjectKind.SEGMENT or header.timeline != timeline:
                raise Damaged("the key of a segment has another object")
            return header

        try:
            return await self._reader.read(object_keys.segment_key(timeline, number), accept, length=HEADER_BYTES)
        except ThreefoldError:
            return None

    async def _history(self, timeline: int) -> bytes:
        """Read a timeline's history file from the stores. Raises Damaged if no store has it."""

        async def accept(body: bytes) -> bytes:
            """Decrypt and authenticate one store's copy of the history file."""
            return open_history(self._keyring, timeline, body)

        try:
            return await self._reader.read(object_keys.timeline_key(timeline), accept)
        except NotFound as error:
            raise Damaged(error.message, hint=error.hint) from None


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
        """The number of this part of the log, a stretch without a gap in the WAL (storage/quorum/log_parts.py)."""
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
    extent = await with_single_copies(stores, keyring, clock, extent, note)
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
    """Open the intact part of a damaged log.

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
