"""Keeps the note of an open fork (open_fork.py) in ``beacons/fork``."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from dataclasses import replace
from operator import attrgetter
from typing import Final

from threefold.kernel.clock import Clock
from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.crypto.sealed_document import DocumentFormat
from threefold.kernel.errors import ThreefoldError, TooFewStores
from threefold.kernel.parsing.json_records import reader_of
from threefold.protect.production.open_fork import OpenFork
from threefold.protect.production.stored_chain import StoredChain
from threefold.protect.production.succession import Chain
from threefold.storage.quorum.constants import QUORUM
from threefold.storage.quorum.driver import Driver
from threefold.storage.quorum.requests import Answers, FanOut, Pause, Procedure, Read
from threefold.storage.quorum.slot_view import GRACE_S
from threefold.storage.stores.beacons import Beacon, BeaconCopies, Certainty
from threefold.storage.stores.store import ObjectStore

KEY: Final = "beacons/fork"
_BEACON: Final[Beacon[OpenFork]] = Beacon(
    KEY,
    DocumentFormat("fork"),
    reader_of(OpenFork),
    order=attrgetter("number", "decided", "withdrawn"),
    certainty=Certainty.INTACT_OR_LAST,
)
_TIMEOUT_S: Final = 30.0
_ATTEMPTS: Final = 4
_RETRY_PAUSE_S: Final = 0.2


class StoredFork:
    """Reads and writes the note of one system."""

    def __init__(self, stores: Mapping[str, ObjectStore], keyring: Keyring, clock: Clock) -> None:
        self._stores = stores
        self._keyring = keyring
        self._clock = clock

    async def read_open(self) -> OpenFork | None:
        """Return the fork that needs a person, or None if there is none. Raises Unavailable if that is unknown.

        A succession that cannot be read decides nothing.
        """
        return await self._if_open(await self._read())

    async def note(self, fork: OpenFork) -> bool:
        """Store or renew a copy's note, unless it is decided. Raises Unavailable.

        Returns False if the note has to wait, because another copy's goes first.
        """
        stored = await self._read()
        if stored is None:
            await self._write(fork)
            return True
        if fork.position <= stored.decided_to:
            return True
        is_others = stored.copy != fork.copy and stored.position <= fork.position
        if is_others and await self._if_open(stored):
            return False
        await self._write(replace(fork, decided_to=stored.decided_to, number=stored.number + 1))
        return True

    async def decide(self, log_end: tuple[int, int]) -> OpenFork | None:
        """Record that a person has kept the server whose log reaches this part and LSN. Raises Unavailable.

        Returns the fork that was open, or None.
        """
        if fork := await self.read_open():
            part, lsn = max(log_end, fork.position)
            await self._write(replace(fork, decided=True, decided_to=(part, int(lsn)), number=fork.number + 1))
        return fork

    async def withdraw(self, copy: str) -> None:
        """End the note of the copy with this id, if it has one. Raises Unavailable."""
        fork = await self.read_open()
        if fork is not None and fork.copy == copy:
            await self._write(replace(fork, withdrawn=True, number=fork.number + 1))

    async def _if_open(self, fork: OpenFork | None) -> OpenFork | None:
        """Return the fork if it is open. The chain is read only if the note itself says so."""
        now = self._clock.now()
        if fork is None or not fork.is_open((), now):
            return None
        chain: Chain = ()
        if len(self._stores) >= QUORUM:
            with suppress(ThreefoldError):
                chain = await StoredChain(self._stores, self._keyring, self._clock).read()
        return fork if fork.is_open(chain, now) else None

    async def _read(self) -> OpenFork | None:
        """Return the newest note, or None if there is none. Raises Unavailable if that is unknown."""
        asking = _ask(tuple(self._stores), self._keyring)
        return (await Driver(self._stores, self._clock).run(asking, timeout_s=_TIMEOUT_S)).newest

    async def _write(self, fork: OpenFork) -> None:
        """Write a note to all stores. Raises Unavailable unless two accept it."""
        if not await _BEACON.publish(self._stores, fork, self._keyring, self._clock):
            raise TooFewStores


def _ask(stores: tuple[str, ...], keyring: Keyring) -> Procedure[BeaconCopies[OpenFork]]:
    """Read the note until it is known. Raises Unavailable (invariant 7)."""

    def copies_in(answers: Answers) -> BeaconCopies[OpenFork]:
        return _BEACON.copies_in({stores[place]: answer for place, answer in answers.items()}, keyring, len(stores))

    def is_decided(answers: Answers) -> bool:
        return copies_in(answers).is_known

    for _ in range(_ATTEMPTS):
        answers: Answers = yield FanOut(tuple(Read(store, KEY) for store in stores), is_decided, GRACE_S)
        if is_decided(answers):
            return copies_in(answers)
        yield Pause(_RETRY_PAUSE_S)
    raise TooFewStores("too few stores answer to tell whether the log has an open fork")
