"""Lets a recovery check or change the server after its replay, and before a client can reach it.

PostgreSQL promotes itself at the end of the WAL. So it replays where no client reaches it, and is stopped for the
check. Without a TCP port, the check cannot mistake it for the old server at the same address.
"""

from __future__ import annotations

import math
import os
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from typing import Final

from threefold.postgres.server.process import Server
from threefold.postgres.server.temporary_folder import folder_for_server
from threefold.recover.conf_files.settings_files import effective
from threefold.recover.folder.destination import Destination
from threefold.recover.server_settings.isolation import PRELOADED, WORKERS_OFF, libraries_kept

# The server takes no rows from publishers, and keeps the WAL that it has to archive.
NO_OUTBOUND: Final = {**WORKERS_OFF, "archive_command": "", "archive_library": ""}
_PRIVATE: Final = {**NO_OUTBOUND, "listen_addresses": "", "autovacuum": "off"}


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
