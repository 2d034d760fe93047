"""Reads what the choice of a history depends on (recover/plan/log_histories.py).

The stores have the undecided histories. A folder's marker keeps the one that its recovery has chosen.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from datetime import datetime
from pathlib import Path
from typing import Final

from threefold.kernel.errors import Damaged, NotFound, Unavailable
from threefold.kernel.lsn import Lsn
from threefold.postgres.wal.timed_records import TimedKind, TimedRecord, timed_records
from threefold.protect.production.open_fork import OpenFork
from threefold.protect.production.stored_fork import StoredFork
from threefold.protect.production.succession import Chain, SuccessionCause
from threefold.protect.reports.leader_beacon import LeaderStatus, read_leader
from threefold.protect.reports.lost_commits import Loss
from threefold.protect.reports.stored_losses import StoredLosses
from threefold.recover.folder.marker import Marker, SavedHistory, read_marker
from threefold.recover.plan.log_histories import HistoryChoice, diverged_parts, is_after, is_beyond_fork, is_settled
from threefold.recover.plan.recovery_log import LogExtent, OpenLog, open_log_quickly
from threefold.recover.plan.replay_plan import usable_snapshots
from threefold.recover.plan.targets import Target
from threefold.recover.point.history_question import HistoryFacts, UndecidedHistories
from threefold.recover.point.origin_reading import read_chain
from threefold.storage.quorum.log_parts import timeline_of
from threefold.storage.quorum.recovery_reader import Extent
from threefold.storage.vault.chunk_store import Vault
from threefold.storage.vault.manifest import Summary

_MAX_SCAN_BYTES: Final = 32 * 2**20  # at the end of each history: a person waits for the question
_WINDOW_BYTES: Final = 2**20  # the smallest WAL segment: a search for records ends at a switch to the next one


@dataclass(frozen=True, slots=True)
class StoredHistories:
    """The histories of a log whose newest part is ``newest``. Each of the ``losses``, and the ``fork``, ends one."""

    vault: Vault
    newest: LogExtent
    losses: Sequence[Loss] = ()
    chain: Chain = ()
    fork: OpenFork | None = None

    @classmethod
    async def read(cls, vault: Vault, newest: LogExtent, fork: OpenFork | None = None) -> StoredHistories:
        """Find the boundaries between the histories. A decision that cannot be read counts as not made.

        ``fork`` is the result of `read_open_fork`. A log that has never diverged costs no request.
        """
        if fork is not None and fork.position >= (newest.part, newest.end):
            fork = None  # a single store can be behind
        spans = newest.found.spans if isinstance(newest, Extent) else ()
        parts = diverged_parts(newest.earlier, timeline_of(spans[0].timeline) if spans else newest.timeline)
        if not parts:
            return cls(vault, newest, fork=fork)
        chain = await read_chain(vault) or ()
        parts = [part for part in parts if not is_settled(part, chain, newest.system_identifier)]
        losses = await StoredLosses(vault.stores, vault.keyring, vault.clock).read(parts)
        undecided = [each for each in losses if each.undecided]
        if fork is not None and any(each.part.number >= fork.part for each in undecided):
            fork = None  # a later boundary lets the person choose, and --to serves an earlier moment
        return cls(vault, newest, undecided, chain, fork)

    @property
    def boundaries(self) -> tuple[int, ...]:
        """Return the number of the last part of each history but the newest."""
        parts = tuple(each.part.number for each in self.losses)
        return (*parts, self.fork.part) if self.fork else parts

    @property
    def fork_lsn(self) -> int:
        """Return the value of `HistoryChoice.fork`."""
        return self.fork.lsn if self.fork else 0

    def needs_choice(self, target: Target, snapshots: Sequence[Summary]) -> bool:
        """Decide whether a target lies after the end of the oldest history."""
        if self.losses:
            return is_after(self.boundaries[0], target, snapshots, self.newest)
        return self.fork is not None and is_beyond_fork(self.fork, target, snapshots, self.newest)

    async def question(self, snapshots: Sequence[Summary]) -> UndecidedHistories:
        """Return the error that describes each history, and asks for a choice. Raises Unavailable."""
        leader = await read_leader(self.vault.stores, self.vault.keyring)
        numbers = range(1, len(self.boundaries) + 2)
        choices = [HistoryChoice(number, self.boundaries, self.fork_lsn) for number in numbers]
        histories = [await self._describe(each, each.snapshots(snapshots), leader) for each in choices]
        return UndecidedHistories(histories, self.boundaries, self.fork_lsn)

    async def _describe(
        self, history: HistoryChoice, snapshots: Sequence[Summary], leader: LeaderStatus | None
    ) -> HistoryFacts:
        """Describe one history. Damage in it leaves facts unknown, so that another one can still be chosen."""
        facts = self._recorded(history, snapshots, leader)
        vault = self.vault
        with suppress(Damaged, NotFound):
            part = history.last_part(self.newest)
            log = await open_log_quickly(vault.stores, vault.keyring, vault.clock, lambda _: None, part=part)
            if usable := usable_snapshots(snapshots, log.extent):
                facts = replace(facts, database_bytes=usable[-1].size)
            if not history.ends_at_fork:
                with suppress(Unavailable):
                    facts = await self._with_commits(facts, history, log)
        return facts

    def _recorded(
        self, history: HistoryChoice, snapshots: Sequence[Summary], leader: LeaderStatus | None
    ) -> HistoryFacts:
        """Describe a history as far as that needs no WAL."""
        number = history.number
        newest = self.newest
        times = [each.stopped for each in snapshots]
        adjacent = self.losses[max(number - 2, 0) : number]
        times += [datetime.fromisoformat(each.part.ended) for each in adjacent]
        host = self._host(history)
        ranges = {each.number: (each.start, each.end) for each in newest.earlier}
        ranges[newest.part] = newest.start, newest.end
        fork = self.fork if history.ends_at_fork else None
        if self.fork and number >= len(self.boundaries):
            times.append(self.fork.parted_at)
        if fork:
            host = fork.host
            ranges[fork.part] = ranges[fork.part][0], Lsn(fork.lsn)
        elif leader and leader.part in history.parts:
            host = leader.host
            times.append(datetime.fromisoformat(leader.at))
        count = self.losses[number - 1].count if number <= len(self.losses) else None
        return HistoryFacts(
            number,
            host,
            first=min(times),
            last=max(times),
            commits=count.transactions if count else None,
            exact=bool(count and count.exact),
            compared_with=number - 1 if history.is_newest else number + 1,
            log_bytes=sum(end - start for part, (start, end) in ranges.items() if part in history.parts),
            database_bytes=None,
            unprotected_until=fork.seen_at if fork else None,
        )

    def _host(self, history: HistoryChoice) -> str | None:
        """Return the host that the succession at the end of a history names, or else the one at its beginning."""
        divergences = [each for each in reversed(self.chain) if each.cause == SuccessionCause.DIVERGENCE]
        hosts = [each.replaced_host for each in divergences if each.part == history.parts[-1]]
        hosts += [each.host for each in divergences if each.part == history.parts[0] - 1]
        return next(filter(None, hosts), None)

    async def _with_commits(self, facts: HistoryFacts, history: HistoryChoice, log: OpenLog) -> HistoryFacts:
        """End the period at the history's last commit, and count the newest history's commits after its fork."""
        start = max(log.extent.start, (log.extent.end - _MAX_SCAN_BYTES) // _WINDOW_BYTES * _WINDOW_BYTES)
        commits = await _commits_from(log, start)
        if commits:
            facts = replace(facts, last=max(facts.first, commits[-1].at))
        if not history.is_newest:
            return facts
        if self.fork is not None:
            is_same_part = self.fork.part == log.extent.part
            fork = self.fork.lsn if is_same_part else 0
            is_exact = is_same_part
        elif count := self.losses[-1].count:
            fork = Lsn.parse(count.fork)
            is_exact = count.exact
        else:
            return facts
        own = sum(each.start >= fork for each in commits)
        return replace(facts, commits=own, exact=is_exact and start <= fork)


async def read_open_fork(vault: Vault) -> OpenFork | None:
    """Return the fork at which a copy may be the real production, or None. Raises Unavailable."""
    return await StoredFork(vault.stores, vault.keyring, vault.clock).read_open()


async def _commits_from(log: OpenLog, start: int) -> list[TimedRecord]:
    """Read the commit records from the page at ``start`` to the end of the log."""
    wal = b"".join([data async for _, _, data in log.read(Lsn(start), log.extent.end)])
    size = log.extent.segment_size
    commits = []
    for offset in range(0, len(wal), _WINDOW_BYTES):
        window = wal[offset : offset + 2 * _WINDOW_BYTES]  # a record may end in the next one
        at = Lsn(start + offset)
        found = timed_records(window, start=at, segment_size=size, until=Lsn(at + _WINDOW_BYTES))
        commits += [each for each in await asyncio.to_thread(list, found) if each.kind is TimedKind.COMMIT]
    return commits


def interrupted_choice(folder: Path) -> HistoryChoice | None:
    """Return the history that an interrupted recovery in this folder has chosen, or None."""
    return saved_choice(folder) if _marker(folder).is_unfinished else None


def saved_choice(folder: Path) -> HistoryChoice | None:
    """Return the history that the last recovery in this folder has chosen, or None."""
    if saved := _marker(folder).history:
        return HistoryChoice(saved["number"], tuple(saved["boundaries"]), saved.get("fork", 0))
    return None


def has_history(folder: Path, number: int | None) -> bool:
    """Decide whether the folder's database is of the history with this number. None stands for any."""
    if number is None:
        return True
    saved = saved_choice(folder)
    return saved is not None and saved.number == number


def saved_history(choice: HistoryChoice) -> SavedHistory:
    """Return the marker's entry for this choice."""
    return SavedHistory(number=choice.number, boundaries=list(choice.boundaries), fork=choice.fork)


def _marker(folder: Path) -> Marker:
    """Return the folder's marker, or an empty one."""
    with suppress(OSError):  # the recovery's own checks report it
        return read_marker(folder)
    return Marker()
