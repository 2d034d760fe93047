"""An open fork: two servers were started from the same disk, and no person has said which one is production.

If production is switched off for its image, the clone lacks no WAL. The server that boots first continues the log, and
the other one becomes a copy. Nothing tells them apart, so the copy notes in ``beacons/fork`` where they have parted.
`threefold recover` then asks before it replays beyond that point, and prune keeps the point recoverable.

A clone may be deleted without a word. So the copy renews its note, and a note that is not renewed lapses.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from dataclasses import asdict, dataclass, replace
from datetime import datetime, timedelta
from typing import Any, Final

from threefold.engine.production.stored_chain import StoredChain
from threefold.engine.production.succession import Chain
from threefold.kernel.clock import Clock
from threefold.kernel.errors import ThreefoldError, Unavailable
from threefold.kernel.json_value import json_value
from threefold.kernel.keys import Keyring
from threefold.kernel.sealed_document import DocumentFormat, known_fields, nonce_from
from threefold.storage.quorum.constants import QUORUM
from threefold.storage.stores.beacons import read_beacon, write_beacon
from threefold.storage.stores.store import ObjectStore

KEY: Final = "beacons/fork"
LAPSES_AFTER: Final = timedelta(days=30)
_FORMAT: Final = DocumentFormat("fork")


@dataclass(frozen=True, slots=True)
class OpenFork:
    """The copy has the WAL of ``part`` up to ``lsn``, and no commit that the log has after the time ``parted_at``.

    ``host`` is that of the copy's DRaaS server, which last wrote the note at ``seen_at``. ``copy`` is the random id
    that the copy's folder has for it, or "" without one. The note with the highest ``number`` counts.

    A ``decided`` note says that a person has kept the protected server, and covers all forks up to its position. A copy
    that is detached leaves its note ``withdrawn``, so that another copy can still write one.
    """

    part: int
    lsn: int
    parted_at: datetime
    host: str
    copy: str
    seen_at: datetime
    decided: bool = False
    withdrawn: bool = False
    number: int = 1

    @property
    def position(self) -> tuple[int, int]:
        """Return the part and the LSN, for comparisons."""
        return self.part, self.lsn

    def is_open(self, chain: Chain, now: datetime) -> bool:
        """Decide whether the fork still needs a person. A succession after it has decided it too."""
        is_settled = any(each.replaces and self.position <= each.log_end for each in chain)
        return not (self.decided or self.withdrawn or is_settled) and now - self.seen_at < LAPSES_AFTER


class StoredFork:
    """Reads and writes the note of one system."""

    def __init__(self, stores: Mapping[str, ObjectStore], keyring: Keyring, clock: Clock) -> None:
        self._stores = stores
        self._keyring = keyring
        self._clock = clock

    async def read_open(self) -> OpenFork | None:
        """Return the fork that needs a person, or None. A succession that cannot be read decides nothing."""
        return await self._if_open(await self._read())

    async def note(self, fork: OpenFork) -> None:
        """Store or renew a copy's note, unless it is decided, or another copy's goes first. Raises Unavailable."""
        stored = await self._read()
        if stored is None:
            await self._write(fork)
            return
        is_decided = stored.decided and fork.position <= stored.position
        is_others = stored.copy != fork.copy and stored.position <= fork.position
        if not (is_decided or (is_others and await self._if_open(stored))):
            await self._write(replace(fork, number=stored.number + 1))

    async def decide(self, log_end: tuple[int, int]) -> OpenFork | None:
        """Record that a person has kept the server whose log reaches this part and LSN. Raises Unavailable.

        Returns the fork that was open, or None.
        """
        if fork := await self.read_open():
            part, lsn = max(log_end, fork.position)
            await self._write(replace(fork, part=part, lsn=int(lsn), decided=True, number=fork.number + 1))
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
        """Return the newest note of the stores that answer in time."""
        copies = await read_beacon(self._stores, KEY, lambda body: _FORMAT.open(body, KEY, self._keyring, _fork_from))
        return copies.newest(lambda each: (each.number, each.decided, each.withdrawn))

    async def _write(self, fork: OpenFork) -> None:
        """Write a note to all stores. Raises Unavailable unless two accept it."""
        body = _FORMAT.seal(json_value(asdict(fork)), KEY, self._keyring, nonce_from(self._clock.new_id()))
        answers = await write_beacon(self._stores, KEY, body)
        if sum(answer is None for answer in answers.values()) < QUORUM:
            raise Unavailable("too few stores answer", hint="threefold store status")


def _fork_from(record: dict[str, Any]) -> OpenFork:
    """Build a note from its JSON record, and ignore fields of later versions."""
    times = {name: datetime.fromisoformat(record[name]) for name in ("parted_at", "seen_at")}
    return OpenFork(**known_fields(OpenFork, record) | times)
