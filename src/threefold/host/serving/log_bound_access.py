"""Connects the bound on the log (log_bound.py) to the stores, the primary and the command `threefold snapshot`."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Final

from threefold.kernel.errors import ThreefoldError
from threefold.kernel.machine.resources import room_in_limits
from threefold.kernel.machine.snapshot_memory import USUAL_BYTES
from threefold.kernel.output.words import size
from threefold.protect.leader.snapshot_process import run_at_low_priority, snapshot_is_running
from threefold.recover.estimate.estimate import Rates
from threefold.settings.components import Components, active_site_reader
from threefold.storage.vault.chunk_store import Vault
from threefold.storage.vault.manifest import Summary

_UNLIMITED_BYTES: Final = USUAL_BYTES + 100 * 10**6  # with the lists of a database of about 60 GB
_MAX_NEEDED_BYTES: Final = 400 * 10**6  # a generous max_memory does not make a snapshot need more


@dataclass(frozen=True, slots=True)
class SnapshotAccess:
    """Reads and takes the snapshots of one system.

    ``command`` takes one, and prints JSON. ``measured_rates`` reads those of the last passed drill.
    """

    parts: Components
    command: Sequence[str]
    measured_rates: Callable[[], Awaitable[Rates]]

    async def read(self) -> tuple[Sequence[Summary], Rates]:
        """Read the snapshots, and the rates of the last passed drill. Raises ThreefoldError."""
        parts = self.parts
        catalogue = await Vault(parts.stores, parts.keyring, parts.clock).catalogue()
        return catalogue.summaries, await self.measured_rates()

    async def is_running(self) -> bool:
        """Ask the primary whether any process takes a snapshot. One that reads a standby is connected to it too."""
        with suppress(ThreefoldError):  # an attempt then reports the error
            if primary := (await active_site_reader(self.parts)()).primary:
                return await snapshot_is_running(primary.dsn)
        return False

    async def take(self) -> str:
        """Take a snapshot. Returns why it failed, or an empty text.

        In a container, a snapshot that exceeds the memory limit can end the DRaaS server too, and commits would wait.
        """
        needed = min(self.parts.settings.snapshot.max_memory or _UNLIMITED_BYTES, _MAX_NEEDED_BYTES)
        if (room := room_in_limits()) < needed:
            return f"it needs {size(needed)} of memory, and the server's limit leaves {size(room)}"
        return await run_at_low_priority(self.command)
