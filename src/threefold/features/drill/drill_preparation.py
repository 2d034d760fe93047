"""Reads from the stores what a drill will recover, to estimate its needs and to judge the point that it reaches.

The recovery point comes with the replayed and the lost commits. A drill does not ask the primary. It compares the end
that the log had on two stores when the drill began with what the copy replayed. The log has every confirmed commit only
while commits wait for the stores, which the leader's beacon tells. Otherwise the loss is unknown, and is reported so.
"""

from __future__ import annotations

import asyncio
import shutil
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime
from pathlib import Path
from typing import Final

from threefold.features.cost.measurements import bandwidth
from threefold.features.drill.costs import DrillWorkload, FileLoad, Tariff, estimate
from threefold.features.drill.drill_result import Estimate, ReachedPoint, Timing, Write
from threefold.features.drill.reports.stored_reports import StoredReports
from threefold.features.drill.workspace import WORK_DIR_HINT
from threefold.kernel.clock import Clock
from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.errors import Refused
from threefold.kernel.lsn import Lsn
from threefold.kernel.output.progress import NoProgress
from threefold.kernel.output.words import size
from threefold.postgres.binaries import Binaries
from threefold.postgres.wal.layout import PAGE_BYTES
from threefold.postgres.wal.timed_records import TimedKind, TimedRecord, timed_records
from threefold.postgres.wal.timeline import parse_history
from threefold.protect.primary.commit_wait import Effect, effect_of
from threefold.protect.reports.leader_beacon import LeaderStatus
from threefold.protect.reports.wake_up import current_leader
from threefold.recover.estimate import estimate as recovery_time
from threefold.recover.estimate.current_estimate import ReportedFiles, sizes_of, with_line
from threefold.recover.folder.destination import existing_parent
from threefold.recover.plan.recovery_log import OpenLog, open_quorum_log
from threefold.recover.plan.replay_plan import ReplayPlan, choose
from threefold.recover.plan.targets import Latest
from threefold.recover.point.protected_server import FRESH
from threefold.recover.server_settings.recorded_settings import record_at
from threefold.recover.wal.stop_point import restored_commits
from threefold.storage.stores.store import ObjectStore
from threefold.storage.traffic.traffic_recorder import read_record
from threefold.storage.vault.chunk_store import Vault
from threefold.storage.vault.server_record import ServerRecord

_LISTED: Final = 100
_PIECE_BYTES: Final = 1024 * 1024
_COUNT_S: Final = 30.0
_MAX_LOST_BYTES: Final = 64 * 1024 * 1024

ROOM_HINT: Final = f"free disk space, or {WORK_DIR_HINT}"
_RESERVE_SHARE: Final = 20  # a drill leaves 5 % of the disk free
_MAX_RESERVE_BYTES: Final = 2 * 10**9
_POLL_S: Final = 0.1


@dataclass(frozen=True, slots=True)
class LogAtStart:
    """The log as it was when the drill began.

    ``doubt`` says why the primary may have confirmed commits that the log lacks. It is "" if that is impossible.
    """

    log: OpenLog
    doubt: str


def doubt_about(leader: LeaderStatus | None, now: datetime) -> str:
    if leader is None:
        return "no protection service has reported to the stores"
    if leader.state == "stopped" or abs(now - datetime.fromisoformat(leader.at)) > FRESH:
        return f"the protection service was not running; its last report is from {leader.at}"
    if leader.state != "streaming" or leader.spool_bytes:
        return f"the protection service was not streaming to the stores ({leader.state})"
    if leader.durability != "sync":
        return (
            "saves do not wait for the stores (durability is async); the oldest change that was not on two stores "
            f"was {leader.rpo_seconds:.1f} s old"
        )
    if leader.snapshot_pending:
        return "the newest part of the log has no snapshot yet"
    if leader.commits is None or leader.commits.answered_s is None:
        return "the protection service has not found out whether saves wait for the stores"
    return "; ".join(each.text for each in leader.commits.problems if effect_of(each) is not Effect.BLOCKED)


async def recovery_point(
    start: LogAtStart, plan: ReplayPlan, replayed_to: Lsn, pg_wal: Path, clock: Clock
) -> ReachedPoint:
    confirmed_end = start.log.extent.end
    count, replayed = await _replayed(plan, replayed_to, pg_wal, clock)
    lost = await _lost(start.log, plan, replayed_to)
    notes = list(start.log.extent.notes)
    if count is None:
        notes.append("The replayed log is too long to count its saves; the newest ones are listed.")
    if lost is None:
        notes.append("The lost saves are unknown: the copy ends far from the log's end, or in another part of it.")
    if start.doubt:
        notes.append(f"It is unknown whether the primary confirmed saves after the log's end: {start.doubt}.")
    known = lost is not None and not start.doubt
    newest_kept = replayed[-1].at if replayed else plan.snapshot.stopped
    return ReachedPoint(
        snapshot=plan.snapshot.id,
        snapshot_at=plan.snapshot.stopped.isoformat(timespec="seconds"),
        confirmed_end=str(confirmed_end),
        replayed_to=str(replayed_to),
        last_commit_at=_write(replayed[-1]).at if replayed else "",
        replayed_bytes=max(replayed_to - plan.snapshot.start, 0),
        replayed_count=count,
        replayed=tuple(map(_write, replayed)),
        lost_count=len(lost or ()) if known else None,
        lost=tuple(map(_write, (lost or [])[-_LISTED:])),
        lost_seconds=_span(newest_kept, lost or ()) if known else None,
        notes=tuple(notes),
    )


