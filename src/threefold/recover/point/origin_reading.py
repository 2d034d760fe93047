"""Reads the origin of a recovered server from the stores, while its files are restored (production/origin.py)."""

from __future__ import annotations

import asyncio
from contextlib import suppress

from threefold.kernel.errors import ThreefoldError
from threefold.protect.production.origin import RecoveryOrigin
from threefold.protect.production.stored_chain import StoredChain
from threefold.protect.production.succession import Chain
from threefold.protect.reports.leader_beacon import read_leader, sequence
from threefold.recover.plan.recovery_log import LogExtent
from threefold.recover.point.protected_server import ProtectedServer
from threefold.storage.quorum.constants import QUORUM
from threefold.storage.quorum.history import systems_of
from threefold.storage.quorum.log_parts import timeline_of
from threefold.storage.vault.chunk_store import Vault


class OriginReading:
    """Reads the chain of successions and the leader's beacon in the background.

    Create it after the log's ``newest`` part was read: only a beacon after that read proves that production lives on.
    """

    def __init__(self, vault: Vault, newest: LogExtent, protected: ProtectedServer | None) -> None:
        self._vault = vault
        self._newest = newest
        self._server = vault.clock.new_id()
        self._beacon = (0, 0)
        self._chain = asyncio.create_task(read_chain(vault))
        self._reading = asyncio.create_task(self._read_beacon())
        self._waking = asyncio.create_task(self._wake_leader(protected))

    async def wait(self) -> None:
        """Wait until `result` and `highest_timeline` are known. An idle leader may be lost, and is not waited for."""
        await asyncio.gather(self._chain, self._reading)

    def result(self) -> RecoveryOrigin:
        """Return the origin, with the newest beacon that was read so far."""
        chain = self._chain.result()
        successions = None if chain is None else len(chain)
        return RecoveryOrigin(self._server, successions, (self._newest.part, int(self._newest.end)), self._beacon)

    def highest_timeline(self, system: int) -> int:
        """Return the highest timeline of a database system that the stores have seen."""
        return highest_timeline(system, self._newest, self._chain.result() or ())

    def end(self) -> None:
        """Stop the reads that are still running."""
        for task in (self._chain, self._reading, self._waking):
            task.cancel()

    async def _read_beacon(self) -> None:
        """Remember the number of the beacon that the stores have now."""
        with suppress(ThreefoldError):
            if leader := await read_leader(self._vault.stores, self._vault.keyring):
                self._beacon = max(self._beacon, sequence(leader))

    async def _wake_leader(self, protected: ProtectedServer | None) -> None:
        """Wake an idle leader, and remember the number of the beacon with which it answers."""
        if protected and (report := await protected.last_report()):
            self._beacon = max(self._beacon, report.number)


async def read_chain(vault: Vault) -> Chain | None:
    """Return the chain of successions, or None if the vault's stores do not show where it ends."""
    if len(vault.stores) >= QUORUM:
        with suppress(ThreefoldError):
            return await StoredChain(vault.stores, vault.keyring, vault.clock).read()
    return None


def highest_timeline(system: int, newest: LogExtent, chain: Chain) -> int:
    """Return the highest timeline of a database system in any part of the log, or in a succession."""
    seen = [max(each.timeline, each.replaced_timeline) for each in chain if each.system == system]
    if newest.system_identifier == system:
        seen += [newest.timeline, *newest.history_files]
    for place, part in enumerate(newest.earlier):
        if systems_of(newest.systems[0], newest.earlier[:place])[-1] == system:
            seen += [timeline_of(span.timeline) for span in part.spans]
    return max(seen, default=0)
