"""Checks that the source continues where the copy has stopped, before the subscription's worker starts.

The source sends the transactions after the later of two positions: the copy's last transaction, and the slot's
confirmed position. PostgreSQL checks neither, so changes can be skipped without an error:

- The copy is ahead of the slot. That is harmless if the source has the copy's last transaction. Otherwise the source
  went back in time, and only a new copy can follow it.
- The slot is ahead of the copy. That is harmless if the worker has received everything in between, because it also
  confirms WAL without published changes. Otherwise another client may have advanced or created the slot, or the copy's
  disk went back in time. All tables are compared then.

Two histories can have a commit at the same position, so all tables are also compared after each restart of the source.

The worker's position is read once a second, so the slot is often a little ahead when a migration stops the worker. The
next start is then a trial, during which the copy counts as interrupted. If the worker fails again before it applies
anything, a transaction has stopped it, and the slot still has that transaction.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, Final, NamedTuple

from threefold.features.managed_database import copy_state
from threefold.features.managed_database.config import SourceConfig
from threefold.features.managed_database.copy_state import SourceCopyState, SourceRecord, identify
from threefold.features.managed_database.rows.slot_changes import has_commit
from threefold.features.managed_database.source_session import SourceSession
from threefold.kernel.lsn import Lsn
from threefold.kernel.report import Report

WENT_BACK: Final = "the source went back in time, and lacks changes that the copy has"
_SLOT_AHEAD: Final = "the slot may have skipped changes"


class CannotContinue(Exception):
    """Only a new copy can follow the source. The argument says why."""


@dataclass(slots=True)
class Received:
    """The position up to which a slot's worker was seen to have everything. It outlasts lost connections."""

    position: int = 0


class _Trial(NamedTuple):
    """A start of the worker that has to show whether a transaction explains why the slot is ahead of the copy.

    ``position`` is the copy's position at that start, and ``wal_end`` is the end of the source's WAL then.
    """

    position: str
    wal_end: int


class Continuity:
    """Checks around each start of the worker that no change was skipped, and otherwise has all tables compared.

    It serves one pair of sessions, which a restart of either server ends. In its methods, ``status`` is a result of
    `Subscription.status`, and ``slot`` one of `slot_status`.
    """

    def __init__(
        self, source: SourceSession, copy: SourceSession, config: SourceConfig, received: Received, report: Report
    ) -> None:
        self._source = source
        self._copy = copy
        self._config = config
        self._received = received
        self._report = report
        self._watched = False  # the worker has run during these sessions
        self._trial: _Trial | None = None

    def watch(self, status: Any) -> None:
        """Note how far a streaming worker has received, because a slot up to there has skipped nothing."""
        if status.streaming:
            self._received.position, self._watched = max(self._received.position, status.received), True

    async def is_settled(self, found: SourceCopyState) -> bool:
        """Decide whether a worker that is running may continue without `check_servers`.

        It may if neither server has restarted since the last check, and no interruption is recorded.
        """
        return not found.restarted and found.source == SourceRecord(await identify(self._source))

    async def check_servers(self, found: SourceCopyState, status: Any, slot: Any, *, was_streaming: bool) -> None:
        """Check what may have happened to both servers before these sessions, once and with a stopped worker.

        All tables become pending if a restart of either server, or a slot that is ahead, may have skipped changes.
        ``found`` is the copy's state, and ``was_streaming`` says that the worker ran until this check. Raises
        CannotContinue if the source lacks the copy's last transaction.
        """
        position, now, record = Lsn.parse(status.position), await identify(self._source), found.source
        if (record and record.went_back) or not await self._source_has(position, found.slot, slot):
            await copy_state.record_source(self._copy, SourceRecord(now, went_back=True))
            raise CannotContinue(WENT_BACK)
        # Without a password, the worker connects by itself, and may have passed the skipped changes.
        may_have_connected = was_streaming or not self._source.pgconn.used_password
        if found.restarted and (may_have_connected or slot.confirmed > position):
            await self._compare_all("the copy's server has restarted")
        elif record and record.identity != now:
            await self._compare_all("the source has restarted or failed over")
        elif record and record.interrupted:
            await self._compare_all(_SLOT_AHEAD)
        elif not was_streaming:
            await self._check_slot(position, slot)
        await copy_state.record_checked(self._copy, SourceRecord(now))
        self._received.position = slot.confirmed

    async def check_start(self, status: Any, slot: Any, *, failed: bool) -> None:
        """Check before each start of the worker whether the slot is ahead of what the copy has received.

        If so, all tables become pending, unless the worker has run during these sessions: the start is then a trial. A
        start during a trial ends that trial. ``failed`` says that the worker has stopped with an error.
        """
        position = Lsn.parse(status.position)
        if self._trial:
            stuck = status.position == self._trial.position and slot.confirmed < self._trial.wal_end
            await self._end_trial(explained=failed and stuck)
        elif self._watched and self._is_ahead(position, slot):
            await copy_state.record_source(self._copy, SourceRecord(await identify(self._source), interrupted=True))
            self._trial = _Trial(status.position, slot.flushed)
        else:
            await self._check_slot(position, slot)
        self._received.position, self._watched = slot.confirmed, True

    async def check_trial(self, status: Any) -> None:
        """End a trial and have all tables compared if the worker gets further: no transaction explains its stop."""
        if not (self._trial and status.streaming):
            return
        if status.position != self._trial.position or status.received >= self._trial.wal_end:
            await self._end_trial(explained=False)

    @property
    def in_trial(self) -> bool:
        """Return whether the worker runs on trial, because it is still open whether the slot has skipped changes."""
        return self._trial is not None

    async def _end_trial(self, *, explained: bool) -> None:
        """End the trial and its recorded interruption. Unless the stop is ``explained``, all tables become pending."""
        if not explained:
            await self._compare_all(_SLOT_AHEAD)
        await copy_state.record_source(self._copy, SourceRecord(await identify(self._source)))
        self._trial = None

    async def _source_has(self, position: Lsn, name: str, slot: Any) -> bool:
        """Decide whether the source has the copy's last transaction, which ends at ``position``.

        It counts as present if the slot ``name`` has confirmed that position, or still has a commit that ends exactly
        there.
        """
        if slot.confirmed >= position:
            return True
        return slot.flushed >= position and await has_commit(self._source, name, self._config.publication, position)

    def _is_ahead(self, position: Lsn, slot: Any) -> bool:
        """Return whether the slot has confirmed more than the copy has applied, or was seen to receive."""
        return bool(slot.confirmed > max(position, self._received.position))

    async def _check_slot(self, position: Lsn, slot: Any) -> None:
        """Have all tables compared if the slot is ahead of the copy, because it may then have skipped changes."""
        if self._is_ahead(position, slot):
            await self._compare_all(_SLOT_AHEAD)

    async def _compare_all(self, reason: str) -> None:
        """Mark all tables as pending, so that they are compared, and log the reason unless all were pending."""
        if await copy_state.mark_unverified(self._copy):
            self._report(f"{reason}: comparing all tables")
