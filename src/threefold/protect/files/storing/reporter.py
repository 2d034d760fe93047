"""Describes the state of one set: for the agent's beacon, and for the entries of the set's journal.

It only reads what the keeper's parts know. Nothing here decides which WAL position is confirmed (keeper.py does).
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from itertools import islice
from typing import Final

from threefold.kernel.errors import Unavailable
from threefold.kernel.output import words
from threefold.kernel.output.finding import Finding
from threefold.kernel.parsing.time_text import iso
from threefold.protect.files.reporting.gaps import ObservedSet
from threefold.protect.files.reporting.set_observations import SetObservations
from threefold.protect.files.sources.folder_source import FolderSource
from threefold.protect.files.sources.path_changes import MAX_NAMED, PathChange, unstored_paths
from threefold.protect.files.storing.absent_files import Absence
from threefold.protect.files.storing.change_intake import ChangeBacklog
from threefold.protect.files.storing.recorder import JournalRecorder
from threefold.protect.files.watching.observer import ObservedPrimary, Observer, ProtectedSet
from threefold.protect.reports.files_beacon import SetStatus, files_failure
from threefold.storage.files.file_version import shown, time_of
from threefold.storage.files.set_objects import Unstored
from threefold.storage.stores.copy_order import are_arriving

_STALLED_S: Final = 10.0


class Reporter:
    """Collects the figures, the gaps and the unstored paths of a set from the parts of one `Keeper`."""

    def __init__(
        self,
        protected: ProtectedSet,
        primary: ObservedPrimary,
        condition: SetObservations,
        observer: Observer,
        backlog: ChangeBacklog,
    ) -> None:
        self._set = protected
        self._primary = primary
        self._clock = protected.stores.clock
        self._condition = condition
        self._observer = observer
        self._backlog = backlog

    def status(
        self,
        recorder: JournalRecorder | None,
        absence: Absence | None,
        from_backlog: Sequence[PathChange],
        *,
        starting: bool,
        first_copy: bool,
        store_seconds: float,
    ) -> SetStatus:
        """Return the set's part of the agent's beacon, which `threefold status` shows.

        ``recorder`` and ``absence`` are None until the run has begun, and a bucket has no ``absence``. ``from_backlog``
        has the changes of the backlog that are being stored; the first three are named as examples.
        """
        condition, backlog, gaps = self._condition, self._backlog, recorder.gaps if recorder else None
        earliest = backlog.earliest
        paths = [each.path for each in from_backlog[:3]]
        since = time_of(earliest.at_us - self._primary.ahead_us).replace(microsecond=0) if earliest else None
        return SetStatus(
            name=self._set.name,
            path=self._set.location,
            waits=self._set.waits,
            starting=starting,
            scan_seconds=self._observer.scan_seconds,
            store_seconds=store_seconds,
            files=condition.files,
            bytes=condition.size,
            pending_files=backlog.files,
            pending_bytes=backlog.size,
            pending_since=iso(since) if since else "",
            pending_paths=tuple(shown(path) or self._set.location for path in paths),
            first_copy=first_copy and (bool(backlog.files) or starting),
            problems=(*self._stalled(recorder), *condition.problems(), *(gaps.problems if gaps else ())),
            accepted=gaps.accepted if gaps else (),
            notes=tuple(filter(None, [self._observer.usage.advice, condition.losses.move_note])),
            busy_files=condition.busy.slowest(),
            watches=self._observer.usage.folders,
            has_fanotify=self._observer.usage.has_fanotify,
            restore=absence.awaited.left if absence else None,
        )

    def observed(self, absence: Absence | None) -> ObservedSet:
        """Collect the facts from which `GapBook` derives the gaps: absent volumes, busy files, links and so on."""
        source, busy = self._set.source, self._condition.busy
        return ObservedSet(
            *(absence.state if absence else ((), ())),
            mass_change=self._condition.losses.mass_change,
            encrypted=self._condition.encryption.found,
            links=source.links.found.copy() if isinstance(source, FolderSource) else {},
            deferred=frozenset(busy.deferred),
            is_scanned=not self._set.waits,
            more_watches=self._observer.usage.remedy if self._observer.is_partly_scanned else "",
        )

    def unstored(self, taken: Sequence[PathChange]) -> tuple[Unstored, ...]:
        """List the first paths whose current state the stores lack, so that a recovery can name them.

        ``taken`` has the changes that were taken from the backlog, and that no entry has yet.
        """
        source = self._set.source
        waiting = self._backlog.first_paths(MAX_NAMED) if self._backlog.files else []
        return unstored_paths(
            self._set.location,
            unreadable={path: reason for path, (_, reason) in islice(self._condition.unreadable.items(), MAX_NAMED)},
            waiting={*waiting, *(each.path for each in taken[:MAX_NAMED] if each.size >= 0)},
            partial=self._condition.partial,
            still_open=self._observer.still_open(),
            left_out=dict(source.left_out) if isinstance(source, FolderSource) else {},
        )

    def _stalled(self, recorder: JournalRecorder | None) -> Iterable[Finding]:
        """Yield a problem if an entry has waited for two stores for more than `_STALLED_S`, and no bytes arrive."""
        since = recorder.unsettled_since if recorder else None
        is_late = since is not None and self._clock.monotonic() - since > _STALLED_S
        if is_late and not are_arriving(self._set.stores.stores.values()):
            message = f"fewer than two stores have accepted changes for over {words.duration(_STALLED_S)}"
            yield files_failure(Unavailable(message, hint="check the stores from the agent's host"))
