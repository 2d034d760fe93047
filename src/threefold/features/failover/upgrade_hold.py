"""Keeps an agent from reacting to a PostgreSQL that an operator has stopped for an upgrade."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from threefold.kernel.clock import Clock
from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.errors import Unavailable
from threefold.storage.quorum.upgrade_notice import read_notice
from threefold.storage.stores.store import ObjectStore

_REREAD_S: Final = 2.0


class UpgradeHold:
    """Reads from the stores whether an operator has announced an upgrade of PostgreSQL.

    The agent asks only while PostgreSQL is down or its folder does not fit the log, so a healthy system sends no
    request for it.
    """

    def __init__(self, stores: Mapping[str, ObjectStore], keyring: Keyring, clock: Clock) -> None:
        self._stores = stores
        self._keyring = keyring
        self._clock = clock
        self._reason = ""
        self._read_at = 0.0

    async def reason(self) -> str:
        """Return why the agent must not act, or "" if no upgrade is in progress.

        Stores that do not answer are a reason too. The notice of an upgrade is cached for `_REREAD_S`, but the answer
        that the agent may act always comes from a new read.
        """
        if not self._reason or self._clock.monotonic() - self._read_at > _REREAD_S:
            try:
                notice = await read_notice(self._stores, self._keyring)
            except Unavailable as error:
                return error.message
            self._reason, self._read_at = notice.sentence if notice.in_progress else "", self._clock.monotonic()
        return self._reason
