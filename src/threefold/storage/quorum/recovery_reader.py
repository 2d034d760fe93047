"""Reads the log for recovery: its extent, and its WAL, from any two stores, or from one store on request.

A segment is read from the store that returns a valid copy first. WAL that is in no segment yet was read together with
the extent. The WAL is checked to be contiguous and complete up to the end of the extent.
"""

from __future__ import annotations

import asyncio
from bisect import bisect_right
from collections import deque
from collections.abc import AsyncGenerator, Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import nullcontext
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import pairwise
from operator import attrgetter

from threefold.kernel.clock import Clock
from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.errors import BadInput, Damaged, NotFound, Refused, TooFewStores, Unavailable
from threefold.kernel.lsn import Lsn
from threefold.kernel.machine.resources import is_memory_short
from threefold.kernel.output.notes import StoreAway
from threefold.kernel.process.tasks import cancel_and_wait
from threefold.storage.quorum import object_keys
from threefold.storage.quorum.builder import SettledWal, effective_wal
from threefold.storage.quorum.constants import QUORUM
from threefold.storage.quorum.declarations import Declared, list_declarations
from threefold.storage.quorum.driver import Driver
from threefold.storage.quorum.entry_cache import EntryCache
from threefold.storage.quorum.history import EarlierPart, Piece, Span, pieces, systems_of
from threefold.storage.quorum.history_files import open_history
from threefold.storage.quorum.log_parts import part_of, timeline_of
from threefold.storage.quorum.log_walk import LogState
from threefold.storage.quorum.membership import ConfiguredStores, Membership, MembershipChangedError
from threefold.storage.quorum.objects import Codec, ObjectKind
from threefold.storage.quorum.period_keys import place_of
from threefold.storage.quorum.read_procedure import read_log, read_part
from threefold.storage.quorum.single_copies import SinglePiece, period_of
from threefold.storage.quorum.single_reader import continuation, list_single_copies, read_piece
from threefold.storage.quorum.slot_view import Keep, Scope
from threefold.storage.quorum.store_status import NEW_LOG_PAGE, Format, StoreStatuses, read_store_statuses
from threefold.storage.stores.read_turns import taking_turns
from threefold.storage.stores.reads import Reader
from threefold.storage.stores.store import ObjectStore, is_past

READ_TIMEOUT_S = 60.0
_FORMAT_TIMEOUT_S = 2.0  # short, because a store that refuses connections usually continues to do so
_FORMAT_RETRY_PAUSE_S = 0.1
_MAX_PREFETCHED_SEGMENTS = 4
_SHORT_READ_BYTES = 64 * 2**20


@dataclass(frozen=True, slots=True)
class Extent:
    """One part of the log at the time of reading: WAL [start, end), ending on PostgreSQL's ``timeline``.

    The keys of ``history_files`` are PostgreSQL's timelines. The timelines of `pieces` are lines, as in object keys
    (log_parts.py). ``stores`` names the stores that were read, and ``notes`` are warnings for the user.
    """

    format: Format
    stores: tuple[str, ...]
    found: LogState
    history_files: Mapping[int, bytes]
    notes: Sequence[str]
    system: int = 0  # the part's system identifier, where slot 0 is lost
    declared: Declared | None = field(default=None, compare=False, repr=False)  # None: not listed
    single: Sequence[SinglePiece] = ()  # the WAL after the log's own end (`with_single_copies`)

    @property
    def system_identifier(self) -> int:
        """Return PostgreSQL's system identifier in this part of the log."""
        return self.system or self.systems[-1]

    @property
    def systems(self) -> tuple[int, ...]:
        """Return the system identifiers that the log has had up to this part, the oldest first."""
        return systems_of(self.format.log, self.earlier)

    @property
    def segment_size(self) -> int:
        """Return PostgreSQL's wal_segment_size in bytes, which need not be the size of the log's own segments."""
        return self.format.wal_segment_bytes

    @property
    def part(self) -> int:
        """Return the number of this part of the log. The first part has the number 0."""
        return part_of(self.found.timeline)

    @property
    def earlier(self) -> tuple[EarlierPart, ...]:
        """Return the parts of the log before this one, oldest first."""
        return self.found.earlier

    @property
    def timeline(self) -> int:
        """Return PostgreSQL's timeline at the end of this part of the log."""
        return timeline_of(self.found.timeline)

    @property
    def start(self) -> Lsn:
        """Return the LSN of the first byte of this part of the log."""
        return self.found.start

    @property
    def end(self) -> Lsn:
        """Return the LSN at the end of this part of the log, including WAL that is not known to be on two stores."""
        return self.single[-1].end if self.single else self.found.end

    @property
    def epoch(self) -> int:
        """Return the newest epoch that has started in this part of the log."""
        return self.found.epoch

    def pieces(self) -> list[Piece]:
        """Return the range of WAL of each timeline in this part of the log, in order, including the unsettled tail."""
        spans = list(self.found.spans)
        if self.end > self.found.placed:
            spans.append(Span(self.epoch, 0, self.found.timeline, self.found.placed, self.end))
        return list(pieces(spans))


