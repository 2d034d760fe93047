"""Runs a snapshot or a desk's feed as a child of the DRaaS server, at low priority so that it delays no commit."""

from __future__ import annotations

import asyncio
import json
from asyncio.subprocess import DEVNULL, PIPE
from collections.abc import Sequence
from contextlib import suppress
from typing import Final

import psutil

from threefold.kernel.errors import ThreefoldError
from threefold.kernel.process.child_process import start_child_async
from threefold.postgres.sql import read_only_session

APPLICATION_NAME: Final = "threefold snapshot"
_STOP_TIMEOUT_S: Final = 5.0
_NICE: Final = 10
_RUNNING: Final = "SELECT pid FROM pg_stat_replication WHERE application_name = %s"


async def snapshot_is_running(dsn: str) -> bool:
    """Ask the primary whether any process is taking a snapshot of it.

    Returns False without an answer, so that the caller attempts a snapshot, which reports the error.
    """
    with suppress(ThreefoldError):
        async with read_only_session(dsn, application_name="threefold look", timeout_s=5) as link:
            return bool(await link.rows(_RUNNING, APPLICATION_NAME))
    return False


async def run_at_low_priority(command: Sequence[str]) -> str:
    """Run a command with --json at low priority, and return why it failed, or "" if it succeeded.

    Cancelling the call ends the child process.
    """
    try:
        process = await start_child_async(command, stdin=DEVNULL, stdout=PIPE, stderr=DEVNULL)
    except OSError as error:
        return f"cannot start it: {error.strerror}"
    with suppress(psutil.Error):
        psutil.Process(process.pid).nice(_NICE)
    try:
        output, _ = await process.communicate()
    except asyncio.CancelledError:
        await _end(process)
        raise
    return "" if process.returncode == 0 else error_of(output) or f"it ended with exit code {process.returncode}"


def error_of(output: bytes) -> str:
    """Extract the error and its hint from the ``--json`` output of a command. Returns "" if it has none."""
    for line in reversed(output.splitlines()):
        with suppress(ValueError):
            record = json.loads(line)
            if isinstance(record, dict) and record.get("type") == "error":
                return "; hint: ".join(str(record[name]) for name in ("error", "hint") if record.get(name))
    return ""


async def _end(process: asyncio.subprocess.Process) -> None:
    """Terminate the child process, and kill it if it has not ended after a few seconds."""
    with suppress(ProcessLookupError):
        process.terminate()
        try:
            async with asyncio.timeout(_STOP_TIMEOUT_S):
                await process.wait()
        except TimeoutError:
            process.kill()
            await process.wait()
