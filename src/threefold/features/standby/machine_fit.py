"""Compares the standby's machine with the primary's, and makes the database right for it at the promotion.

A standby replays the primary's indexes byte for byte, and cannot rebuild them. So the agent reports a different sort
order while there is time to remove it, and a promotion rebuilds the indexes before it admits clients.

The folder's marker keeps the result, as a `MachineComparison`.

The promotion also repairs the sequences that the replay has left wrong. unlogged_sequences.py and copied_sequences.py
in postgres/server explain the two faults of PostgreSQL's replay.
"""

from __future__ import annotations

import asyncio
import math
from collections import defaultdict
from dataclasses import replace
from pathlib import Path
from typing import Final

from threefold.features.standby.standby_folder import editing_standby
from threefold.features.standby.standby_runner import StandbyRunner
from threefold.kernel.errors import ThreefoldError, Unavailable
from threefold.kernel.lsn import Lsn
from threefold.kernel.output.progress import NoProgress, Progress
from threefold.kernel.parsing.json_records import from_json, to_json
from threefold.postgres.conninfo import database_name
from threefold.postgres.server import copied_sequences, unlogged_sequences
from threefold.postgres.server.process import Server
from threefold.postgres.sql import read_only_session
from threefold.protect.snapshot.database_needs import DATABASES, listed_needs
from threefold.recover.folder.durable_writes import disk_errors
from threefold.recover.folder.marker import MachineComparison, read_marker
from threefold.recover.folder.reservation import is_reserved
from threefold.recover.machine.indexes import IndexRebuild, NotOpened
from threefold.recover.machine.lacks import LACKS, LackEffect, lacks
from threefold.recover.machine.machine_check import MachineCheck
from threefold.recover.machine.needs import locales_in_use
from threefold.recover.machine.offer import inspect_offer
from threefold.recover.machine.sort_history import with_unknown_order
from threefold.recover.replay.open_server import reserved
from threefold.recover.replay.private_replay import privately
from threefold.storage.quorum.log_parts import timeline_of
from threefold.storage.vault.server_record import DatabaseNeeds, DocumentName, ServerRecord

_SEQUENCE_FILES: Final = "SELECT relfilenode FROM pg_class WHERE relkind = 'S' AND relpersistence = 'p'"
_SEQUENCES_TIMEOUT_S: Final = 3.0

# The checkpoints of the rebuild must not remove WAL that the log needs next: the DRaaS server has no slot yet.
_KEEP_WAL: Final = {"wal_keep_size": "1000000GB"}
OPEN_ANYWAY: Final = "threefold-open-anyway"  # a file in the data folder, which the administrator creates
REBUILDS: Final = "queries on the standby can miss rows, and a switch takes longer, because it rebuilds indexes"


async def sequences_need_repair(runner: StandbyRunner) -> bool:
    """Decide whether a promotion of the running standby may leave a sequence wrong. True also if that is unknown."""
    try:
        return await _has_doubtful_sequence(runner)
    except (ThreefoldError, OSError):
        return True


async def _has_doubtful_sequence(runner: StandbyRunner) -> bool:
    """Look for a sequence that may need a repair. Raises ThreefoldError or OSError.

    A new file has no content until the next restartpoint, so the catalog has to say whether it is a sequence.
    """
    unwritten = await asyncio.to_thread(_unwritten_files, runner.data_dir)
    if unwritten is None:
        return True
    for oid, name in await runner.queries.rows("SELECT oid, datname FROM pg_database") if unwritten else ():
        if oid in unwritten:
            async with read_only_session(runner.conninfo, dbname=name, timeout_s=_SEQUENCES_TIMEOUT_S) as link:
                if any(row["relfilenode"] in unwritten[oid] for row in await link.rows(_SEQUENCE_FILES)):
                    return True
    return False


async def repair_sequences(server: Server) -> list[str]:
    """Repair the sequences of a promoted standby that is stopped, and return a message for each failure."""
    with disk_errors(server.data_dir):
        await asyncio.to_thread(unlogged_sequences.repair, server.data_dir)
        return await copied_sequences.advance(server, _replay_start(server.data_dir))


def _unwritten_files(data_dir: Path) -> dict[int, set[int]] | None:
    """List by database the files that may be new sequences. Return None if the files show that a repair is needed."""
    if unlogged_sequences.any_unwritten(data_dir):
        return None
    since, unwritten, doubtful = _replay_start(data_dir), defaultdict[int, set[int]](set), []
    for page in copied_sequences.single_pages(data_dir):
        if page.may_be_behind(since):
            doubtful.append(page)
        if page.is_unwritten:
            unwritten[page.database].add(page.file_number)
    if doubtful and not copied_sequences.are_from_nextval(doubtful, data_dir / "pg_wal"):
        return None
    return unwritten