async def read_extent(  # noqa: PLR0913 - options with defaults, given by name
    stores: Mapping[str, ObjectStore],
    keyring: Keyring,
    clock: Clock,
    note: Callable[[str], None] = lambda _: None,
    *,
    timeout_s: float = READ_TIMEOUT_S,
    hurried: bool = False,
    part: int | None = None,
    cache: EntryCache | None = None,
    checks_end: bool = False,
    one_copy: bool = False,
    keeps: Keep | None = None,
) -> Extent:
    """Find out which WAL the stores hold: where a part of the log begins and ends, and on which timelines.

    Two stores are required, unless ``stores`` contains only one. ``note`` receives each warning for the user.

    - ``part`` is the number of an earlier part of the log; None means the newest part.
    - With ``hurried``, the check for declarations of reduced durability (degraded.py) skips stores that are known to
      hang.
    - ``cache`` has the settled entries of earlier reads, which are not read again.
    - ``checks_end`` is as in `read_log`. It does not apply to a single store, whose log may end early, or to views
      of the past, which end at different moments.
    - With ``one_copy``, each entry crosses a full line only once. It is then in the tail, although it may be settled.
    - ``keeps`` saves memory and threads, and takes longer. With HEADER, the extent has positions, but gives no WAL.

    Raises NotFound only if there is no log or no such part, Damaged if the log cannot be read, BadInput for a wrong
    master key, Unavailable if too few stores answer, Refused if the stores have different logs.
    """
    pace = nullcontext if keeps is None else taking_turns
    keeps = keeps or _kept_with_wal(cache)
    driver = Driver(stores, clock, one_copy=one_copy, lean=keeps is not Keep.ALL)
    decisive = min(QUORUM, len(stores))
    statuses = await _read_statuses(driver, tuple(stores), clock, decisive, min(timeout_s, _FORMAT_TIMEOUT_S))
    found_format = agreed_format(statuses, keyring, decisive)
    notes: list[str] = []

    def warn(sentences: Iterable[str]) -> None:
        """Pass warnings to the caller now, and keep them for the extent."""
        for sentence in sentences:
            notes.append(sentence)
            note(sentence)

    warn(_unused_store_notes(statuses))
    members = tuple(statuses.members)
    codec = Codec(keyring, found_format.log)
    scope = Scope(members, codec, clock.new_id(), decisive, found_format.segment_bytes, thorough=True, keeps=keeps)
    checks_end = checks_end and decisive == QUORUM and part is None and not any(map(is_past, stores.values()))
    while True:
        if cache is not None:
            incarnations = {name: statuses.members[name].incarnation for name in scope.stores}
            scope = replace(scope, settled=cache.entries(incarnations, clock.monotonic()))
        try:
            with pace():
                found = await driver.run(read_log(scope, checks_end=checks_end), timeout_s=timeout_s)
            if found is not None and part is not None and part != part_of(found.timeline):
                found = await driver.run(read_part(scope, part), timeout_s=timeout_s)
                if found is None:
                    raise NotFound(f"the log has no part {part}", hint="`threefold list` shows the parts")
            break
        except MembershipChangedError as moved:
            scope = _moved(scope, tuple(stores), moved.membership)
    members = scope.stores
    if found is None:
        raise NotFound(
            "the log is empty: nothing has been protected yet, or it was erased", hint="start `threefold protect`"
        )
    warn(_damage(found))
    declared = await list_declarations(stores, keyring, wait_for_all=not hurried)
    system = systems_of(found_format.log, found.earlier)[-1]
    declarations = await declared.sentences(system, timeline_of(found.timeline))
    warn(declarations.values())
    reader = Reader({name: stores[name] for name in members}, clock, note)
    histories = await read_histories(reader, keyring, found)
    return Extent(found_format, members, found, histories, tuple(notes), declared=declared)


