"""Notices the changes of a set, from the kernel's events or by regular scans, and stamps them.

A `Stamp` has the WAL position after which a change happened. A recovery chooses versions by it, so it must never be too
high (storage/files/choice.py). An event therefore gets the position that had arrived when the kernel's queue was last
empty. For example, the queue was empty at 700, WAL arrives up to 900, and the queue then has a close: its stamp is 700.
A scan's changes get the position at which the previous finished scan began.

Commits wait for the changes in `Observer.noticed`. A write to a file that stays open joins them when WAL arrives, so
the file counts with what it has. Until then the change is *deferred*, as are all changes of a busy file.
While the agent is *paused*, because its connection has ended, changes are held back.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from math import inf
from pathlib import Path
from typing import Final, NamedTuple

from threefold.kernel.clock import Clock
from threefold.kernel.errors import ThreefoldError
from threefold.kernel.features import FeatureGate, allow_all
from threefold.kernel.report import log_event
from threefold.protect.files.reporting.set_observations import SetObservations
from threefold.protect.files.rows.row_findings import RowSource
from threefold.protect.files.sources.file_source import FileSource
from threefold.protect.files.sources.folder_source import FolderSource
from threefold.protect.files.sources.path_changes import Noticed, Stamp, is_within
from threefold.protect.files.watching.event_watch import Happened, Usage, Watch
from threefold.storage.files.choice import Forks, RecoveryRecord
from threefold.storage.files.file_version import microseconds
from threefold.storage.files.set_stores import SetStores

OPEN_S: Final = 10.0  # a deferred change is stored after this time
_STAYS_OPEN_S: Final = 600.0  # a file counts as open this long after its last write, in case its close was missed
_NAMED_OPEN_S: Final = 2.0  # a recovery names a file that was open for longer; most files are closed sooner
_EARLY_S: Final = 1.0  # a file that is written for longer is sent meanwhile
_RETRY_S: Final = 60.0  # between two attempts to read the unreadable paths
_FULL_SCAN_S: Final = 3600.0  # finds the writes without an event, as through a mapping
_BLIND_PAUSE: Final = 9  # times as long as a scan took, so that the scans for blind folders take a tenth of a core
_BLIND_S: Final = 1.0  # between two short scans while no WAL arrives
_PAUSE_AFTER_S: Final = 1.0
_DOUBT_NS: Final = 2_000_000_000  # the coarsest clock of a file system


@dataclass(frozen=True, slots=True)
class ProtectedSet:
    """A set as the agent gets it from the settings: where its files are read, where they are stored, and how.

    ``location`` is its path or URL for messages. With ``waits``, the source is a `FolderSource` that is watched, and
    commits wait for its files. Otherwise it is scanned every ``scan_s``. ``store_all`` uploads every file again at the
    start, because the stores have lost content. ``gate`` says whether a newer format may be written. ``accept`` is the
    setting that lists the accepted gaps. ``rows`` has the query that names the files of the rows, if there is one.
    With ``heals``, content that all stores have lost is sent again (healer.py). ``lacking`` is where a recovery lists
    the files that rows lacked. ``max_wait_s`` is the setting `max_wait`.
    """

    stores: SetStores
    source: FileSource
    location: str
    waits: bool = True
    scan_s: float = 10.0
    store_all: bool = False
    gate: FeatureGate = allow_all
    accept: Sequence[str] = ()
    rows: RowSource | None = None
    heals: bool = False
    lacking: Path | None = None
    max_wait_s: float = inf

    @property
    def name(self) -> str:
        """Return the name of the set of files, under which the stores keep it."""
        return self.stores.name


@dataclass(slots=True)
class ObservedPrimary:
    """What the agent knows of the primary: its history, its WAL position and its clock.

    ``part``, ``timeline`` and ``forks`` identify the history. ``position`` is the end of the WAL that has arrived.
    ``ahead_us`` is how far the primary's clock is ahead of this host's ``clock``.
    """

    clock: Clock
    part: int
    timeline: int
    forks: Forks
    position: int
    ahead_us: int = 0
    recoveries: tuple[RecoveryRecord, ...] = ()  # those that the history file of the timeline records

    def now_us(self) -> int:
        """Return the present time by the primary's clock, in microseconds since 1970."""
        return microseconds(self.clock.now()) + self.ahead_us


class _Point(NamedTuple):
    """A position in the WAL, and a time by the primary's clock."""

    position: int
    time_us: int


class _Writes(NamedTuple):
    """When a file that is still open was first and last written to. ``after`` is the first one's position."""

    after: int
    first: float
    last: float


