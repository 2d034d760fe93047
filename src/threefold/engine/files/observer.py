"""Notices the changes of a set, from the kernel's events or by regular scans, and stamps them."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple

from threefold.engine.files.changes import Noticed, Stamp, is_within
from threefold.engine.files.condition import Condition
from threefold.engine.files.folder import Folder
from threefold.engine.files.row_findings import RowSource
from threefold.engine.files.source import Source
from threefold.engine.files.watch import Happened, Usage, Watch
from threefold.kernel.clock import Clock
from threefold.kernel.errors import ThreefoldError
from threefold.kernel.features import FeatureGate, allow_all
from threefold.kernel.report import log_event
from threefold.storage.files.choice import Forks
from threefold.storage.files.set_stores import SetStores
from threefold.storage.files.version import microseconds

OPEN_S: Final = 10.0  # a file that stays open, or a large busy one, is stored this often
_STAYS_OPEN_S: Final = 600.0  # after its last write, in case its close was missed
_NAMED_OPEN_S: Final = 2.0  # after this, it is a gap; most files are closed sooner
_RETRY_S: Final = 60.0  # for unreadable paths
_FULL_SCAN_S: Final = 3600.0  # finds the writes without an event, as through a mapping
_BLIND_PAUSE: Final = 9  # times as long as a scan took, so that the scans for blind folders take a tenth of a core
_BLIND_S: Final = 1.0  # between two short scans while no WAL arrives
_PAUSE_AFTER_S: Final = 1.0
_DOUBT_NS: Final = 2_000_000_000  # the coarsest clock of a file system


@dataclass(frozen=True, slots=True)
class ProtectedSet:
    """``waits``: the source is a `Folder` that is watched. Otherwise it is scanned every ``scan_s``.

    ``store_all``: upload every file again at the start, because the stores have lost content. ``accept``: the setting.
    """

    stores: SetStores
    source: Source
    location: str
    waits: bool = True
    scan_s: float = 10.0
    store_all: bool = False
    gate: FeatureGate = allow_all
    accept: Sequence[str] = ()
    rows: RowSource | None = None

    @property
    def name(self) -> str:
        return self.stores.name


@dataclass(slots=True)
class Primary:
    """The primary's history, the end of the WAL that has arrived from it, and how far its clock is ahead."""

    clock: Clock
    part: int
    timeline: int
    forks: Forks
    position: int
    ahead_us: int = 0

    def now_us(self) -> int:
        return microseconds(self.clock.now()) + self.ahead_us


class _Point(NamedTuple):
    """A position in the WAL, and a time by the primary's clock."""

    position: int
    time_us: int


class _Writes(NamedTuple):
    """When a file that is still open was first and last written to. ``first_us`` is by the primary's clock."""

    first_us: int
    first: float
    last: float