async def with_single_copies(
    stores: Mapping[str, ObjectStore], keyring: Keyring, clock: Clock, extent: Extent, note: Callable[[str], None]
) -> Extent:
    """Extend the log by the WAL that one store has got while work went on (single_copies.py). Raises Unavailable."""
    keys = await list_single_copies(extent.declared, extent.timeline, note) if extent.declared else {}
    if not keys:
        return extent

    async def read_log_bytes(start: Lsn, end: Lsn) -> bytes:
        parts = read_wal(stores, keyring, clock, extent, start=start, end=end, note=note)
        return b"".join([data async for _, _, data in parts])

    own = [key for key in keys if (place := place_of(period_of(key))) and place.system == extent.system_identifier]
    read = partial(read_piece, Reader(stores, clock, note), keyring)
    start = max((piece.start for piece in extent.pieces()), default=extent.end)
    single = await continuation(own, (start, extent.end), read_log_bytes, read, note)
    if single:
        note(f"the last saves come from {keys[single[-1].key]} alone, the only store that answered then")
    return replace(extent, single=single)


def _unused_store_notes(statuses: StoreStatuses) -> list[str]:
    """Return a warning for each store that does not answer or has no log."""
    away = [_away_note(name, why) for name, why in statuses.silent.items()]
    empty = [
        f"{name} has no log (it is new, or was emptied); the other stores are used" for name in statuses.uninitialised
    ]
    return away + empty


def _away_note(store: str, why: str) -> str:
    """Say that the log is read without this store."""
    return StoreAway(f"{store} does not answer ({why}); the other stores are used").about(store)


def _kept_with_wal(cache: EntryCache | None) -> Keep:
    """Choose what a reader of WAL keeps of each entry. A cache also serves take-overs, which need all of it."""
    return Keep.WAL if cache is None and is_memory_short() else Keep.ALL


async def read_histories(reader: Reader, keyring: Keyring, found: LogState) -> dict[int, bytes]:
    """Read PostgreSQL's history file of each timeline of the log after the first. Raises Damaged or Unavailable."""
    timelines = {span.timeline for span in found.spans} | {found.timeline}
    histories = {}
    for timeline in sorted(timelines):
        if timeline_of(timeline) > 1:
            histories[timeline_of(timeline)] = await _history(reader, keyring, timeline)
    return histories


