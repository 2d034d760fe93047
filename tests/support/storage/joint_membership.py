"""Stores during the replacement of one of them."""

from __future__ import annotations

from typing import Any

from tests.support.storage.memory import MemoryStore
from threefold.kernel.clock import SystemClock
from threefold.kernel.crypto.keys import Keyring
from threefold.protect.leader.store_replacement import JoiningStore
from threefold.storage.quorum import object_keys
from threefold.storage.quorum.membership import Membership
from threefold.storage.quorum.objects import Codec
from threefold.storage.quorum.store_status import Format
from threefold.storage.stores.store import CreateResult, Gone, Unknown

JOINT = Membership(1, ("S1", "S2"), "S3", "S4")
KEYRING = Keyring(bytes(32))
FORMAT = Format(7, KEYRING.key_id, "first")


class _Store(MemoryStore):
    silent = False

    async def create(self, key: str, body: bytes) -> CreateResult | Unknown:
        return Unknown("silent") if self.silent else await super().create(key, body)

    async def read(self, key: str, *, start: int = 0, length: int | None = None) -> bytes | Gone | Unknown:
        return Unknown("silent") if self.silent else await super().read(key, start=start, length=length)


class _JointMembership:
    """The membership during a replacement: S1 and S2 stay, S3 leaves and S4 joins."""

    def __init__(self) -> None:
        self.stores = {name: _Store(name) for name in ("S1", "S2", "S3", "S4")}
        for name in ("S1", "S2", "S3"):
            self.stores[name].objects[object_keys.FORMAT] = FORMAT.encode()
        self.joining = JoiningStore(
            name="S4",
            target=self.stores["S4"],
            staying=[self.stores["S1"], self.stores["S2"]],
            leaving=self.stores["S3"],
            membership=JOINT,
            log=FORMAT,
            keyring=KEYRING,
            codec=Codec(KEYRING, 7),
            clock=SystemClock(),
            report=self._report,
        )

    def _report(self, _: str, **facts: Any) -> None: ...

    async def last(self) -> bool:
        return await self.joining.last(lambda _epoch, _slot: True)
