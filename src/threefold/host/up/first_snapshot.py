"""The step of `threefold up` that gives a recovery a snapshot to begin with.

After a recovery, the stores usually have one already (recover/plan/stored_base.py). `up` then goes on, and the DRaaS
server takes the new one in the background (host/serving/extra_snapshots.py). Otherwise `up` waits for a snapshot, and
says how long that takes and what it means for people's work.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from operator import methodcaller
from typing import Final

from threefold.health.status.status_memory import prompt_answers
from threefold.host.up.stack import Stack
from threefold.kernel.clock import Clock, SystemClock
from threefold.kernel.errors import NotFound, ThreefoldError
from threefold.kernel.majority import QUORUM
from threefold.kernel.output.words import size
from threefold.kernel.process.planned import SetUpMark
from threefold.kernel.process.tasks import cancel_and_wait
from threefold.postgres.replication.connection import ReplicationLink
from threefold.postgres.sql import read_only_session
from threefold.protect.components import Components, open_parts
from threefold.protect.leader.snapshot_process import APPLICATION_NAME, snapshot_is_running
from threefold.protect.reports.leader_beacon import LEADER
from threefold.recover.estimate.estimate import about
from threefold.recover.plan.stored_base import StoredBase, base_in_stores
from threefold.settings.home import Home
from threefold.storage.quorum.recovery_reader import read_extent
from threefold.storage.quorum.slot_view import Keep
from threefold.storage.stores.store import ObjectStore, Unknown
from threefold.storage.vault.chunk_store import Vault

_SESSION: Final = "threefold up"
_POLL_S: Final = 0.5
_ANSWER_S: Final = 10.0
_TIMELINE_S: Final = 20.0  # the leader first brings the end of the old timeline to two stores
_LEADER_BEGINS_S: Final = 15.0  # until the leader's own `threefold snapshot` has connected
_MEASURED_S: Final = 5.0  # of a snapshot's progress, for the first estimate
_MAX_NOTE_INTERVAL_S: Final = 300.0
_PROGRESS: Final = """
SELECT backup_streamed AS done, backup_total AS total FROM pg_stat_progress_basebackup JOIN pg_stat_activity USING (pid)
WHERE application_name = %s AND backup_total > 0 AND backup_streamed > 0
"""
_NOTES: Final = {
    StoredBase.INHERITED: "the protection continues from the stored snapshot; a new one follows by itself",
    StoredBase.ONE_COPY: "taking a snapshot: only one store has parts of the last one or of its log.\n"
    "People can work meanwhile. Until it ends, a recovery depends on that store.",
    StoredBase.MISSING: "taking a snapshot: no stored one leads to this database.\n"
    "Let people in when it has ended: a disaster before that would lose their work.",
}


@dataclass(frozen=True, slots=True)
class SnapshotSituation:
    """What the stores have for the primary.

    ``is_first`` says that they have no snapshot at all. ``is_new_part`` says that the log has earlier parts, so that
    the leader takes a missing snapshot by itself.
    """

    base: StoredBase
    is_first: bool = False
    is_new_part: bool = False

    @property
    def note(self) -> str:
        """Return what `up` says about the snapshot, or "" if there is nothing to do."""
        return "taking the first snapshot" if self.is_first else _NOTES.get(self.base, "")


async def read_situation(home: Home, dsn: str) -> SnapshotSituation:
    """Ask the stores for the base of the primary at ``dsn``, whose DRaaS server leads. Raises ThreefoldError."""
    async with await ReplicationLink.connect(dsn, application_name=_SESSION) as link:
        identity = await link.identify()
    async with open_parts(home.settings) as parts:
        clock = parts.clock
        deadline = clock.monotonic() + _TIMELINE_S
        while True:
            vault = Vault(await _answering(parts), parts.keyring, clock)
            catalogue = await vault.catalogue()
            if not catalogue.summaries:
                return SnapshotSituation(StoredBase.MISSING, is_first=True)
            with suppress(NotFound):
                extent = await read_extent(vault.stores, parts.keyring, clock, keeps=Keep.HEADER)
                if (extent.system_identifier, extent.timeline) == (identity.system_id, identity.timeline):
                    base = await base_in_stores(vault, extent, catalogue)
                    return SnapshotSituation(base, is_new_part=extent.part > 0)
            if clock.monotonic() > deadline:
                return SnapshotSituation(StoredBase.MISSING)
            await clock.sleep(_POLL_S)


async def _answering(parts: Components) -> dict[str, ObjectStore]:
    """Return the stores that answer now, so that no read waits for a lost one. All of them if these are too few."""
    deadline = parts.clock.monotonic() + _ANSWER_S
    answers = await prompt_answers(parts.stores, methodcaller("read", LEADER), parts.clock, deadline)
    names = [name for name, answer in answers.items() if not isinstance(answer, Unknown)]
    return {name: parts.stores[name] for name in (names if len(names) >= QUORUM else answers)}


async def take_snapshot(stack: Stack, dsn: str, situation: SnapshotSituation, note: Callable[[str], None]) -> None:
    """Return when the stores have a snapshot of the primary. Raises ThreefoldError.

    If the leader takes one, this waits for it, because a second snapshot would only share the line.
    """
    if situation.is_first:
        await stack.run("snapshot")
        return
    clock = SystemClock()
    timing = asyncio.create_task(_say_time_left(dsn, clock, note))
    try:
        leader_takes_it = situation.is_new_part and situation.base is StoredBase.MISSING
        if not await _is_taken_by_another(stack, dsn, clock, _LEADER_BEGINS_S if leader_takes_it else 0.0):
            await stack.run("snapshot")
    finally:
        await cancel_and_wait(timing)


async def _is_taken_by_another(stack: Stack, dsn: str, clock: Clock, begins_within_s: float) -> bool:
    """Wait for the end of a snapshot that runs or is about to begin, and return whether it has given a base."""
    deadline = clock.monotonic() + begins_within_s
    while not await snapshot_is_running(dsn) and clock.monotonic() < deadline:
        await clock.sleep(_POLL_S)
    while await snapshot_is_running(dsn):
        SetUpMark(stack.home.folder, clock).extend()
        await clock.sleep(_POLL_S)
    return (await read_situation(stack.home, dsn)).base.protects


async def _say_time_left(dsn: str, clock: Clock, note: Callable[[str], None]) -> None:
    """Say how long the running snapshot still takes, at growing intervals, until cancelled.

    The time follows from the progress so far. Sizes would not give it: the stores have most chunks already.
    """
    while (first := await _progress(dsn)) is None:
        await clock.sleep(_POLL_S)
    began, interval_s = clock.monotonic(), _MEASURED_S
    while True:
        await clock.sleep(interval_s)
        interval_s = min(4 * interval_s, _MAX_NOTE_INTERVAL_S)
        done, total = await _progress(dsn) or first
        if first[0] < done < total:
            left_s = (total - done) * (clock.monotonic() - began) / (done - first[0])
            note(f"the snapshot has {size(done)} of {size(total)}, and takes {about(left_s)} more")


async def _progress(dsn: str) -> tuple[int, int] | None:
    """Return the bytes that the primary has sent for a snapshot, and their total. None if none runs, or if unknown."""
    with suppress(ThreefoldError):
        async with read_only_session(dsn, application_name=_SESSION) as sql:
            for row in await sql.rows(_PROGRESS, APPLICATION_NAME):
                return int(row["done"]), int(row["total"])
    return None