class Observer:
    """``position``: what had arrived when the queue was last empty.

    ``is_partly_scanned``: too many folders have no watch, so commits do not wait for their scan.
    """

    def __init__(self, protected: ProtectedSet, primary: Primary, condition: Condition) -> None:
        self.noticed = Noticed()
        self.position = primary.position
        self.scan_seconds = 0.0
        self.is_partly_scanned = False
        self.usage = Usage()
        self._set = protected
        self._primary = primary
        self._clock = primary.clock
        self._condition = condition
        self._watch: Watch | None = None
        self._held = Noticed()  # during a pause
        self._paused_at: float | None = None
        self._deferred: dict[bytes, tuple[Stamp, float]] = {}  # the changes of open and busy files, and since when
        self._open: dict[bytes, _Writes] = {}
        self._collected_us = 0
        self._doubt_ns = 0
        self._scan_began = self._next_blind = 0.0
        self._scan_start = self._scanned_to = _Point(0, 0)  # of the last scan, and of the last finished one
        self._next_scan = self._next_retry = float("inf")

    @property
    def complete_to(self) -> Stamp:
        """The earliest stamp that a change can have which has not been noticed."""
        if not self._set.waits:
            return Stamp(*self._scanned_to)
        watched = Stamp(*self._scanned_to) if self.is_partly_scanned else Stamp(self.position, self._collected_us)
        return min([watched, *self._held.stamps()])

    def begin(self, complete_to: Stamp, last_change_ns: int, on_event: Callable[[], None]) -> int:
        """Begin with a scan, and return its time. ``on_event`` has to call `collect`. Raises ThreefoldError."""
        if self._set.waits and isinstance(self._set.source, Folder):
            self._watch = Watch(self._set.source)
            asyncio.get_running_loop().add_reader(self._watch.fileno(), on_event)
        self._scanned_to, self._doubt_ns = _Point(*complete_to[:2]), last_change_ns - _DOUBT_NS
        self._next_retry = self._clock.monotonic() + _RETRY_S
        self._request_scan(self.noticed)
        return self._scan_start.time_us

    def close(self) -> None:
        watch, self._watch = self._watch, None
        if watch:
            asyncio.get_running_loop().remove_reader(watch.fileno())
            watch.close()

    def pause(self) -> None:
        self.collect_all()
        self._paused_at = self._clock.monotonic() + _PAUSE_AFTER_S
        if not self._set.waits or self.is_partly_scanned:
            self._request_scan(self.noticed)
        while self._deferred:  # a planned switch waits until everything is stored
            path, (stamp, _) = self._deferred.popitem()
            self.noticed.add(path, stamp.unwatched())

    def resume(self) -> None:
        self._paused_at = None
        for path, stamp in self._held.paths.items():
            self.noticed.add(path, stamp)
        for path, stamp in self._held.trees.items():
            self.noticed.add_tree(path, stamp)
        self._held = Noticed()

    def collect(self) -> None:
        """Empty the kernel's queue, and only then take over the primary's position."""
        watch, position = self._watch, self._primary.position
        if watch is not None:
            began_us, events = self._primary.now_us(), watch.read()
            if not watch.has_blind:
                self._collected_us = began_us
            elif position > self.position or self._clock.monotonic() >= self._next_blind:
                self._collected_us, self._next_blind = began_us, self._clock.monotonic() + _BLIND_S
                events += [(path, Happened.TREE) for path in self._awaited_blind(watch)]
            if events:
                paused = self._is_paused()
                stamp = Stamp(self.position, self._primary.now_us())
                stamp = stamp.unwatched() if paused else stamp
                for path, happened in events:
                    self._note(self._held if paused else self.noticed, path, happened, stamp)
        self.position = position

    def collect_all(self) -> None:
        """Collect, and also look at the folders without a watch, although no WAL has arrived."""
        self._next_blind = 0.0
        self.collect()

    def tick(self, *, scanning: bool) -> None:
        """Raises ThreefoldError if the set can no longer be watched."""
        if self._watch is not None and self._watch.remote:
            raise ThreefoldError(f"{self._set.location} is now on {self._watch.remote}, which cannot be watched")
        if scanning and self._set.scan_s + (took := self._clock.monotonic() - self._scan_began) > self.scan_seconds:
            self._measure(took)
        for path in self._deferred.keys() - self._open.keys() - self._condition.busy.deferred:  # no gap names it now
            (self._held if self._is_paused() else self.noticed).add(path, self._deferred.pop(path)[0].unwatched())
        if not self._set.waits and self._clock.monotonic() >= self._next_scan and not (scanning or self._is_paused()):
            self._request_scan(self.noticed)

    def take(self) -> tuple[Noticed, int]:
        """What was noticed, and the ctime from which on a file may have changed again without a trace."""
        taken, self.noticed = self.noticed, Noticed()
        doubt_ns = self._doubt_ns
        if not self._is_paused():
            self._doubt_ns = microseconds(self._clock.now()) * 1000 - _DOUBT_NS
        return taken, doubt_ns

    def scanned(self, seconds: float) -> None:
        """A scan of the whole set has ended."""
        self._scanned_to = self._scan_start
        pause = _FULL_SCAN_S if self._set.waits else self._set.scan_s
        if self._watch is not None:
            self.is_partly_scanned = self._watch.few_blind() is None
            self._review_usage(self._watch)
            if self.is_partly_scanned:
                self._watch.spare_watches()
                pause = min(max(self._set.scan_s, _BLIND_PAUSE * seconds), pause)
        self._next_scan = self._clock.monotonic() + pause
        self._measure(seconds)

    def review_watches(self) -> None:
        """Compare the watches with their limit, which the administrator may have changed."""
        if self._watch is not None:
            self._review_usage(self._watch)

    def forget_gone_folders(self) -> None:
        """Stop counting the deleted folders as blind. Blocks."""
        if watch := self._watch:
            watch.forget_gone()

    def _review_usage(self, watch: Watch) -> None:
        usage = watch.usage()
        usage = usage._replace(advice="") if self.is_partly_scanned else usage
        if usage.advice and not self.usage.advice:
            log_event(usage.advice, level="warning", set=self._set.name)
        if usage.has_fanotify and not self.usage.has_fanotify:
            log_event("the set has many folders, so fanotify watches their file system", set=self._set.name)
        self.usage = usage

    def _awaited_blind(self, watch: Watch) -> list[bytes]:
        """The folders without a watch that a commit waits for: all if they are few, otherwise none."""
        if not self.is_partly_scanned and (blind := watch.few_blind()) is not None:
            return blind
        if not self.is_partly_scanned:
            self.is_partly_scanned = True
            self.scan_soon()
        return []

    def _measure(self, seconds: float) -> None:
        """A change can just miss one scan, and be found at the end of the next."""
        measured = self._set.scan_s + 2 * seconds
        # Small differences are left out, because a new value costs a beacon.
        if not self._set.waits and not measured <= self.scan_seconds <= 2 * measured + 1:
            self.scan_seconds = round(1.2 * measured + 0.5, 1)

    def take_unannounced(self, *, scan: bool) -> Noticed:
        """Of a watched set: the paths that were unreadable, and with ``scan`` rarely everything."""
        found, now = Noticed(), self._clock.monotonic()
        if self._watch is None or self._is_paused():
            return found
        if now >= self._next_retry:
            self._next_retry = now + _RETRY_S
            for path, (change, _) in self._condition.unreadable.items():
                found.add_tree(path, change.stamp)
        if scan and now >= self._next_scan:
            self._request_scan(found)
        return found

    def take_deferred(self) -> Noticed:
        """The open and the busy files that are due to be stored."""
        found, now = Noticed(), self._clock.monotonic()
        self._open = {path: writes for path, writes in self._open.items() if now - writes.last < _STAYS_OPEN_S}
        for path in [path for path, (_, since) in self._deferred.items() if now - since >= OPEN_S]:
            (self._held if self._is_paused() else found).add(path, self._deferred.pop(path)[0].unwatched())
            if (writes := self._open.get(path)) and writes.first == writes.last:
                del self._open[path]  # truncate(2) and a change of the mtime are single writes that no close follows
        return found

    def defer(self, path: bytes, stamp: Stamp) -> None:
        """Store a change later, without making commits wait for it."""
        self._deferred.setdefault(path, (stamp, self._clock.monotonic()))

    def still_open(self) -> dict[bytes, int]:
        """The files that are written to and stay open, each with the time of its first write."""
        now = self._clock.monotonic()
        return {path: writes.first_us for path, writes in self._open.items() if now - writes.first >= _NAMED_OPEN_S}

    def scan_soon(self) -> None:
        self._next_scan = min(self._next_scan, self._clock.monotonic())

    def _is_paused(self) -> bool:
        return self._paused_at is not None and self._clock.monotonic() >= self._paused_at

    def _request_scan(self, into: Noticed) -> None:
        self._scan_start, self._scan_began = _Point(self.position, self._primary.now_us()), self._clock.monotonic()
        into.add_tree(b"", Stamp(self._scanned_to.position, self._scan_start.time_us, False, self._scanned_to.time_us))
        self._next_scan = self._clock.monotonic() + (_FULL_SCAN_S if self._set.waits else self._set.scan_s)

    def _note(self, into: Noticed, path: bytes, happened: Happened, stamp: Stamp) -> None:
        if happened is Happened.WRITTEN:
            into.note_write(path)
            self.defer(path, stamp)
            now = self._clock.monotonic()
            self._open[path] = (self._open.get(path) or _Writes(stamp.at_us, now, now))._replace(last=now)
        elif happened is Happened.TREE or (happened is Happened.ATTRIBUTES and path in self._condition.unreadable):
            into.add_tree(path, stamp)
            # The close of such a file has another path now, or was lost. Its next write notes it again.
            self._open = {each: writes for each, writes in self._open.items() if not is_within(each, {path})}
        elif path in self._condition.busy.deferred and self._paused_at is None:
            self._open.pop(path, None)
            self.defer(path, stamp)
        elif happened is Happened.CLOSED:
            self._open.pop(path, None)
            self._deferred.pop(path, None)
            into.add(path, stamp)
        elif path not in self._deferred:
            into.add(path, stamp, created=happened is Happened.CREATED)
