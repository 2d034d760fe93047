"""Completes the export of single moments and pinned snapshots: their WAL, their files, and their part of the README."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from threefold.kernel.output.progress import Progress
from threefold.recover.eject.file_sets import FILES, export_sets
from threefold.recover.eject.readme import sibling_folder
from threefold.recover.files.files_moment import moment_of
from threefold.recover.plan.log import LogExtent, OpenLog, ended_at
from threefold.recover.plan.replay_plan import choose
from threefold.recover.plan.targets import Immediate
from threefold.recover.wal.stop_point import StopPoint
from threefold.recover.wal.wal_files import place_wal
from threefold.storage.files.set_stores import stored_sets
from threefold.storage.vault.chunk_store import Vault
from threefold.storage.vault.copy_records import CopyRecords
from threefold.storage.vault.manifest import Summary
from threefold.storage.vault.revisions import original


async def complete_copy(
    vault: Vault, log: OpenLog, snapshot: Summary, records: CopyRecords, to: Path, progress: Progress
) -> dict[str, str]:
    """Give an exported single moment its WAL, and a pinned snapshot its files. Returns what was skipped, and why.

    That WAL goes into the base backup, as with pg_basebackup. In the archive, it could replace a complete segment.
    """
    if snapshot.is_single:
        await place_wal(log, snapshot, to / "base" / original(snapshot.id), progress, end=snapshot.stop)
    if not records.names_of(snapshot.id):
        return {}
    return await _export_files(vault, log.extent, snapshot, to, progress)


def archived_log(log: OpenLog, snapshots: Sequence[Summary]) -> tuple[OpenLog, list[Summary]]:
    """Return the log for the export's archive, and the snapshots from which it can be replayed to its end.

    If all snapshots are single moments, that log ends with the newest one.
    """
    if replayed := [each for each in snapshots if not each.is_single]:
        return log, replayed
    plan = choose(snapshots, log.extent, Immediate())
    return ended_at(log, plan.timeline, plan.end), [replace(plan.snapshot, is_single=False)]


async def _export_files(
    vault: Vault, extent: LogExtent, snapshot: Summary, to: Path, progress: Progress
) -> dict[str, str]:
    """Export the application's files at the moment of a snapshot, and return the problems by the set's description."""
    if not (names := await stored_sets(vault.stores)):
        return {}
    (store,) = vault.stores.values()
    plan = choose([snapshot], extent, Immediate())
    moment = moment_of(plan, StopPoint(plan.end, plan.timeline, last_commit=None, quiet_from=plan.end), extent)
    folder = sibling_folder(to / "base" / original(snapshot.id), FILES)
    folder.mkdir(mode=0o700, exist_ok=True)
    sets = await export_sets(store, vault.keyring, vault.clock, names, moment, folder, progress)
    return {f"files of {each.name} in {folder.name}": each.problems[0] for each in sets if each.problems}


def copies_section(snapshots: Sequence[Summary], records: CopyRecords) -> str:
    """Return the README's section on the single moments and the pinned ones of these snapshots, or "" without any."""
    rows = ""
    for each in snapshots:
        pins = ", ".join(records.names_of(each.id))
        if pins or each.is_single:
            # PostgreSQL notices a target only at the next record, which a single moment lacks.
            line = "restore_command = 'false'" if each.is_single else "recovery_target = 'immediate'"
            rows += f"| `base/{original(each.id)}` | {'yes' if each.is_single else 'no'} | {pins} | `{line}` |\n"
    if not rows:
        return ""
    return f"""
## Single moments and pins

| base backup | single moment | pinned as | its line |
|---|---|---|---|
{rows}
To recover the moment of one of these, set `BASE` to it, and add its line and `recovery_target_timeline = 'current'`
above `END`. A single moment has its WAL in its own `pg_wal`, and no later moment can be reached from it.
`base/ID-{FILES}/{FILES}` has the application's files of a pinned one. For those of another, pin it and eject again.
"""
