"""Measures the room that a primary has left for WAL.

PostgreSQL cannot report its free space. On its own machine, the disk is asked. Elsewhere, the room is the `CAPACITY`
that `threefold up --admin` has measured, less what the databases and the WAL take now.
"""

from __future__ import annotations

import asyncio
import shutil
from pathlib import Path
from typing import Final

from threefold.postgres.server.pid_file import read_pid_file
from threefold.postgres.sql import Row, SqlLink

CAPACITY: Final = "threefold.disk_bytes"  # a setting of Threefold's role: the free bytes plus those of `USED`
USED: Final = "SELECT (pg_tablespace_size('pg_default') + sum(size))::int8 AS used FROM pg_ls_waldir()"
_SERVER: Final = f"""
SELECT (SELECT setting FROM pg_settings WHERE name = 'data_directory') AS folder,
       floor(extract(epoch FROM pg_postmaster_start_time()))::int8 AS started,
       coalesce(inet_server_addr() = inet_client_addr() OR inet_server_addr() << '127.0.0.0/8', true) AS is_near,
       nullif(current_setting('{CAPACITY}', true), '')::int8 AS capacity
"""  # noqa: S608 - a constant


async def read_free_bytes(sql: SqlLink) -> int | None:
    """Measure the room for WAL on the server of this session. Returns None if it is unknown. Raises ThreefoldError."""
    (server,) = await sql.rows(_SERVER)
    free = await asyncio.to_thread(_free_on_this_machine, server) if server["folder"] else None
    if free is None and server["capacity"] is not None:
        free = server["capacity"] - (await sql.rows(USED))[0]["used"]
    return None if free is None or free < 0 else free  # negative: the disk was enlarged after its measurement


def _free_on_this_machine(server: Row) -> int | None:
    """Ask the disk for its free bytes. Returns None unless the server runs on this machine.

    postmaster.pid proves that by the time of the start. Only root and PostgreSQL's user may look into the data folder.
    For other users, the connection's addresses decide, and the WAL counts as being on that folder's disk.
    """
    folder = Path(server["folder"])
    try:
        try:
            is_here = abs(int(read_pid_file(folder).started) - server["started"]) <= 1
            folder /= "pg_wal"
        except PermissionError:
            is_here = server["is_near"]
        return shutil.disk_usage(folder).free if is_here else None
    except (OSError, ValueError):
        return None
