"""The objects by which the processes of a system avoid duplicate messages: the fault log, and the sender's lock.

The lock is Fischer's algorithm: write, wait longer than another process needs between its read and its write, read
again. It depends on timing, and is granted when no store answers. Its failure repeats a message, and never loses one.
"""

from __future__ import annotations

import os
from dataclasses import asdict
from typing import Any, Final, NamedTuple

import psutil

from threefold.health.alerts.fault_log import FaultEntry, entry_from
from threefold.health.facts.store_access import StoreAccess
from threefold.kernel.crypto.sealed_document import DocumentFormat, nonce_from
from threefold.kernel.machine.machine_id import this_machine
from threefold.kernel.majority import QUORUM
from threefold.storage.stores.beacons import read_beacon, write_beacon

_LOG_KEY: Final = "beacons/faults"
_LOCK_KEY: Final = "beacons/faults-sender"
_FORMAT: Final = DocumentFormat("faults", compressed=True)
_LOG_TIMEOUT_S: Final = 3.0
_LOCK_WAIT_S: Final = 2.5  # the read and the write of the lock each have a timeout of one second
_LOCK_EXPIRY_S: Final = 60.0


async def read_entries(access: StoreAccess) -> tuple[list[FaultEntry], bool]:
    """The entries of all copies, and whether two stores answered."""
    copies = await read_beacon(
        access.stores, _LOG_KEY, lambda body: _FORMAT.open(body, _LOG_KEY, access.keyring, _entries), _LOG_TIMEOUT_S
    )
    answers = len(copies.by_store) + copies.absent + len(copies.unknown_keys)
    return [entry for copy in copies.by_store.values() for entry in copy], answers >= QUORUM


async def write_entries(access: StoreAccess, entries: list[FaultEntry]) -> bool:
    """Returns whether two stores accepted them."""
    body = _seal(access, {"entries": [asdict(each) for each in entries]}, _LOG_KEY)
    answers = await write_beacon(access.stores, _LOG_KEY, body, _LOG_TIMEOUT_S)
    return sum(answer is None for answer in answers.values()) >= QUORUM


def _entries(record: dict[str, Any]) -> list[FaultEntry]:
    return [entry_from(each) for each in record["entries"]]


def _seal(access: StoreAccess, record: object, key: str) -> bytes:
    return _FORMAT.seal(record, key, access.keyring, nonce_from(access.clock.new_id()))


class _Claim(NamedTuple):
    """Of the copies in the stores, the greatest one applies."""

    number: int = 0
    owner: str = ""  # empty: released
    machine: str = ""
    pid: int = 0


class SenderLock:
    """A lock in the stores that decides which process sends the alerts. ``owner`` is this sender's unique id."""

    def __init__(self, owner: str) -> None:
        self._owner = owner
        self._claim = _Claim()  # the newest known
        self._seen_at = 0.0

    async def acquire(self, access: StoreAccess) -> bool:
        """Returns False if another process sends now."""
        found, now = await self._read(access), access.clock.monotonic()
        if found > self._claim:
            self._claim, self._seen_at = found, now
        if self._is_held_by_another() and now - self._seen_at < _LOCK_EXPIRY_S:
            return False
        await self._write(access, _Claim(self._claim.number + 1, self._owner, this_machine(), os.getpid()))
        await access.clock.sleep(_LOCK_WAIT_S)
        found = await self._read(access)
        if found.number >= self._claim.number:
            self._claim, self._seen_at = found, now
        return self._claim.owner == self._owner

    async def release(self, access: StoreAccess) -> None:
        await self._write(access, _Claim(self._claim.number + 1))

    def _is_held_by_another(self) -> bool:
        claim = self._claim
        return claim.owner not in {"", self._owner} and (
            claim.machine != this_machine() or psutil.pid_exists(claim.pid)
        )

    async def _read(self, access: StoreAccess) -> _Claim:
        def decode(body: bytes) -> _Claim:
            return _FORMAT.open(body, _LOCK_KEY, access.keyring, lambda record: _Claim(*record[:4]))

        return max((await read_beacon(access.stores, _LOCK_KEY, decode)).by_store.values(), default=_Claim())

    async def _write(self, access: StoreAccess, claim: _Claim) -> None:
        self._claim = claim
        await write_beacon(access.stores, _LOCK_KEY, _seal(access, claim, _LOCK_KEY))
