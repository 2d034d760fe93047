"""Detaches the clone of a folder with its own database, so that its PostgreSQL works without Threefold."""

from __future__ import annotations

import asyncio
import shlex
from contextlib import suppress

import psycopg

from threefold.assembly.bootstrap.components import primary_of
from threefold.engine.production.server_marks import ServerMarks
from threefold.kernel.clock import SystemClock
from threefold.kernel.errors import ThreefoldError
from threefold.setup.home import Home
from threefold.supervisor.primary import LocalPrimary
from threefold.workflows.production import decide_fork_of_copy


def is_own_copy(home: Home) -> bool:
    """Decide from its data folder whether the folder's own database is marked as a copy. It need not run."""
    histories = (home.primary / "pg_wal").glob("*.history")
    timeline = max((int(each.stem, 16) for each in histories), default=1)
    mark = ServerMarks(primary_of(home.settings).slot).copy(timeline)
    return (home.primary / "pg_replslot" / mark).is_dir()


async def detach_own_copy(home: Home, *, drop_slot: bool) -> str:
    """Take the wait of commits back in the stopped database, and return the command that starts it."""
    local, primary = LocalPrimary(home, SystemClock()), primary_of(home.settings)
    try:
        await local.start()
        with suppress(ThreefoldError):  # the note then lapses
            await decide_fork_of_copy(home.settings, primary)
        await asyncio.to_thread(_release, local.conninfo(), primary.slot if drop_slot else "")
    finally:
        await local.stop()
    return shlex.join(local.server.command())


def _release(conninfo: str, slot: str) -> None:
    """End the wait of commits, and drop the replication slot with this name if there is one."""
    with psycopg.connect(conninfo, autocommit=True) as connection:
        connection.execute("ALTER SYSTEM RESET synchronous_standby_names")
        connection.execute(
            "SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots WHERE slot_name = %s", (slot,)
        )
