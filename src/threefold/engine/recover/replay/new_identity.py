"""Makes a stopped server another database system, by the steps of PostgreSQL's pg_createsubscriber."""

from __future__ import annotations

import os
import subprocess

from threefold.engine.recover.replay.replay_control import with_identifier
from threefold.kernel.clock import Clock
from threefold.kernel.errors import Unavailable
from threefold.postgres.server.process import Server


def give_new_identifier(server: Server, clock: Clock) -> None:
    """Give a stopped server a new system identifier, by the steps of PostgreSQL's pg_createsubscriber.

    The server must be shut down cleanly, because its WAL has the old identifier, and is removed. Raises Unavailable if
    pg_resetwal fails, and OSError.
    """
    command = (server.binaries.program("pg_resetwal"), "-D", server.data_dir)
    identifier = int(clock.now().timestamp()) << 32 | int(clock.new_id()[:8], 16)
    with (server.data_dir / "global" / "pg_control").open("r+b") as file:
        os.pwrite(file.fileno(), with_identifier(file.read(), identifier), 0)
        os.fsync(file.fileno())
    done = subprocess.run(command, capture_output=True, text=True, check=False, cwd="/", **server.account.popen())
    if done.returncode:
        raise Unavailable(
            f"pg_resetwal failed: {' '.join(done.stderr.split())}", hint=f"delete {server.data_dir}, and recover again"
        )