class Observer:
    """Collects the changes of one set in ``noticed``, each with its stamp, until the keeper takes them.

    ``position`` is the end of the WAL that had arrived when the kernel's queue was last empty. ``scan_seconds`` is the
    time within which a scanned set's change is stored. ``is_partly_scanned`` means that too many folders have no watch,
    so commits do not wait for their scan. ``usage`` describes the watches for the status.
    """

    def __init__(self, protected: ProtectedSet, primary: ObservedPrimary, condition: SetObservations) -> None:
        """Start at the primary's current WAL position with no changes noticed. No folder is watched yet."""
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
        self._held = Noticed()  # the changes that are held back during a pause
        self._paused_at: float | None = None
        self._deferred: dict[bytes, tuple[Stamp, float]] = {}  # the changes of open and busy files, and since when
        self._open: dict[bytes, _Writes] = {}
        self._uncounted: dict[bytes, Stamp] = {}  # the open files that were written since WAL last arrived
        self._written: list[set[bytes]] = []  # those of `watching_writes`
        self._collected_us = 0
        self._doubt_ns = 0
        self._scan_began = self._next_blind = 0.0
        self._scan_start = self._scanned_to = _Point(0, 0)  # where the last scan began, and the last finished one
        self._next_scan = self._next_retry = float("inf")

    @property
    def complete_to(self) -> Stamp:
        """Return the position and the time up to which every change of the set has been noticed.

        A change that is still unknown, or that a pause holds back, cannot get an earlier stamp.
        """
        if not self._set.waits:
            return Stamp(*self._scanned_to)
        watched = Stamp(self.position, self._collected_us)
        if self.is_partly_scanned:  # in the folders without a watch, only a scan notices a change
            watched = Stamp(*self._scanned_to)
        return min([watched, *self._held.stamps()])

    def begin(self, complete_to: Stamp, last_change_ns: int, on_event: Callable[[], None]) -> int:
        """Start watching the set, request the first scan, and return that scan's time by the primary's clock.

        ``complete_to`` says how far the earlier runs have stored every change, and ``last_change_ns`` is the newest
        ctime that they have stored. ``on_event`` is called when the kernel has events, and has to call `collect`.
        Raises ThreefoldError if the set cannot be watched.
        """
        if self._set.waits and isinstance(self._set.source, FolderSource):
            self._watch = Watch(self._set.source)
            asyncio.get_running_loop().add_reader(self._watch.fileno(), on_event)
        self._scanned_to = _Point(*complete_to[:2])
        self._doubt_ns = last_change_ns - _DOUBT_NS
        self._next_retry = self._clock.monotonic() + _RETRY_S
        self._request_scan(self.noticed)
        return self._scan_start.time_us

    def close(self) -> None:
        """Stop watching the set, and release the kernel's watches."""
        watch = self._watch
        self._watch = None
        if watch:
            asyncio.get_running_loop().remove_reader(watch.fileno())
            watch.close()

    def pause(self) -> None:
        """Prepare for the time without a connection: changes from `_PAUSE_AFTER_S` on are held back until `resume`.

        Everything earlier is handed to the keeper: the queued events, the deferred files, and a last scan if the set is
        not fully watched.
        """
        self.collect_all()
        self._paused_at = self._clock.monotonic() + _PAUSE_AFTER_S
        if not self._set.waits or self.is_partly_scanned:
            self._request_scan(self.noticed)
        while self._deferred:  # a planned switch waits until everything is stored
            path, (stamp, _) = self._deferred.popitem()
            self.noticed.add(path, stamp.unwatched())

    def resume(self) -> None:
        """End the pause, and hand the changes that it has held back to the keeper, in ``noticed``."""
        self._paused_at = None
        for path, stamp in self._held.paths.items():
            self.noticed.add(path, stamp)
        for path, stamp in self._held.trees.items():
            self.noticed.add_tree(path, stamp)
        self._held = Noticed()

    def collect(self) -> None:
        """Empty the kernel's queue into the noticed changes, and only then take over the primary's position.

        The events get the previous position as their stamp. If a few folders have no watch, a scan of them is noticed
        too, whenever WAL has arrived, and otherwise every `_BLIND_S`.
        """
        watch = self._watch
        # The position is read before the queue: a file that was closed before a commit up to it has its event there.
        position = self._primary.position
        if watch is not None:
            began_us = self._primary.now_us()
            events = watch.read()
            if not watch.has_blind:
                self._collected_us = began_us
            elif position > self.position or self._clock.monotonic() >= self._next_blind:
                self._collected_us = began_us
                self._next_blind = self._clock.monotonic() + _BLIND_S
                events += [(path, Happened.TREE) for path in self._awaited_blind(watch)]
            if events:
                self._note_all(events)
        while self._uncounted and position > self.position:  # a commit may have followed these writes
            path, stamp = self._uncounted.popitem()
            self._deferred.pop(path, None)
            self.noticed.add(path, stamp)
        self.position = position

    def _note_all(self, events: Sequence[tuple[bytes, Happened]]) -> None:
        """Stamp events with the position at which the queue was last empty, and sort each of them."""
        is_paused = self._is_paused()
        stamp = Stamp(self.position, self._primary.now_us())
        into = self.noticed
        if is_paused:  # the file is read only after the pause, and may have changed again by then
            stamp = stamp.unwatched()
            into = self._held
        for path, happened in events:
            self._note(into, path, happened, stamp)

    def collect_all(self) -> None:
        """Collect the kernel's events, and also request a scan of the few folders without a watch, even without WAL."""
        self._next_blind = 0.0
        self.collect()

    def tick(self, *, scanning: bool) -> None:
        """Do the observer's timed work, above all requesting the next scan of a scanned set when it is due.

        A deferred file that is no longer open or busy becomes a noticed change. ``scanning`` says that a round is
        running. Raises ThreefoldError if the set can no longer be watched.
        """
        if self._watch is not None and self._watch.remote:
            raise ThreefoldError(f"{self._set.location} is now on {self._watch.remote}, which cannot be watched")
        if scanning:
            took = self._clock.monotonic() - self._scan_began
            if self._set.scan_s + took > self.scan_seconds:
                self._measure(took)
        for path in self._deferred.keys() - self._open.keys() - self._condition.busy.deferred:  # no gap names it now
            self._end_deferral(path, self.noticed)
        is_scan_due = not self._set.waits and self._clock.monotonic() >= self._next_scan
        if is_scan_due and not scanning and not self._is_paused():
            self._request_scan(self.noticed)

    def _end_deferral(self, path: bytes, into: Noticed) -> None:
        """Move the deferred change of a path to ``into``, or hold it back during a pause."""
        if self._is_paused():
            into = self._held
        stamp, _ = self._deferred.pop(path)
        into.add(path, stamp.unwatched())  # the stamp is that of the first write, and later ones may have followed

    def take(self) -> tuple[Noticed, int]:
        """Hand the noticed changes over to a round, together with the ctime from which on a scan must read a file.

        A file that changed so shortly before the previous round may have changed again within the same tick of the file
        system's clock, so its status proves nothing.
        """
        taken = self.noticed
        self.noticed = Noticed()
        doubt_ns = self._doubt_ns
        if not self._is_paused():
            self._doubt_ns = microseconds(self._clock.now()) * 1000 - _DOUBT_NS
        return taken, doubt_ns

    def scanned(self, seconds: float) -> None:
        """Note that a scan of the whole set has ended after ``seconds``, and schedule the next one.

        It also decides again whether the folders without a watch are too many for commits to wait for their scan.
        """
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
        """Update ``usage`` from the present limit of inotify watches, which the administrator may have changed."""
        if self._watch is not None:
            self._review_usage(self._watch)

    def forget_gone_folders(self) -> None:
        """Stop counting deleted folders among those that lack a watch. Blocks."""
        if watch := self._watch:
            watch.forget_gone()

    def _review_usage(self, watch: Watch) -> None:
        """Update ``usage``, and log once when the limit of watches comes near, or when fanotify takes over."""
        usage = watch.usage()
        if self.is_partly_scanned:
            usage = usage._replace(advice="")
        if usage.advice and not self.usage.advice:
            log_event(usage.advice, level="warning", set=self._set.name)
        if usage.has_fanotify and not self.usage.has_fanotify:
            log_event("the set has many folders, so fanotify watches their file system", set=self._set.name)
        self.usage = usage

    def _awaited_blind(self, watch: Watch) -> list[bytes]:
        """Return the folders without a watch whose scan a commit waits for: all if they are few, otherwise none.

        In the second case, the set becomes partly scanned, and a scan in the background is requested.
        """
        if self.is_partly_scanned:
            return []
        blind = watch.few_blind()
        if blind is not None:
            return blind
        self.is_partly_scanned = True
        self.scan_soon()
        return []

    def _measure(self, seconds: float) -> None:
        """Update ``scan_seconds`` of a scanned set from the ``seconds`` that a scan has taken.

        A change can just miss one scan, and be found at the end of the next. So the estimate is the pause and two
        scans, with a margin.
        """
        measured = self._set.scan_s + 2 * seconds
        # Small differences are left out, because a new value costs a beacon.
        if not self._set.waits and not measured <= self.scan_seconds <= 2 * measured + 1:
            self.scan_seconds = round(1.2 * measured + 0.5, 1)

    def take_unannounced(self, *, scan: bool) -> Noticed:
        """Return the paths of a watched set that are due for a comparison although no event has named them.

        These are the unreadable paths, every `_RETRY_S`. With ``scan``, it is also the whole set when its next scan is
        due. The result is empty during a pause.
        """
        found = Noticed()
        now = self._clock.monotonic()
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
        """Hand over the open and the busy files whose changes have waited for `OPEN_S`, so that they are stored.

        During a pause, these changes are held back instead.
        """
        found = Noticed()
        now = self._clock.monotonic()
        for path in [path for path, writes in self._open.items() if now - writes.last >= _STAYS_OPEN_S]:
            del self._open[path]  # truncate(2) and a change of the mtime are writes that no close follows
            self.defer(path, Stamp(self.position, self._primary.now_us()))
        due = [path for path, (_, since) in self._deferred.items() if now - since >= OPEN_S]
        for path in due:
            self._end_deferral(path, found)
        return found

    def being_written(self) -> Noticed:
        """Return the open files whose changes have waited for `_EARLY_S`, so that a large one can be sent early."""
        found = Noticed()
        now = self._clock.monotonic()
        for path, (stamp, since) in self._deferred.items():
            if path in self._open and now - since >= _EARLY_S and not self._is_paused():
                found.add(path, stamp.unwatched())
        return found

    @contextmanager
    def watching_writes(self) -> Iterator[set[bytes]]:
        """Provide the set of the open files, which each file joins whose write is collected within the context."""
        written = set(self._open)
        self._written.append(written)
        try:
            yield written
        finally:
            self._written = [other for other in self._written if other is not written]

    def is_open(self, path: bytes) -> bool:
        """Return whether a file was written to, and has not been closed since."""
        return path in self._open

    def defer(self, path: bytes, stamp: Stamp) -> None:
        """Note a change that is stored later, without making commits wait. A path keeps its first stamp."""
        self._deferred.setdefault(path, (stamp, self._clock.monotonic()))

    def still_open(self) -> list[bytes]:
        """Return the files that have stayed open for `_NAMED_OPEN_S` after a write."""
        now = self._clock.monotonic()
        return [path for path, writes in self._open.items() if now - writes.first >= _NAMED_OPEN_S]

    def scan_soon(self) -> None:
        """Make the next scan of the whole set due immediately."""
        self._next_scan = min(self._next_scan, self._clock.monotonic())

    def _is_paused(self) -> bool:
        """Return whether changes are held back, because the connection has been gone for `_PAUSE_AFTER_S`."""
        return self._paused_at is not None and self._clock.monotonic() >= self._paused_at

    def _request_scan(self, into: Noticed) -> None:
        """Add the whole set to ``into`` as a tree to compare, and note when this scan begins.

        Its changes can have happened at any time since the start of the last finished scan, so they get that position.
        """
        self._scan_start = _Point(self.position, self._primary.now_us())
        self._scan_began = self._clock.monotonic()
        previous = self._scanned_to
        into.add_tree(b"", Stamp(previous.position, self._scan_start.time_us, watched=False, since_us=previous.time_us))
        pause = _FULL_SCAN_S if self._set.waits else self._set.scan_s
        self._next_scan = self._clock.monotonic() + pause

    def _note(self, into: Noticed, path: bytes, happened: Happened, stamp: Stamp) -> None:
        """Sort one event of the kernel: add its path to the changes ``into``, or defer it so that commits do not wait.

        A write to a file that is still open is deferred until WAL arrives, or the file is closed or due. A change of a
        busy file is deferred until it is due, except after the connection has ended. An event for a whole tree requests
        its comparison.
        """
        is_busy = path in self._condition.busy.deferred and self._paused_at is None
        writes = self._open.get(path)
        if happened is Happened.CLOSED and writes and writes.after < stamp.after:
            is_busy = False  # a slow upload looks like a log until it is closed
            if self._clock.monotonic() - writes.first >= _NAMED_OPEN_S:
                self._condition.busy.forget(path)
        if happened is Happened.WRITTEN:
            into.note_write(path)
            self.defer(path, stamp)
            now = self._clock.monotonic()
            self._open[path] = (writes or _Writes(stamp.after, now, now))._replace(last=now)
            if not is_busy:
                self._uncounted.setdefault(path, stamp)
            for written in self._written:
                written.add(path)
        elif happened is Happened.TREE or (happened is Happened.ATTRIBUTES and path in self._condition.unreadable):
            into.add_tree(path, stamp)
            # The close of such a file has another path now, or was lost. Its next write notes it again.
            self._open = {each: writes for each, writes in self._open.items() if not is_within(each, {path})}
        elif is_busy:
            self._open.pop(path, None)
            self.defer(path, stamp)
        elif happened is Happened.CLOSED:
            self._open.pop(path, None)
            self._deferred.pop(path, None)
            self._uncounted.pop(path, None)
            into.add(path, stamp)
        elif path not in self._deferred:
            into.add(path, stamp, created=happened is Happened.CREATED)
