"""Decides whether a standby's sequences need a repair at its promotion, and repairs them.

unlogged_sequences.py and copied_sequences.py in postgres/server explain the two faults of PostgreSQL's replay.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from pathlib import Path
from typing import Final

from threefold.features.standby.server import StandbyRunner
from threefold.kernel.lsn import Lsn
from threefold.postgres.server import copied_sequences, unlogged_sequences
from threefold.postgres.server.process import Server
from threefold.postgres.sql import read_only_session
from threefold.recover.folder.marker import read_marker
from threefold.recover.folder.writing import disk_errors

_SEQUENCE_FILES: Final = "SELECT relfilenode FROM pg_class WHERE relkind = 'S' AND relpersistence = 'p'"
_TIMEOUT_S: Final = 3.0


async def need_repair(runner: StandbyRunner) -> bool:
    """Decide whether a promotion of the running standby may now leave a sequence wrong.

    A new file has no content until the next restartpoint, so the catalog has to say whether it is a sequence. Raises
    ThreefoldError or OSError if the answer is unknown.
    """
    unwritten = await asyncio.to_thread(_unwritten_files, runner.data_dir)
    if unwritten is None:
        return True
    for oid, name in await runner.queries.rows("SELECT oid, datname FROM pg_database") if unwritten else ():
        if oid in unwritten:
            async with read_only_session(runner.conninfo, dbname=name, timeout_s=_TIMEOUT_S) as link:
                if any(row["relfilenode"] in unwritten[oid] for row in await link.rows(_SEQUENCE_FILES)):
                    return True
    return False


async def repair(server: Server) -> list[str]:
    """Repair the sequences of a promoted standby that is stopped, and return a message for each failure."""
    with disk_errors(server.data_dir):
        await asyncio.to_thread(unlogged_sequences.repair, server.data_dir)
        return await copied_sequences.advance(server, _replay_start(server.data_dir))


def _unwritten_files(data_dir: Path) -> dict[int, set[int]] | None:
    """List by database the files that may be new sequences. Return None if the files show that a repair is needed."""
    if unlogged_sequences.any_unwritten(data_dir):
        return None
    since, unwritten = _replay_start(data_dir), defaultdict[int, set[int]](set)
    for page in copied_sequences.single_pages(data_dir):
        if page.may_be_behind(since):
            return None
        if page.is_unwritten:
            unwritten[page.database].add(page.file_number)
    return unwritten


def _replay_start(data_dir: Path) -> Lsn:
    """Read where the standby began to replay. The marker has that for a former primary that was not rebuilt."""
    demoted_at = read_marker(data_dir).replay_start
    return copied_sequences.replay_start(data_dir) if demoted_at is None else demoted_at
