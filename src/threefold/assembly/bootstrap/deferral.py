"""Connects the CRM to the stores, so that it accepts changes while its database is unavailable.

The edge receives an `Intake`, which stores deferred requests on the three stores. It also receives what the beacons in
the stores report: the epoch, and what is missing of the protection. The logic is in the packages below; this module
opens, polls and closes the components.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from contextlib import AbstractAsyncContextManager, AsyncExitStack
from typing import Final

from psycopg.conninfo import conninfo_to_dict

from threefold.assembly.settings.sections import Settings
from threefold.engine.failover.agent_beacon import read_agent
from threefold.engine.failover.deficiency import Deficiency
from threefold.engine.health.beacon import read_leader
from threefold.kernel.clock import Clock
from threefold.kernel.errors import BadInput, ThreefoldError, Unavailable
from threefold.kernel.keys import Keyring
from threefold.kernel.report import log_event
from threefold.storage.quorum.intake import StoreIntake
from threefold.storage.quorum.membership import StoreReplacedError
from threefold.storage.stores.store import ObjectStore

_POLL_INTERVAL_S: Final = 2.0
# The stores that are members, the key, and the generation of the membership by which they were chosen.
Opened = AbstractAsyncContextManager[tuple[Mapping[str, ObjectStore], Keyring, int]]


class DeferralStores:
    """Implements connectivity.intake.Intake. The application opens it at its start and closes it at its end."""

    def __init__(self, open_stores: Callable[[], Opened], clock: Clock, sites: tuple[str, ...]) -> None:
        """``sites``: the names of the sites whose agents' beacons are read."""
        self._open_stores = open_stores
        self._clock = clock
        self._sites = sites
        self._stack = AsyncExitStack()
        self._intake: StoreIntake | None = None
        self._stores: tuple[Mapping[str, ObjectStore], Keyring, int] | None = None
        self._epoch: int | None = None
        self._lacking = ""

    async def open(self) -> None:
        """Open the stores. Where that fails, for example without the key, the CRM serves without deferred writes."""
        try:
            self._stores = await self._stack.enter_async_context(self._open_stores())
        except ThreefoldError as error:
            log_event("cannot defer writes", level="warning", reason=error.message, hint=error.hint)
            return
        stores, keyring, generation = self._stores
        self._intake = StoreIntake(stores, keyring, self._clock, generation=generation)

    async def close(self) -> None:
        self._intake = None
        await self._stack.aclose()

    # --- deferred requests ---

    async def put(self, name: str, body: bytes, same: Callable[[bytes], bool]) -> bytes:
        try:
            return await self._opened().put(name, body, same)
        except StoreReplacedError as replaced:
            await self._reopen(replaced)
            raise Unavailable(replaced.message, hint="send the request again with the same Idempotency-Key") from None

    async def names(self) -> set[str]:
        try:
            return await self._opened().names()
        except StoreReplacedError as replaced:
            await self._reopen(replaced)
            raise Unavailable(replaced.message, hint="send the request again") from None

    async def _reopen(self, replaced: StoreReplacedError) -> None:
        """Open the stores again after a change of membership.

        Requests on the old stores fail; the clients repeat them.
        """
        log_event("a store was replaced: reopening the stores", level="warning", reason=replaced.message)
        self._intake, self._stores = None, None
        await self._stack.aclose()
        self._stack = AsyncExitStack()
        await self.open()

    async def read(self, name: str) -> list[bytes]:
        return await self._opened().read(name)

    async def read_first(self, name: str) -> bytes | None:
        return await self._opened().read_first(name)

    async def remove(self, *names: str) -> None:
        await self._opened().remove(*names)

    def _opened(self) -> StoreIntake:
        if self._intake is None:
            raise Unavailable("the stores are not open", hint="wait a moment and send the request again")
        return self._intake

    # --- what the beacons report ---

    def epoch(self) -> int | None:
        return self._epoch

    def lacking(self) -> str:
        return self._lacking

    async def poll_beacons(self) -> None:
        """Loop: read the beacons. They are for display only; no decision depends on them."""
        while True:
            if self._stores is not None:
                try:
                    await self._read_beacons(*self._stores[:2])
                except BadInput as old_key_file:
                    self._lacking = f"{old_key_file.message}; {old_key_file.hint}"
            await self._clock.sleep(_POLL_INTERVAL_S)

    async def _read_beacons(self, stores: Mapping[str, ObjectStore], keyring: Keyring) -> None:
        leader = await read_leader(stores, keyring)
        self._epoch = leader.epoch if leader is not None else self._epoch
        agents = await asyncio.gather(*(read_agent(stores, site, keyring) for site in self._sites))
        newest = max((each for each in agents if each is not None), key=lambda each: each.at, default=None)
        deficiency = Deficiency.from_record(newest.deficiency, away_s=0.0) if newest is not None else Deficiency()
        self._lacking = "; ".join(each.text for each in deficiency.lacks())


def site_names_by_address(settings: Settings) -> dict[str, str]:
    """The site names by host:port of their servers."""
    found: dict[str, str] = {}
    for site in settings.sites():
        at = conninfo_to_dict(site.dsn)
        found[site.listen] = site.name
        found[f"{at.get('host', 'local')}:{at.get('port', 5432)}"] = site.name
    return found
