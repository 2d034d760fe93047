"""Reads from the stores what a drill will recover, and estimates what that needs."""

from __future__ import annotations

import asyncio
import shutil
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from threefold.features.cost.measurements import bandwidth
from threefold.features.drill.costs import FileLoad, Tariff, Workload, estimate
from threefold.features.drill.recovery_point import LogAtStart, doubt_about
from threefold.features.drill.reports.stored import StoredReports
from threefold.features.drill.result import Estimate, Timing
from threefold.features.drill.workspace import WORK_DIR_HINT
from threefold.kernel.clock import Clock
from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.errors import Refused, Unavailable
from threefold.kernel.output.progress import NoProgress
from threefold.kernel.output.words import size
from threefold.postgres.binaries import Binaries
from threefold.postgres.wal.timeline import parse_history
from threefold.protect.reports.wake_up import current_leader
from threefold.recover.estimate import estimate as recovery_time
from threefold.recover.folder.destination import existing_parent
from threefold.recover.plan.log import open_quorum_log
from threefold.recover.plan.replay_plan import choose
from threefold.recover.plan.targets import Latest
from threefold.recover.server_settings.recorded_settings import record_at
from threefold.storage.stores.store import ObjectStore
from threefold.storage.traffic.traffic_recorder import read_record
from threefold.storage.vault.chunk_store import Vault
from threefold.storage.vault.server_record import ServerRecord

ROOM_HINT: Final = f"free disk space, or {WORK_DIR_HINT}"
_RESERVE_SHARE: Final = 20  # a drill leaves 5 % of the disk free
_MAX_RESERVE_BYTES: Final = 2 * 10**9
_POLL_S: Final = 0.1


class NoRoom(Refused, kind="Refused"):
    """The copy does not fit on the disk."""


@dataclass(frozen=True, slots=True)
class Preparation:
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
) -> Preparation:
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
    sizes = recovery_time.Sizes(plan.snapshot.size, plan.wal_bytes, files.files, files.file_bytes)
    rates = await _earlier_rates(StoredReports(stores, keyring, clock))
    timing = Timing(sizes, rates, recovery_time.estimate(sizes, rates))
    records = await asyncio.gather(*(read_record(stores, verb, keyring) for verb in ("recover", "snapshot")))
    work = Workload(
        database_bytes=plan.snapshot.size,
        stored_bytes=sum(place.stored for place in manifest.places),
        wal_bytes=plan.wal_bytes,
        segment_bytes=plan.snapshot.segment_size,
        read_bytes_s=bandwidth(records),
        files=files,
    )
    free = shutil.disk_usage(existing_parent(folder)).free
    needs = estimate(work, timing, tariff, free)
    return Preparation(LogAtStart(log, doubt), binaries, needs, timing, record or ServerRecord())


async def _earlier_rates(reports: StoredReports) -> recovery_time.Rates:
    try:
        return (await reports.history()).rates
    except Unavailable:  # a drill does not fail for its estimate
        return recovery_time.DEFAULT_RATES
