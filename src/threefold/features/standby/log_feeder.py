"""Copies the log from the stores into the ``pg_wal`` of a running standby, where streaming has not delivered it.

Bytes that the standby already has are not written again. A difference in WAL that may have been replayed is never
overwritten: the standby is then a foreign copy (standby_rules.py explains why). The walreceiver must have ended,
because it writes the same files.

Existing segment files are written in place, as the walreceiver does: the startup process takes an incomplete record for
the end of the WAL and tries again later. New segment files are renamed into place when they are complete. If a feed is
killed, the next one continues safely.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import BinaryIO, Final

from threefold.features.standby.replay_watch import STALL_S
from threefold.features.standby.standby_folder import editing_standby
from threefold.features.standby.standby_restore import CopyDeps
from threefold.features.standby.standby_rules import first_difference, max_ahead_bytes, whole_until
from threefold.features.standby.standby_runner import StandbyRunner
from threefold.features.standby.standby_tablespaces import NewTablespaces, with_forms
from threefold.kernel.clock import Clock
from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.disk.atomic_file import sync_folder
from threefold.kernel.errors import Damaged, NotFound, Refused, Unavailable
from threefold.kernel.lsn import Lsn
from threefold.postgres.binaries import ServerAccount
from threefold.postgres.server.control import system_identifier_of
from threefold.postgres.server.process import Server
from threefold.postgres.wal.layout import PAGE_BYTES, last_whole_record_end, segment_name, segment_no, segment_start
from threefold.postgres.wal.record_search import WholeRecord, find_records
from threefold.postgres.wal.tablespace_records import CREATE_TABLESPACE
from threefold.postgres.wal.timeline import History, history_name, parse_history, timeline_at
from threefold.recover.folder.durable_writes import disk_errors
from threefold.recover.folder.marker import read_marker
from threefold.recover.plan.recovery_log import OpenLog
from threefold.recover.wal.pg_wal import (
    create,
    publish,
    refuse_early_end,
    refuse_gap,
    split,
    write_histories,
    zero_rest,
)
from threefold.storage.quorum import object_keys
from threefold.storage.quorum.constants import QUORUM
from threefold.storage.quorum.driver import Driver
from threefold.storage.quorum.history_files import open_history
from threefold.storage.quorum.log_parts import line_of
from threefold.storage.quorum.requests import Answers, FanOut, Procedure, Read
from threefold.storage.quorum.slot_view import GRACE_S
from threefold.storage.stores.store import ABSENT, ObjectStore

_READ_BYTES: Final = 16 * 1024 * 1024
_COMPARE_BYTES: Final = 64 * 1024  # small buffers are reused; new ones of a segment's size cost page faults
_RETRY_INTERVAL_S: Final = 0.5


@dataclass(frozen=True, slots=True)
class FedLog:
    """The result of feeding a standby: it has the log up to ``end``, and ``written`` bytes of that are new."""

    end: Lsn
    written: int


class ForeignCopy(Refused):
    """The error for a standby with another history than the log. `Standby.prepare` rebuilds it from the stores."""


class PgWal:
    """Reads the segment files in the ``pg_wal`` of a standby or a former primary.

    ``history`` is the log's history of timelines, which determines the names of the files.
    """

    def __init__(self, pg_wal: Path, segment_size: int, history: History, owner: ServerAccount) -> None:
        self.folder = pg_wal
        self.size = segment_size
        self.history = history
        self.owner = owner
        self._lineage = [history.timeline, *(switch.timeline for switch in reversed(history.switches))]

    def find(self, number: int) -> Path | None:
        """Return the file that has the segment with this number, or None if there is none.

        Of several files, PostgreSQL uses that of the newest timeline, and so does this method.
        """
        names = (self.folder / segment_name(timeline, number, self.size) for timeline in self._lineage)
        return next((path for path in names if path.exists()), None)

    def read(self, start: Lsn, end: Lsn) -> bytes:
        """Read the WAL from ``start`` up to ``end``, or up to the first missing file."""
        parts = []
        at = start
        while at < end:
            path = self.find(segment_no(at, self.size))
            if path is None:
                break
            with path.open("rb") as file:
                file.seek(at % self.size)
                parts.append(file.read(min(end - at, self.size - at % self.size)))
            if not parts[-1]:
                break
            at = Lsn(at + len(parts[-1]))
        return b"".join(parts)

    def whole_until(self, replayed: Lsn) -> Lsn:
        """Return the end of the last complete record in the files, which is as far as PostgreSQL can replay them.

        The search begins at ``replayed``, the standby's position, and the result is never before it.
        """
        start = segment_start(segment_no(max(replayed - 1, 0), self.size), self.size)
        at = replayed
        while True:
            data = self.read(start, Lsn(at + _READ_BYTES))
            end = whole_until(data, start=start, at=at, segment_size=self.size)
            if end <= at or start + len(data) < at + _READ_BYTES:
                return end
            start, at = segment_start(segment_no(end - 1, self.size), self.size), end

    def last_record_end(self, after: Lsn, end: Lsn) -> Lsn:
        """Return the end of the last complete record before ``end``, which a replay up to ``end`` will reach.

        ``after`` is a position that the replay has reached, and is returned if no record follows it.
        """
        number = segment_no(max(end - 1, 0), self.size)
        while segment_start(number, self.size) > after:
            start = segment_start(number, self.size)
            found = last_whole_record_end(self.read(start, end), start=start, segment_size=self.size)
            if found is not None:
                return found
            number -= 1  # a record spans the whole segment
        if after >= end:
            return after
        start = segment_start(segment_no(max(after - 1, 0), self.size), self.size)
        data = self.read(start, end)
        return last_whole_record_end(data, start=start, segment_size=self.size, at=after) or after

    def tablespace_records(self, start: int, end: int) -> list[WholeRecord]:
        """Find the records of CREATE TABLESPACE in the files that may reach into [start, end).

        They may differ from the log's, because a standby rewrites their paths.
        """
        for page in (max(start // PAGE_BYTES - 1, 0) * PAGE_BYTES, start // PAGE_BYTES * PAGE_BYTES):
            if wal := self.read(Lsn(page), Lsn(end + PAGE_BYTES)):
                return list(find_records(wal, (CREATE_TABLESPACE,), start=page, segment_size=self.size))
        return []

    def comparable(self, at: int, logged: bytes) -> bytes:
        """Return the log's bytes at ``at`` with each CREATE TABLESPACE in the form that these files have.

        A standby rewrites these records (standby_tablespaces.py), which must not count as a difference from the log.
        """
        return with_forms(logged, at, self.tablespace_records(at, at + len(logged)), self.size)

    def read_original(self, start: Lsn, end: Lsn) -> bytes:
        """Read the WAL from ``start`` to ``end`` as the primary wrote it, with CREATE TABLESPACE not rewritten."""
        return with_forms(self.read(start, end), start, self.tablespace_records(start, end), self.size, original=True)


def put_histories(pg_wal: Path, files: Mapping[int, bytes], owner: ServerAccount) -> None:
    """Write the timelines' ``.history`` files that the standby lacks into its ``pg_wal``.

    Raises ForeignCopy if the standby has another history for one of these timelines.
    """
    missing = {timeline: files[timeline] for timeline in files if not (pg_wal / history_name(timeline)).exists()}
    for timeline in sorted(files.keys() - missing.keys()):
        there = parse_history(timeline, (pg_wal / history_name(timeline)).read_bytes()).switches
        wanted = parse_history(timeline, files[timeline]).switches
        if [(each.timeline, each.at) for each in there] != [(each.timeline, each.at) for each in wanted]:
            raise ForeignCopy(
                f"timeline {timeline} has another history on the standby than in the log", hint=_REBUILD_HINT
            )
    write_histories(pg_wal, missing, owner)


class WalWriter:
    """Writes the log's bytes up to ``end`` into a standby's segment files, in order, where the files lack them.

    It works with or without a running server. ``replayed`` is the standby's position, and ``written`` counts the new
    bytes.
    """

    def __init__(self, files: PgWal, *, replayed: Lsn, end: Lsn) -> None:
        """Prepare to write the log's bytes up to ``end`` into a standby's WAL files, where these lack them.

        ``replayed`` is the standby's position: segments that it has replayed and removed are skipped.
        """
        self._files = files
        self._replayed = replayed
        self._end = end
        self._whole: Lsn | None = None
        self._number = -1
        self._path: Path | None = None
        self._base: BinaryIO | None = None  # the standby's file of this segment
        self._file: BinaryIO | None = None  # the file that is written: the same one, or a new one
        self._dirty = False
        self._at = Lsn(0)
        self.written = 0

    def put(self, start: Lsn, data: bytes) -> None:
        """Compare the next bytes of the log with the standby's files, and write those that the files lack.

        Raises ForeignCopy if the standby may have replayed other WAL there, and Damaged if there is a gap before
        ``start``.
        """
        refuse_gap(self._at or start, start)
        # No piece spans two segments: their size is a multiple of this one.
        for at, piece in split(start, data, _COMPARE_BYTES):
            number = segment_no(at, self._files.size)
            if number != self._number:
                self._close(at)
                self._open(number, at)
            if self._file is not None:
                self._write(at, bytes(piece))
        self._at = Lsn(start + len(data))

    def finish(self) -> None:
        """Complete the last segment, and write the files to the disk.

        Raises Damaged if the bytes do not reach ``end``.
        """
        refuse_early_end(self._at or self._end, self._end)
        self._close(self._end)
        sync_folder(self._files.folder)

    def abandon(self) -> None:
        """Close the open files without completing or syncing the segment, and ignore errors in closing.

        This is the last step for every segment. It is also safe after an error: what was written so far is valid.
        """
        for file in {self._file, self._base} - {None}:
            if file is not None:
                with suppress(OSError):
                    file.close()
        self._file = self._base = None

    def _open(self, number: int, at: Lsn) -> None:
        """Open the file of the segment ``number`` for writing from ``at`` on, or create a new one.

        A new file begins with the bytes before ``at`` from the file of an older timeline. A segment that the standby
        has replayed and removed gets no file, and is skipped.
        """
        self._number, self._dirty = number, False
        size = self._files.size
        timeline = timeline_at(self._files.history, min(self._end, (number + 1) * size) - 1)
        self._path = self._files.folder / segment_name(timeline, number, size)
        there = self._files.find(number)
        if there is None and (number + 1) * size <= self._replayed:
            return  # the standby has replayed and removed it
        if self._path.exists():
            self._file = self._base = self._path.open("rb+", buffering=0)
            return
        self._base = there.open("rb", buffering=0) if there is not None else None
        if at % size and self._base is None:
            raise Damaged(f"the log begins at {at}, and the standby does not have the bytes of that segment before it")
        self._file = create(self._files.folder, self._files.owner)
        if at % size and self._base is not None:
            self._file.write(self._base.read(at % size))

    def _write(self, at: Lsn, data: bytes) -> None:
        """Write a piece of the log into the open segment; in an existing file, only from the first differing byte on.

        Raises ForeignCopy if that byte is within the standby's complete records, which it may have replayed.
        """
        offset = at % self._files.size
        have = b""
        if self._base is not None:
            self._base.seek(offset)
            have = self._base.read(len(data))
        differs = first_difference(have, data)
        if differs is not None and have:
            if self._whole is None:
                self._whole = self._files.whole_until(self._replayed)
            if at + differs < self._whole:
                data = self._files.comparable(at, data)
                differs = first_difference(have, data)
            if differs is not None and at + differs < self._whole:
                raise ForeignCopy(
                    f"the standby's WAL differs from the log at {Lsn(at + differs)}, and it may have replayed it",
                    hint=_REBUILD_HINT,
                )
        if self._file is not self._base:
            differs = 0
        if differs is None or self._file is None:
            return
        self._file.seek(offset + differs)
        self._file.write(data[differs:])
        self.written += len(data) - differs
        self._dirty = True

    def _close(self, at: Lsn) -> None:
        """Finish the open segment: if it was written to, zero its rest and sync it, and give a new file its name.

        ``at`` is the end of the log's bytes in it.
        """
        file, base, path = self._file, self._base, self._path
        if file is None or path is None:
            self.abandon()
            return
        try:
            if file is not base:
                zero_rest(file, at, self._files.size)
                publish(file, path)
            elif self._dirty:
                # Zero the rest, which has no complete record: PostgreSQL must not take old bytes for the next record.
                file.seek(at % self._files.size)
                rest = file.read(-at % self._files.size)
                if rest != bytes(len(rest)):
                    zero_rest(file, at, self._files.size)
                os.fsync(file.fileno())
        finally:
            self.abandon()


_REBUILD_HINT: Final = "it is rebuilt from the stores; only the chunks that differ are fetched"


async def taken_timelines(
    stores: Mapping[str, ObjectStore], keyring: Keyring, clock: Clock, *, part: int, above: int, timeout_s: float
) -> dict[int, bytes]:
    """Read the history files of the timelines after ``above`` that are already in use, so that a promotion avoids them.

    Other promoted servers have registered these in the stores without writing to the log. A promotion uses the first
    number without a ``.history`` file, so only consecutive numbers are read. Raises Unavailable if too few stores
    answer within ``timeout_s``.
    """
    taken: dict[int, bytes] = {}
    driver, until = Driver(stores, clock), clock.monotonic() + timeout_s
    while True:
        timeline = above + len(taken) + 1
        line = line_of(part, timeline)
        answers = await driver.run(_read_each(tuple(stores), object_keys.timeline_key(line)))
        bodies = [answer for answer in answers.values() if isinstance(answer, bytes)]
        if not bodies and sum(answer is ABSENT for answer in answers.values()) >= min(QUORUM, len(stores)):
            return taken
        for body in bodies:
            with suppress(Damaged):
                taken[timeline] = open_history(keyring, line, body)
                break
        else:
            if clock.monotonic() > until:
                raise Unavailable(f"fewer than two stores answer whether timeline {timeline} exists")
            await clock.sleep(_RETRY_INTERVAL_S)


def _read_each(stores: tuple[str, ...], key: str) -> Procedure[Answers]:
    """Read a key from every store. Once two have answered, wait only briefly for the third."""

    def is_decided(answers: Answers) -> bool:
        """Tell whether a quorum of the stores has answered, either with the object or that it is absent."""
        answered = sum(answer is ABSENT or isinstance(answer, bytes) for answer in answers.values())
        return answered >= min(QUORUM, len(stores))

    answers: Answers = yield FanOut(tuple(Read(store, key) for store in stores), is_decided, GRACE_S)
    return answers


class LogFeeder:
    """Supplies a standby with WAL from the stores, while it cannot stream from the primary, and for a switch."""

    def __init__(self, runner: StandbyRunner, deps: CopyDeps) -> None:
        self._runner = runner
        self._deps = deps
        self._data_dir = runner.data_dir
        self._fed: tuple[int | None, ...] = ()  # the state of the server and of the log at the last `feed`
        self._fed_at = 0.0
        self._last_record_end: Lsn | None = None  # the end of the log's last complete record at the last `feed`

    async def feed(self) -> FedLog:
        """Copy the WAL that streaming did not deliver from the log into pg_wal; then follow the primary again.

        Does nothing while the standby streams. Raises ForeignCopy, Damaged, Unavailable, and NotFound where the log no
        longer has the next WAL that the standby needs; then use `Standby.prepare(rebuild=True)`.
        """
        position = await self._runner.ensure_replaying()
        if position.streaming:
            return FedLog(position.replayed, 0)
        log = await self._deps.log()
        state = (self._runner.server.pid, position.replayed, log.extent.part, log.extent.timeline, log.extent.end)
        if state == self._fed:
            await self._require_replayed(log, position.replayed)
            # Nothing has changed since the last feed. Repeating it would only delay a switch that is ordered meanwhile.
            return FedLog(log.extent.end, 0)
        await self._runner.stop_receiving()
        try:
            written = await self.write_wal(log, log.extent.end)
        finally:
            await self._runner.follow_again()
        self._fed, self._fed_at, self._last_record_end = state, self._deps.clock.monotonic(), None
        return FedLog(log.extent.end, written)

    async def _require_replayed(self, log: OpenLog, replayed: Lsn) -> None:
        """Raise NotReplaying if PostgreSQL has not replayed the WAL that the last `feed` wrote, after enough time.

        An incomplete record at the log's end does not count.
        """
        if replayed >= log.extent.end or self._deps.clock.monotonic() - self._fed_at < STALL_S:
            return
        if self._last_record_end is None:
            self._last_record_end = await asyncio.to_thread(
                pg_wal_of(self._runner.server, log).last_record_end, replayed, log.extent.end
            )
        if replayed < self._last_record_end:
            raise self._runner.not_replaying(
                f"the replay stays at {replayed}, before the log's end: {self._runner.server.log_tail()}"
            )

    async def write_wal(self, log: OpenLog, end: Lsn) -> int:
        """Write the log up to ``end`` into the standby's pg_wal, and return the number of new bytes.

        It writes only a limited distance ahead of the replay, and then waits for it. The walreceiver must have ended.
        Raises ForeignCopy, and records that in the marker, if the standby has another history. Raises NotFound if the
        log no longer has the WAL that the standby needs next.
        """
        files = pg_wal_of(self._runner.server, log)
        pg_wal, size = files.folder, files.size
        new_part = log.extent.part != read_marker(self._data_dir).part
        try:
            if system_identifier_of(self._data_dir) not in {None, log.extent.system_identifier}:
                raise ForeignCopy("the standby has another system identifier than the log: PostgreSQL was upgraded")
            await asyncio.to_thread(put_histories, pg_wal, log.extent.history_files, self._runner.server.account)
            replayed = (await self._runner.ensure_replaying()).replayed
            if new_part and replayed > log.extent.end:
                # The standby's last changes are not in this part of the log, so the primary may have lost them.
                raise ForeignCopy(f"the standby is at {replayed} in an earlier part of the log; this one ends at {end}")
            start = segment_start(segment_no(max(min(replayed, end) - 1, 0), size), size)
            if replayed < log.extent.start:
                raise NotFound(
                    f"the standby needs the log from {replayed} on, but the log begins at {log.extent.start}",
                    hint="it is rebuilt from a snapshot",
                )
            start = max(start, log.extent.start)
            written, tablespaces = 0, NewTablespaces(max(replayed - 1, self._runner.tablespace_at), size)
            self._deps.progress.step("feed", "copying the log to the standby", total=max(end - start, 0))
            while start < end:
                stop = Lsn(min(end, segment_start(segment_no(start, size), size) + max_ahead_bytes(size)))
                written += await self._write_piece(log, files, tablespaces, start, stop)
                if self._runner.server.pid is None:
                    await self._runner.launch()
                if stop < end:
                    await self._runner.wait_until_replayed(Lsn(max(stop - max_ahead_bytes(size) // 2, 0)))
                start = stop
        except ForeignCopy as foreign:
            with editing_standby(self._data_dir) as marker:
                marker.foreign = foreign.message
            raise
        if new_part:
            with editing_standby(self._data_dir) as marker:
                marker.part = log.extent.part
        return written

    async def _write_piece(self, log: OpenLog, files: PgWal, tablespaces: NewTablespaces, start: Lsn, stop: Lsn) -> int:
        """Copy the log from ``start`` to ``stop`` into pg_wal, and return the number of new bytes.

        The server is stopped before a new CREATE TABLESPACE is written, so that it cannot replay the primary's path.
        """
        writer = WalWriter(files, replayed=(await self._runner.ensure_replaying()).replayed, end=stop)
        try:
            with disk_errors(files.folder):
                async for _, at, data in log.read(start, stop):
                    if await asyncio.to_thread(tablespaces.completed_by, at, data):
                        await self._runner.stop()  # the next start rewrites the record
                    await asyncio.to_thread(writer.put, at, data)
                    self._deps.progress.advance(len(data))
                await asyncio.to_thread(writer.finish)
        finally:
            writer.abandon()
        return writer.written


def pg_wal_of(server: Server, log: OpenLog) -> PgWal:
    """Return a reader for the server's segment files that finds them by the timelines of this log."""
    extent = log.extent
    history = parse_history(extent.timeline, extent.history_files.get(extent.timeline))
    return PgWal(server.data_dir / "pg_wal", extent.segment_size, history, server.account)
