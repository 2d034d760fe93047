"""The objects by which the processes of a system avoid duplicate messages: the fault log, and the sender's lock.

The lock is Fischer's algorithm: write, wait longer than another process needs between its read and its write, read
again. It depends on timing, and is granted when no store answers. Its failure repeats a message, and never loses one.
"""

from __future__ import annotations

import os
from typing import Final, NamedTuple

import psutil

from threefold.health.alerts.fault_log import FaultEntry, entry_from
from threefold.health.facts.store_access import StoreAccess
from threefold.kernel.crypto.sealed_document import DocumentFormat
from threefold.kernel.machine.machine_id import this_machine
from threefold.storage.stores.beacons import Beacon

_FORMAT: Final = DocumentFormat("faults", compressed=True)
_LOG: Final[Beacon[list[FaultEntry]]] = Beacon(
    "beacons/faults",
    _FORMAT,
    lambda record: [entry_from(each) for each in record["entries"]],
    to_stored=lambda entries: {"entries": entries},
    order=len,  # the copies are merged, so none is the newest
    timeout_s=3.0,
)
_LOCK_WAIT_S: Final = 2.5  # the read and the write of the lock each have a timeout of one second
_LOCK_EXPIRY_S: Final = 60.0


async def read_entries(access: StoreAccess) -> tuple[list[FaultEntry], bool]:
    """The entries of all copies, and whether two stores answered."""
    copies = await _LOG.read(access.stores, access.keyring)
    return [entry for copy in copies.by_store.values() for entry in copy], copies.is_known


async def write_entries(access: StoreAccess, entries: list[FaultEntry]) -> bool:
    """Returns whether two stores accepted them."""
    return await _LOG.publish(access.stores, entries, access.keyring, access.clock)


class _Claim(NamedTuple):
    """Of the copies in the stores, the greatest one applies."""

    number: int = 0
    owner: str = ""  # empty: released
    machine: str = ""
    pid: int = 0


_LOCK: Final[Beacon[_Claim]] = Beacon("beacons/faults-sender", _FORMAT, lambda record: _Claim(*record[:4]), order=tuple)


class SenderLock:
    """A lock in the stores that decides which process sends the alerts. ``owner`` is this sender's unique id."""

    def __init__(self, owner: str) -> None:
        self._owner = owner
        self._claim = _Claim()  # the newest known
        self._seen_at = 0.0

    async def acquire(self, access: StoreAccess) -> bool:
        """Returns False if another process sends now."""
        found = await self._read(access)
        now = access.clock.monotonic()
        if found > self._claim:
            self._claim = found
            self._seen_at = now
        if self._is_held_by_another() and now - self._seen_at < _LOCK_EXPIRY_S:
            return False
        await self._write(access, _Claim(self._claim.number + 1, self._owner, this_machine(), os.getpid()))
        await access.clock.sleep(_LOCK_WAIT_S)
        found = await self._read(access)
        if found.number >= self._claim.number:
            self._claim = found
            self._seen_at = now
        return self._claim.owner == self._owner

    async def release(self, access: StoreAccess) -> None:
        await self._write(access, _Claim(self._claim.number + 1))

    def _is_held_by_another(self) -> bool:
        claim = self._claim
        return claim.owner not in {"", self._owner} and (
            claim.machine != this_machine() or psutil.pid_exists(claim.pid)
        )

    async def _read(self, access: StoreAccess) -> _Claim:
        return (await _LOCK.read(access.stores, access.keyring)).newest or _Claim()

    async def _write(self, access: StoreAccess, claim: _Claim) -> None:
        self._claim = claim
        await _LOCK.write(access.stores, claim, access.keyring, access.clock)