def expected_segments(extent: Extent, start: Lsn) -> Iterator[tuple[str, ...]]:
    """Yield the object keys of each segment that must exist, from the LSN ``start`` to the newest segment's end.

    Each item has the possible keys of one segment, of which one must exist. A segment at the end of a timeline has
    several: it may have been completed by the first entry of the next timeline, and then has a key of that timeline. If
    a fork is within a segment, the newer timeline's segment has all of its WAL. Timelines without segments are skipped.
    """
    size = extent.format.segment_bytes
    newest = extent.found.segment
    if newest is None:
        return
    pieces = [piece for piece in extent.pieces() if piece.timeline <= newest.timeline]
    for place, piece in enumerate(pieces):
        timelines = dict.fromkeys(each.timeline for each in pieces[place:])
        first = max(piece.start, start)
        stop = min(piece.end, newest.end)
        stop_number = -(-stop // size)  # rounded up
        for number in range(first // size, stop_number):
            last_of_all = piece.timeline == newest.timeline and number == newest.number
            if last_of_all or (number + 1) * size <= stop:
                yield tuple(object_keys.segment_key(timeline, number) for timeline in timelines)


async def _read_statuses(
    driver: Driver, stores: tuple[str, ...], clock: Clock, decisive: int, timeout_s: float
) -> StoreStatuses:
    """Find out which stores have the log by reading their ``format`` objects, and retry briefly if too few answer.

    With one store down, a single failed request to another one must not stop a recovery.
    """
    until = clock.monotonic() + timeout_s
    pause = _FORMAT_RETRY_PAUSE_S
    statuses = await driver.run(read_store_statuses(stores))
    if statuses.members:
        until = clock.monotonic() + timeout_s  # a request that timed out must not use up the time for retries
    while len(statuses.members) < decisive and statuses.silent and clock.monotonic() + pause <= until:
        await clock.sleep(pause * (0.5 + clock.random()))
        pause *= 2
        statuses = await driver.run(read_store_statuses(stores))
    return statuses


def _moved(scope: Scope, named: tuple[str, ...], now: Membership) -> Scope:
    """Return ``scope`` with the membership ``now`` that a read has found, and with only the stores that vote in it.

    ``named`` are the stores in the settings. Raises Refused if they have another store in a voter's place, and
    Unavailable if too few voting stores answer.
    """
    are_all_voters = set(named) <= set(now.stores)  # `status` leaves out a store that does not answer
    voters = named if are_all_voters else ConfiguredStores(named).known(now)
    members = tuple(store for store in scope.stores if store in voters)
    if len(members) < scope.decisive:
        raise Unavailable(
            f"too few of the log's stores ({', '.join(now.stores)}) answer: {', '.join(members) or 'none'}",
            hint="wait until the stores answer",
        )
    return replace(scope, stores=members, membership=now)


def _damage(found: LogState) -> list[str]:
    """Return a warning for each store on which reading the log has found damaged copies."""
    keys_on: dict[str, list[str]] = {}
    for store, key in found.damaged:
        keys_on.setdefault(store, []).append(key)
    warnings = []
    for store, keys in sorted(keys_on.items()):
        subject = f"{keys[0]} and {len(keys) - 1} more are" if len(keys) > 1 else f"{keys[0]} is"
        warnings.append(f"{subject} damaged on {store}: another store's copy is used")
    return warnings


def agreed_format(statuses: StoreStatuses, keyring: Keyring, decisive: int) -> Format:
    """Return the ``format`` object of the log, after checking that ``decisive`` stores have it and agree.

    Raises Unavailable if too few stores have it, NotFound if all stores answer and none has it, Refused if the stores
    have different logs, and BadInput if the keyring belongs to another log.
    """
    if len(statuses.members) < decisive:
        if statuses.silent:
            raise _too_few_answer(statuses, decisive)
        if statuses.members:
            only = ", ".join(statuses.members)
            raise Unavailable(
                f"only {only} has the log, the other stores are empty",
                hint=f"if the database is lost, recover with --from {only}; the last changes may be missing. One store "
                f"cannot fill the others, so the protection needs a new log: {NEW_LOG_PAGE}",
            )
        raise NotFound("the stores have no log of this system", hint="check the stores' urls and the [system] name")
    first = next(iter(statuses.members.values()))
    for name, other in statuses.members.items():
        if (other.log, other.key_id) != (first.log, first.key_id):
            raise Refused(
                f"{name} has the log of another database system ({other.log}, not {first.log})",
                hint="two deployments use the same location; give each its own prefix",
            )
    if first.key_id != keyring.founding:
        raise BadInput(
            f"wrong key file: its first master key is {keyring.founding}, that of the log is {first.key_id}",
            hint="use the key file that `threefold init` wrote, or the passphrase of this log",
        )
    formats = list(statuses.members.values())
    sizes = [(each.segment_bytes, each.wal_segment_bytes) for each in formats]
    most_common = max(sizes, key=sizes.count)  # the object has no checksum, so two stores overrule the third
    return formats[sizes.index(most_common)]


def _too_few_answer(statuses: StoreStatuses, decisive: int) -> Unavailable:
    """Return the error for a log that cannot be read because stores are silent. Its hint offers one that answers."""
    if statuses.members:
        known = f"only {', '.join(statuses.members)} answers with the log"
    elif statuses.uninitialised:
        known = "no store answers with the log"
    else:
        known = "no store answers"
    hint = "correct a wrong key or address, or wait until the stores answer"
    answering = [*statuses.members, *statuses.uninitialised]
    if answering:
        hint += f"; or recover from {answering[0]} alone, which may lack the last changes: --from {answering[0]}"
    total = len(answering) + len(statuses.silent)
    reasons = "; ".join(f"{name}: {why}" for name, why in statuses.silent.items())
    return TooFewStores(f"{known}, {decisive} of {total} must ({reasons})", hint=hint)


async def read_wal(
    stores: Mapping[str, ObjectStore],
    keyring: Keyring,
    clock: Clock,
    extent: Extent,
    *,
    start: Lsn,
    end: Lsn,
    note: Callable[[str], None] = lambda _: None,
    may_stop: bool = False,
) -> AsyncGenerator[tuple[int, Lsn, bytes]]:
    """Read the WAL [start, end) in order. Yields verified, contiguous pieces: (PostgreSQL's timeline, LSN, bytes).

    ``may_stop`` says that the caller may not need all of the WAL. Then only a long read fetches ahead, by one segment.

    Raises NotFound for WAL that no store has, Damaged for WAL that no store has undamaged, and Unavailable if too few
    stores answer.
    """
    if not extent.start <= start <= end <= extent.end:
        raise BadInput(f"the log contains {extent.start} to {extent.end}, not {start} to {end}")
    log = _LogBytes(stores, keyring, clock, extent, note)
    under_way: deque[asyncio.Task[bytes]] = deque()
    wanted = deque(log.parts(start, end))
    plan = deque(wanted)
    position = start
    try:
        while plan:
            while wanted and len(under_way) < _segments_at_once(position - start, may_stop=may_stop):
                under_way.append(asyncio.create_task(log.read(wanted.popleft())))
            part = plan.popleft()
            data = await under_way.popleft()
            if part.start != position or len(data) != part.end - part.start:
                raise Damaged(f"the log has a gap at {position}", hint="run `threefold verify` for a full report")
            yield timeline_of(part.timeline), part.start, data
            position = part.end
    finally:
        await cancel_and_wait(*under_way)
    if position != end:
        raise Damaged(f"the log ends at {position}, before {end}")


def _segments_at_once(read_bytes: int, *, may_stop: bool) -> int:
    """Choose how many segments to fetch at a time. Each takes three times its size while it is decrypted."""
    if is_memory_short():
        return 1
    if may_stop:
        return 1 if read_bytes < _SHORT_READ_BYTES else 2
    return _MAX_PREFETCHED_SEGMENTS


class _LogBytes:
    """Reads WAL from segments, and from the recent entries."""

    def __init__(
        self,
        stores: Mapping[str, ObjectStore],
        keyring: Keyring,
        clock: Clock,
        extent: Extent,
        note: Callable[[str], None],
    ) -> None:
        """Prepare to read the WAL that ``extent`` describes, from only the stores that the extent names."""
        self._reader = Reader({name: stores[name] for name in extent.stores}, clock, note)
        self._extent = extent
        self._keyring = keyring
        self._codec = Codec(keyring, extent.format.log)
        self._recent = effective_wal(extent.found.recent)

    def parts(self, start: Lsn, end: Lsn) -> list[Piece]:
        """Split the WAL [start, end) into pieces that `read` can take from one segment, or from the recent entries.

        The cuts are at the ends of segments and timelines, and at the start of the recent entries.
        """
        size = self._extent.format.segment_bytes
        cuts = {start, end}
        if self._recent:
            cuts.add(self._recent[0].start)
        if self._extent.single:
            cuts.update([self._extent.found.end, *(piece.end for piece in self._extent.single)])
        cuts.update(Lsn(boundary) for boundary in range(start - start % size + size, end, size))
        parts = []
        for piece in self._extent.pieces():
            inside = sorted(cut for cut in cuts | {piece.start, piece.end} if piece.start <= cut <= piece.end)
            parts += [Piece(piece.timeline, one, two) for one, two in pairwise(inside) if start <= one and two <= end]
        return parts

    async def read(self, part: Piece) -> bytes:
        """Return the WAL of one piece from `parts`: from the recent entries in memory, or else from its segment."""
        if part.start >= self._extent.found.end:
            return await self._from_single_copy(part)
        if self._recent and part.start >= self._recent[0].start:
            return _slice(self._recent, part.start, part.end)
        number = part.start // self._extent.format.segment_bytes
        # The WAL before a fork is in the old timeline's segment, if that was completed, and in the new timeline's.
        later = [piece.timeline for piece in self._extent.pieces() if piece.timeline >= part.timeline]
        for timeline in later:
            try:
                return await self._from_segment(timeline, number, part)
            except NotFound:
                if timeline == later[-1]:
                    raise
        raise NotFound(f"no segment contains {part.start}")

    async def _from_single_copy(self, part: Piece) -> bytes:
        """Download the single copy that has ``part``, and return that WAL from it."""
        single = self._extent.single
        piece = single[bisect_right(single, part.start, key=attrgetter("start")) - 1]
        wal = await read_piece(self._reader, self._keyring, piece)
        return wal[part.start - piece.start : part.end - piece.start]

    async def _from_segment(self, timeline: int, number: int, part: Piece) -> bytes:
        """Download a segment from any store that has it intact, and return the WAL of ``part`` from it."""

        async def accept(body: bytes) -> bytes:
            """Verify one store's copy of the segment, and return the wanted WAL from it. Raises Damaged."""
            header, payload = await asyncio.to_thread(self._codec.fork().open_payload, body)
            if header.kind is not ObjectKind.SEGMENT or header.timeline != timeline:
                raise Damaged("the object is not the segment of its key")
            if not header.start <= part.start <= part.end <= header.end:
                raise Damaged(f"the segment contains only {header.start} to {header.end}")
            return payload[part.start - header.start : part.end - header.start]

        return await self._reader.read(
            object_keys.segment_key(timeline, number), accept, expected_bytes=self._extent.format.segment_bytes
        )


def _slice(line: Sequence[SettledWal], start: Lsn, end: Lsn) -> bytes:
    """Return the bytes [start, end) of the consecutive pieces of WAL in ``line``."""
    parts = []
    for part in line:
        one = max(part.start, start)
        two = min(part.start + len(part.data), end)
        if one < two:
            parts.append(part.data[one - part.start : two - part.start])
    return b"".join(parts)


async def _history(reader: Reader, keyring: Keyring, timeline: int) -> bytes:
    """Read and decrypt PostgreSQL's history file of a timeline (a line, see log_parts.py).

    Raises Damaged if it is missing.
    """

    async def accept(body: bytes) -> bytes:
        """Verify and decrypt one store's copy of the history file. Raises Damaged."""
        return open_history(keyring, timeline, body)

    try:
        return await reader.read(object_keys.timeline_key(timeline), accept)
    except NotFound as error:
        # Not NotFound: callers take that for "there is no log yet", but here the log exists and is incomplete.
        raise Damaged(
            f"the history file of timeline {timeline_of(timeline)} is missing in the log: {error.message}",
            hint="run `threefold verify` for a full report",
        ) from None