def _span(newest_kept: datetime, lost: Sequence[TimedRecord]) -> float:
    return max([0.0, *((each.at - newest_kept).total_seconds() for each in lost)])


async def _replayed(
    plan: ReplayPlan, replayed_to: Lsn, pg_wal: Path, clock: Clock
) -> tuple[int | None, list[TimedRecord]]:
    """The number of replayed commits, None if counting takes too long, and the newest of them."""
    count, until, end = 0, clock.monotonic() + _COUNT_S, int(replayed_to)
    newest: list[TimedRecord] = []
    while end > plan.snapshot.start:
        if clock.monotonic() > until:
            return None, newest
        begin = max((end - 1) // _PIECE_BYTES * _PIECE_BYTES, plan.snapshot.start)
        found = await asyncio.to_thread(restored_commits, pg_wal, plan, begin, end)
        found = [each for each in found if each.end <= replayed_to]
        count, newest, end = count + len(found), (found + newest)[-_LISTED:], begin
    return count, newest


async def _lost(log: OpenLog, plan: ReplayPlan, replayed_to: Lsn) -> list[TimedRecord] | None:
    """The commits in the log after ``replayed_to``. A log may end within a record, which is no commit."""
    extent = log.extent
    if extent.part != plan.snapshot.part or extent.end - replayed_to > _MAX_LOST_BYTES:
        return None
    if replayed_to >= extent.end:
        return []
    begin = Lsn(replayed_to - replayed_to % PAGE_BYTES)
    data = b"".join([part async for _, _, part in log.read(begin, extent.end)])
    found = await asyncio.to_thread(list, timed_records(data, start=begin, segment_size=extent.segment_size))
    return [each for each in found if each.kind is TimedKind.COMMIT and each.start >= replayed_to]


def _write(commit: TimedRecord) -> Write:
    return Write(str(commit.start), commit.at.isoformat(timespec="microseconds"))


class NoRoom(Refused, kind="Refused"):
    """The copy does not fit on the disk."""


@dataclass(frozen=True, slots=True)
class DrillPreparation:
    start: LogAtStart
    binaries: Binaries
    estimate: Estimate
    timing: Timing
    record: ServerRecord  # the primary's newest settings; empty if the stores have none

    def check_room(self, folder: Path) -> None:
        reserve = _reserve(folder)
        if self.estimate.disk_bytes + reserve > self.estimate.free_bytes:
            raise NoRoom(
                f"the drill needs {size(self.estimate.disk_bytes)} of disk, and {existing_parent(folder)} has "
                f"{size(self.estimate.free_bytes)} free, of which {size(reserve)} have to stay free",
                hint=ROOM_HINT,
            )


async def until_disk_is_low(folder: Path, clock: Clock) -> str:
    """Returns the reason to end the drill. The estimate can be too low, and production may use the same disk."""
    reserve = _reserve(folder)
    while shutil.disk_usage(folder).free >= reserve:
        await clock.sleep(_POLL_S)
    return f"less than {size(reserve)} were free in {folder.parent}, and a full disk would harm other programs"


def _reserve(folder: Path) -> int:
    return min(shutil.disk_usage(existing_parent(folder)).total // _RESERVE_SHARE, _MAX_RESERVE_BYTES)


async def prepare(
    stores: Mapping[str, ObjectStore],
    keyring: Keyring,
    clock: Clock,
    *,
    folder: Path,
    tariff: Tariff,
    files: FileLoad,
    find_binaries: Callable[[int], Binaries],
    note: Callable[[str], None],
) -> DrillPreparation:
    """Plan the drill's recovery to the latest state, and estimate what it takes.

    Raises what the plan of a recovery raises.
    """
    vault = Vault(stores, keyring, clock, note=note)
    doubt = doubt_about(await current_leader(stores, keyring, clock), clock.now())
    catalogue = await vault.catalogue()  # before the log, which then reaches every snapshot's end
    log = await open_quorum_log(stores, keyring, clock, note)
    plan = choose(catalogue.summaries, log.extent, Latest())
    binaries = await asyncio.to_thread(find_binaries, plan.snapshot.major)
    manifest = await vault.restorable(plan.snapshot.id)
    history = parse_history(plan.timeline, log.extent.history_files.get(plan.timeline))
    record = await record_at(vault, manifest, NoProgress(), history=history, target=Latest(), end=plan.end)
    sizes = sizes_of(plan.snapshot, plan.wal_bytes, ReportedFiles(files.files, files.file_bytes))
    rates = with_line(await StoredReports(stores, keyring, clock).rates(), plan.snapshot)
    timing = Timing(sizes, rates, recovery_time.estimate(sizes, rates))
    records = await asyncio.gather(*(read_record(stores, verb, keyring) for verb in ("recover", "snapshot")))
    work = DrillWorkload(
        database_bytes=plan.snapshot.size,
        stored_bytes=sum(place.stored for place in manifest.places),
        wal_bytes=plan.wal_bytes,
        segment_bytes=plan.snapshot.segment_size,
        read_bytes_s=bandwidth(records),
        files=files,
    )
    free = shutil.disk_usage(existing_parent(folder)).free
    needs = estimate(work, timing, tariff, free)
    return DrillPreparation(LogAtStart(log, doubt), binaries, needs, timing, record or ServerRecord())