def _replay_start(data_dir: Path) -> Lsn:
    """Read where the standby began to replay. The marker has that for a former primary that was not rebuilt."""
    demoted_at = read_marker(data_dir).replay_start
    return copied_sequences.replay_start(data_dir) if demoted_at is None else demoted_at


def first_needs(*records: ServerRecord | None) -> MachineComparison:
    """Return the marker's ``machine`` entry for a newly restored standby: what these records of the primary need.

    `MachineFit.assess` later adds the result of the comparison.
    """
    return MachineComparison(records=[to_json(_needs(each)) for each in records if each and each.databases])


def machine_faults(data_dir: Path) -> list[str]:
    """Read from the marker what the standby's machine lacks to replace the primary's, each with its remedy."""
    return _entry(data_dir).faults


def build_obstacle(data_dir: Path) -> str:
    """Read from the marker why `MachineFit.require_build` would refuse the promotion, or return ""."""
    allowed = data_dir / OPEN_ANYWAY
    lack = _entry(data_dir).build
    return f"{lack} (or go on without it: `touch {allowed}`)" if lack and not allowed.exists() else ""


class MachineFit:
    """Tracks whether the standby's machine suits the primary's databases, and promotes it safely if in doubt."""

    def __init__(self, data_dir: Path, progress: Progress) -> None:
        self._data_dir = data_dir
        self._progress = progress
        # What this process has compared. It is not in the marker, because packages can change before the next agent.
        self._assessed: tuple[list[ServerRecord], list[DatabaseNeeds]] | None = None
        self._newer: ServerRecord | None = None  # a newer record of the primary, kept until the marker has it
        self._saw_databases = False  # the last comparison has read the standby's list of databases
        self._refusal: NotOpened | None = None

    async def assess(self, runner: StandbyRunner, newer: ServerRecord | None = None) -> None:
        """Compare this machine with what the primary's databases need, and save the result in the marker.

        ``newer`` is a record of the primary that the standby has not seen yet. The comparison is skipped if this
        process has made it with the same needs.
        """
        self._newer, records = newer or self._newer, self._records()
        if self._newer and self._newer.databases and _needs(self._newer) not in records[-1:]:
            records = [*records[:1], _needs(self._newer)]
        if records:
            unrecorded = await _unrecorded(runner, records[-1])
            self._saw_databases = unrecorded is not None
            if unrecorded is None:
                unrecorded = self._assessed[1] if self._assessed else []
            if (records, unrecorded) != self._assessed or _entry(self._data_dir).inspect is None:
                await self._compare(runner, records, unrecorded)
        self._newer = None

    async def _compare(
        self, runner: StandbyRunner, records: list[ServerRecord], unrecorded: list[DatabaseNeeds]
    ) -> None:
        """Find what this machine lacks or sorts differently, and write that and the ``records`` into the marker.

        ``unrecorded`` has the databases whose locale no record covers; with any, the promotion has to check the
        indexes.
        """
        now = replace(records[-1], databases=(*records[-1].databases, *unrecorded))
        check = MachineCheck(runner.server.binaries, NoProgress(), records=records[-1:])
        lacking = await check.lacks(now)
        build = next((str(each) for each in lacking if each.effect is LackEffect.MAY_FAIL), "")
        faults = [str(each) for each in lacking if each.effect is not LackEffect.WORKS]
        faults += [f"{each}: {REBUILDS}" for each in await check.differences()]
        check.records = records
        inspect = bool(unrecorded) or await check.may_sort_differently()
        entry = MachineComparison(records=[*map(to_json, records)], faults=faults, build=build, inspect=inspect)
        with disk_errors(self._data_dir), editing_standby(self._data_dir) as marker:
            marker.machine = entry
        self._assessed = records, unrecorded

    def reached(self, timeline: int) -> None:
        """Note the timeline at the end of the replay. If its machine has no record, the promotion rebuilds the indexes.

        That machine may have rebuilt them for itself, and was lost before the leader had stored its settings.
        """
        marker, records = read_marker(self._data_dir), self._records()
        document = DocumentName.parse(marker.settings)
        recorded = max(marker.snapshot_timeline, timeline_of(document.line) if document else 0)
        if records and 0 < recorded < timeline and (unknown := with_unknown_order(records[-1])) not in records:
            with disk_errors(self._data_dir), editing_standby(self._data_dir) as marker:
                marker.machine.records = [*map(to_json, [*records, unknown])]

    async def require_build(self, runner: StandbyRunner) -> None:
        """Raise NotOpened if this PostgreSQL may not read what the primary's wrote, unless that is allowed."""
        allowed = self._data_dir / OPEN_ANYWAY
        newest = next((each for each in (self._newer, *self._records()[::-1]) if each and each.build is not None), None)
        if newest is None or not newest.build or allowed.exists():
            return
        record = ServerRecord(installation=newest.installation)
        offer = await asyncio.to_thread(inspect_offer, runner.server.binaries, record)
        for lack in lacks(record, offer):
            if lack.effect is LackEffect.MAY_FAIL:
                raise NotOpened(
                    f"the standby is not promoted, because {LACKS} {lack.what}",
                    hint=f"install it as root, and restart this site's agent (or go on without it: `touch {allowed}`):"
                    f"\n{lack.command}",
                )

    async def needs_inspection(self, runner: StandbyRunner) -> bool:
        """Decide whether the promotion has to check the indexes. True also if that is unknown."""
        try:
            await self.assess(runner)
        except (ThreefoldError, OSError):
            return True
        if runner.runs_other_programs():  # `promote` restarts the server, with the programs that were compared
            return True
        return not self._saw_databases or _entry(self._data_dir).inspect is not False

    @property
    def is_unfinished(self) -> bool:
        """Tell whether a promotion without clients has begun and not ended. It is continued with the full check."""
        return is_reserved(self._data_dir)

    async def promote(self, runner: StandbyRunner, *, inspect: bool = True) -> list[str]:
        """Promote the standby where no client reaches it, rebuild its indexes for this machine, and start it.

        Without ``inspect``, only its sequences are repaired, so that it admits clients again much sooner.
        Returns sentences that say what was rebuilt, and what is still wrong. Another call continues after a crash.
        Raises NotOpened, if rows contradict this machine's sort order, until the administrator allows these faults.
        """
        server, allowed = runner.server, self._data_dir / OPEN_ANYWAY
        if self._refusal and not allowed.exists():
            raise self._refusal
        # A missing extension or locale was reported long before, and must not keep the other databases closed.
        check = MachineCheck(server.binaries, self._progress, tolerates=True, records=self._records())
        way_out, own_database = f"run `touch {allowed}`", database_name(runner.conninfo)
        indexes = IndexRebuild(check, self._progress, allowed.exists(), way_out, stays_open=own_database)
        await runner.stop()
        with reserved(server):
            server.settings |= _KEEP_WAL
            async with privately(server):
                await runner.launch(write=False)
                if (self._data_dir / "standby.signal").exists():
                    await server.promote(timeout=math.inf)
            failures = await repair_sequences(server)
            try:
                if inspect:
                    await indexes.run(server)
            except NotOpened as error:
                self._refusal = error
                raise
        await runner.stop()  # so that the runner does not take this end of the server for a crash
        await runner.launch(write=False)
        allowed.unlink(missing_ok=True)
        self._refusal = None
        return [*indexes.outcome(), *failures]

    def forget(self) -> None:
        """Clear the comparison from the marker, and the permission to open the database anyway.

        Call this after a promotion: the indexes then belong to this machine.
        """
        with disk_errors(self._data_dir):
            with editing_standby(self._data_dir) as marker:
                marker.machine = MachineComparison()
            (self._data_dir / OPEN_ANYWAY).unlink(missing_ok=True)

    def _records(self) -> list[ServerRecord]:
        """Read the first and the newest record of the primary's needs from the marker."""
        return [from_json(ServerRecord, each) for each in _entry(self._data_dir).records]


