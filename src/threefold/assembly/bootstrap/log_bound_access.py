"""Connects the bound on the log (log_bound.py) to the stores, the primary and the command `threefold snapshot`."""

from __future__ import annotations

import asyncio
from asyncio.subprocess import DEVNULL, PIPE, Process
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Final

import psutil

from threefold.assembly.bootstrap.components import Components, active_site_reader
from threefold.engine.protect.part_snapshot import APPLICATION_NAME, error_of
from threefold.kernel.errors import ThreefoldError
from threefold.operations.drill.reports.stored import StoredReports
from threefold.operations.recovery_time.estimate import Rates
from threefold.postgres.sql import read_only_session
from threefold.storage.vault.chunk_store import Vault
from threefold.storage.vault.manifest import Summary

_NICE: Final = 10
_STOP_TIMEOUT_S: Final = 5.0
_RUNNING: Final = "SELECT pid FROM pg_stat_replication WHERE application_name = %s"


@dataclass(frozen=True, slots=True)
class SnapshotAccess:
    """Reads and takes the snapshots of one system. ``command`` takes one, and prints JSON."""

    parts: Components
    command: Sequence[str]

    async def read(self) -> tuple[Sequence[Summary], Rates]:
        """Read the snapshots, and the rates of the last passed drill. Raises ThreefoldError."""
        parts = self.parts
        catalogue = await Vault(parts.stores, parts.keyring, parts.clock).catalogue()
        history = await StoredReports(parts.stores, parts.keyring, parts.clock).history()
        return catalogue.summaries, history.rates

    async def is_running(self) -> bool:
        """Ask the primary whether any process takes a snapshot. One that reads a standby is connected to it too."""
        with suppress(ThreefoldError):  # an attempt then reports the error
            if primary := (await active_site_reader(self.parts)()).primary:
                async with read_only_session(primary.dsn, application_name="threefold look", timeout_s=5) as link:
                    return bool(await link.rows(_RUNNING, APPLICATION_NAME))
        return False

    async def take(self) -> str:
        """Run the command at low priority, and end it when cancelled. Returns why it failed, or an empty text."""
        try:
            process = await asyncio.create_subprocess_exec(*self.command, stdin=DEVNULL, stdout=PIPE, stderr=DEVNULL)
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


async def _end(process: Process) -> None:
    with suppress(ProcessLookupError):
        process.terminate()
        try:
            await asyncio.wait_for(process.wait(), _STOP_TIMEOUT_S)
        except TimeoutError:
            process.kill()
            await process.wait()
