"""Notices the changes of a set, from the kernel's events or by regular scans, and stamps them."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from threefold.engine.files.changes import Noticed, Stamp
from threefold.engine.files.condition import Condition
from threefold.engine.files.folder import Folder
from threefold.engine.files.source import Source
from threefold.engine.files.watch import Happened, Watch
from threefold.kernel.clock import Clock
from threefold.kernel.errors import ThreefoldError
from threefold.kernel.features import FeatureGate, allow_all
from threefold.storage.files.choice import Forks
from threefold.storage.files.set_stores import SetStores
from threefold.storage.files.version import microseconds

OPEN_S: Final = 10.0  # a file that stays open is stored this often
_NAMED_OPEN_S: Final = 2.0  # after this, the stores get its name; most files are closed sooner
_RETRY_S: Final = 60.0  # for unreadable paths
_FULL_SCAN_S: Final = 3600.0  # finds writes through a mapping, or through another hard link
_PAUSE_AFTER_S: Final = 1.0
_DOUBT_NS: Final = 2_000_000_000  # the coarsest clock of a file system


@dataclass(frozen=True, slots=True)
class ProtectedSet:
    """``waits``: the source is a `Folder` that is watched. Otherwise it is scanned every ``scan_s``.

    ``store_all``: upload every file again at the start, because the stores have lost content.
    """

    stores: SetStores
    source: Source
    location: str
    waits: bool = True
    scan_s: float = 10.0
    store_all: bool = False
    gate: FeatureGate = allow_all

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


class Observer:
    """``position``: what had arrived when the queue was last empty."""

    def __init__(self, protected: ProtectedSet, primary: Primary, condition: Condition) -> None:
        self.noticed = Noticed()
        self.position = primary.position
        self.scan_seconds = 0.0
        self._set = protected
        self._primary = primary
        self._clock = primary.clock
        self._condition = condition
        self._watch: Watch | None = None
        self._held = Noticed()  # during a pause
        self._paused_at: float | None = None
        self._open: dict[bytes, tuple[Stamp, float]] = {}
        self._stored_open: dict[bytes, float] = {}  # when each was last stored
        self._doubt_ns = 0
        self._scan_began = 0.0
        self._scan_position = self._scanned_to = 0  # at the start of the last scan, and of the last finished one
        self._next_scan = self._next_retry = float("inf")

    @property
    def complete_to(self) -> int:
        """Every change from before this position has been noticed."""
        if not self._set.waits:
            return self._scanned_to
        return min((each.after for each in self._held.stamps()), default=self.position)

    def begin(self, complete_to: int, last_change_ns: int, on_event: Callable[[], None]) -> None:
        """Begin with a scan. ``on_event`` has to call `collect`. Raises ThreefoldError."""
        if self._set.waits and isinstance(self._set.source, Folder):
            self._watch = Watch(self._set.source)
            asyncio.get_running_loop().add_reader(self._watch.fileno(), on_event)
        self._scanned_to, self._doubt_ns = complete_to, last_change_ns - _DOUBT_NS
        self._next_retry = self._clock.monotonic() + _RETRY_S
        self._request_scan(self.noticed)

    def close(self) -> None:
        watch, self._watch = self._watch, None
        if watch:
            asyncio.get_running_loop().remove_reader(watch.fileno())
            watch.close()

    def root_exists(self) -> bool:
        source = self._set.source
        return not isinstance(source, Folder) or source.identity() is not None

    def pause(self) -> None:
        self._paused_at = self._clock.monotonic() + _PAUSE_AFTER_S
        if not self._set.waits:
            self._request_scan(self.noticed)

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
            events = watch.read()
            if watch.blind and position > self.position:
                events += [(path, Happened.TREE) for path in watch.take_blind()]
            if events:
                paused = self._is_paused()
                stamp = Stamp(self.position, self._primary.now_us(), watched=not paused)
                for path, happened in events:
                    self._note(self._held if paused else self.noticed, path, happened, stamp)
        self.position = position

    def tick(self, *, scanning: bool) -> None:
        """Raises ThreefoldError if the set can no longer be watched."""
        if self._watch is not None and self._watch.remote:
            raise ThreefoldError(f"{self._set.location} is now on {self._watch.remote}, which cannot be watched")
        if scanning and self._set.scan_s + (took := self._clock.monotonic() - self._scan_began) > self.scan_seconds:
            self._measure(took)
        if self._watch is not None and not scanning and not self.noticed:
            self._condition.blind_folders = len(self._watch.blind)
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
        self._scanned_to = self._scan_position
        self._next_scan = self._clock.monotonic() + (_FULL_SCAN_S if self._set.waits else self._set.scan_s)
        self._measure(seconds)

    def _measure(self, seconds: float) -> None:
        """A change can just miss one scan, and be found at the end of the next."""
        measured = self._set.scan_s + 2 * seconds
        # Small differences are left out, because a new value costs a beacon.
        if not self._set.waits and not measured <= self.scan_seconds <= 2 * measured + 1:
            self.scan_seconds = round(1.2 * measured + 0.5, 1)

    def take_unannounced(self, *, scan: bool) -> Noticed:
        """Of a watched set: files that stay open, those that were unreadable, and with ``scan`` rarely everything."""
        found, now = Noticed(), self._clock.monotonic()
        if self._watch is None or self._is_paused():
            return found
        for path in [path for path, (_, since) in self._open.items() if now - since >= OPEN_S]:
            found.add(path, self._open.pop(path)[0]._replace(watched=False))
            self._stored_open[path] = now
        self._stored_open = {path: at for path, at in self._stored_open.items() if now - at < OPEN_S}
        if now >= self._next_retry:
            self._next_retry = now + _RETRY_S
            for path, (change, _) in self._condition.unreadable.items():
                found.add_tree(path, change.stamp)
        if scan and now >= self._next_scan:
            self._request_scan(found)
            self.scanned(0)
        return found

    def still_open(self) -> set[bytes]:
        """The files whose last writes the stores may lack. One that is written all the time stays among them."""
        now = self._clock.monotonic()
        return {path for path, (_, since) in self._open.items() if now - since >= _NAMED_OPEN_S} | {*self._stored_open}

    def scan_soon(self) -> None:
        self._next_scan = min(self._next_scan, self._clock.monotonic())

    def _is_paused(self) -> bool:
        return self._paused_at is not None and self._clock.monotonic() >= self._paused_at

    def _request_scan(self, into: Noticed) -> None:
        into.add_tree(b"", Stamp(self._scanned_to, self._primary.now_us(), watched=False))
        self._scan_position, self._scan_began = self.position, self._clock.monotonic()
        self._next_scan = self._clock.monotonic() + (_FULL_SCAN_S if self._set.waits else self._set.scan_s)

    def _note(self, into: Noticed, path: bytes, happened: Happened, stamp: Stamp) -> None:
        if happened is Happened.WRITTEN:
            into.is_open(path)
            self._open.setdefault(path, (stamp, self._clock.monotonic()))
        elif happened is Happened.TREE or (happened is Happened.ATTRIBUTES and path in self._condition.unreadable):
            into.add_tree(path, stamp)
        elif happened is Happened.CLOSED:
            self._open.pop(path, None)
            self._stored_open.pop(path, None)
            into.add(path, stamp)
        elif path not in self._open:
            into.add(path, stamp, created=happened is Happened.CREATED)