async def _unrecorded(runner: StandbyRunner, record: ServerRecord) -> list[DatabaseNeeds] | None:
    """Ask the standby for the databases that use a locale which the primary's record lacks.

    Such databases exist because only a restart or a reload of the primary makes a new record. Returns None if the
    standby does not answer.
    """
    if runner.server.pid is None:
        return None
    try:
        rows = await runner.queries.rows(f"SELECT to_json(d) FROM ({DATABASES}) d")  # noqa: S608 - a constant
    except Unavailable:
        return None
    collations, locales = {each.definition for each in record.collations}, locales_in_use(record).keys()
    return [
        each
        for each in (listed_needs(row) for (row,) in rows if row["open"] and row["name"] != "template1")
        if not (locales >= set(each.locales) and collations >= {used.definition for used in each.collations})
    ]


def _needs(record: ServerRecord) -> ServerRecord:
    """Reduce a record of the primary to what it needs of a machine, so that the marker can keep it.

    The settings are left out, because they can contain passwords.
    """
    databases = tuple(replace(each, char_indexes=()) for each in record.databases)
    return ServerRecord(databases=databases, installation=record.installation, processor=record.processor)


def _entry(data_dir: Path) -> MachineComparison:
    """Read the ``machine`` entry of the standby's marker, which has the state of the comparison."""
    return read_marker(data_dir).machine
