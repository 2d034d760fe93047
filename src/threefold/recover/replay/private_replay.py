"""Replays where no client reaches the server, so that a recovery can check, change or speed up the server first.

PostgreSQL promotes itself at the end of the WAL. So it replays where no client reaches it, and is stopped for the
check. Without a TCP port, the check cannot mistake it for the old server at the same address.

A long replay gets settings of its own, and its result is written to the disk afterwards. These settings are on the
command line of the private server, so no later start has them. Without fsync, a power failure can damage the folder. It
is therefore reserved (folder/reservation.py) until `sync_data_folder` has returned, and a recovery that continues it
compares every file with the snapshot again.

Settings that change what PostgreSQL writes at the promotion, such as wal_level, remain the server's own.
"""

from __future__ import annotations

import asyncio
import math
import os
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import asynccontextmanager, suppress
from itertools import chain
from pathlib import Path
from typing import Final

from threefold.kernel.clock import Clock
from threefold.kernel.disk.bulk_file import start_write_back
from threefold.kernel.machine.resources import free_memory_bytes
from threefold.kernel.process.tasks import cancel_and_wait
from threefold.postgres.server.process import Server
from threefold.postgres.server.temporary_folder import folder_for_server
from threefold.recover.folder.destination import Destination
from threefold.recover.postgresql_conf import effective
from threefold.recover.server_settings.outbound_connections import PRELOADED, WORKERS_OFF, libraries_kept
from threefold.recover.snapshot.file_writer import sync_paths

# The server takes no rows from publishers, and keeps the WAL that it has to archive.
NO_OUTBOUND: Final = {**WORKERS_OFF, "archive_command": "", "archive_library": ""}
_PRIVATE: Final = {**NO_OUTBOUND, "listen_addresses": "", "autovacuum": "off"}

LONG_LOG_BYTES: Final = 64 * 2**20  # for a shorter log, the restart would cost more than the settings save
_MB: Final = 2**20
_MIN_BUFFERS_BYTES: Final = 16 * _MB
_MEMORY_SHARE: Final = 4  # a quarter of the free memory
_LARGE_FILE_BYTES: Final = 4 * _MB
_WRITE_BACK_INTERVAL_S: Final = 0.05
_REQUIRED: Final = {
    "hot_standby": "off",  # no client reads, so the replay need not track transactions and locks
    "restart_after_crash": "off",  # a second attempt would need the deleted segments
}
_FASTER: Final = {
    "fsync": "off",
    "huge_pages": "try",
    "recovery_prefetch": "try",
    "wal_recycle": "off",  # a recycled segment would be written to the disk
}
# A restartpoint writes all changed pages. Its only use here is to delete segments.
_NO_RESTARTPOINTS: Final = {"max_wal_size": "1000000GB", "checkpoint_timeout": "1d"}


@asynccontextmanager
async def privately(server: Server) -> AsyncIterator[None]:
    """Keep clients away from a server that is started in the block, and stop the server at the block's end.

    The server has only a private socket, and connects to no other server.
    """
    own = server.settings
    libraries = libraries_kept(effective(server.data_dir).get(PRELOADED, ""))
    with folder_for_server("threefold-") as folder:
        if os.geteuid() == 0:
            os.chown(folder, server.account.uid, server.account.gid)
        # A drill's sandbox lets the server write only into the drill's folder, where its socket is private too.
        socket = {} if server.before_exec else {"unix_socket_directories": folder}
        server.settings = {**own, **_PRIVATE, PRELOADED: libraries, **socket}
        try:
            yield
            await server.stop("fast", timeout=math.inf)  # the checkpoint writes what the replay has changed
        finally:
            server.kill()
            server.settings = own


async def check_while_stopped(destination: Destination, check: Callable[[], Awaitable[None]]) -> None:
    """Run ``check`` while no server can start on the folder.

    If the check raises an error, or this process is killed, the folder stays that way.
    """
    destination.withhold()
    await check()
    destination.release()


def replay_settings(data_bytes: int | None, chosen: Mapping[str, str], *, restartpoints: bool) -> dict[str, str]:
    """Choose the PostgreSQL settings that make a long replay fast, such as fsync = off and larger buffers.

    Settings in ``chosen`` are the user's and stay, except those that the replay requires. ``data_bytes`` is the size of
    the snapshot and the log, which bounds the buffers; with None, the server keeps its own. Without ``restartpoints``,
    these are postponed for as long as possible.
    """
    settings = _FASTER | ({} if restartpoints else _NO_RESTARTPOINTS)
    if data_bytes is not None:
        free = free_memory_bytes()
        settings["shared_buffers"] = f"{max(min(data_bytes, free // _MEMORY_SHARE), _MIN_BUFFERS_BYTES) // _MB}MB"
    kept = {name.lower() for name in chosen}
    return {name: value for name, value in settings.items() if name not in kept} | _REQUIRED


@asynccontextmanager
async def early_write_back(data_dir: Path, clock: Clock) -> AsyncIterator[None]:
    """Keep the disk busy while a server in the block writes its last checkpoint, and stops.

    Without fsync, PostgreSQL leaves all these pages to the page cache. `sync_data_folder` still has to follow.
    """
    task = asyncio.create_task(_write_back_after_replay(data_dir, clock))
    try:
        yield
    finally:
        await cancel_and_wait(task)


async def _write_back_after_replay(data_dir: Path, clock: Clock) -> None:
    """Wait for the end of the replay, and then start to write the relations' changed pages, again and again."""
    # PostgreSQL removes this file before its checkpoint. Pages that it has written earlier may change again.
    while (data_dir / "recovery.signal").exists():
        await clock.sleep(_WRITE_BACK_INTERVAL_S)
    files = await asyncio.to_thread(_large_relation_files, data_dir)
    while True:
        for path in files:
            await asyncio.to_thread(start_write_back, path)
        await clock.sleep(_WRITE_BACK_INTERVAL_S)


def _large_relation_files(data_dir: Path) -> list[Path]:
    """List the files of large tables and indexes. The list is incomplete if the server deletes a file meanwhile."""
    large = []
    with suppress(OSError):
        for path in chain(data_dir.glob("base/*/*"), data_dir.glob("pg_tblspc/*/PG_*/*/*")):
            if path.stat().st_size >= _LARGE_FILE_BYTES:
                large.append(path)  # noqa: PERF401 - an error keeps what was found before it
    return large


def sync_data_folder(data_dir: Path) -> None:
    """Write all files and folders of a stopped server to the disk, with its tablespaces and WAL. Raises OSError."""
    files: list[Path] = []
    folders = list(data_dir.glob("pg_tblspc/*"))
    for root in (data_dir, data_dir / "pg_wal", *data_dir.glob("pg_tblspc/*/PG_*")):  # these can be behind links
        for folder, below, names in os.walk(root, onerror=_raise):
            below[:] = [name for name in below if name != "lost+found"]
            folders.append(Path(folder))
            files += (path for name in names if (path := Path(folder, name)).is_file())
    sync_paths(files, folders)


def _raise(error: OSError) -> None:
    """Raise an error that `os.walk` would ignore, so that no unreadable folder is left out of the sync."""
    raise error
