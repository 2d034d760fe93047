"""Keeps the guard's declarations in the stores (quorum/degraded.py), for its recorder and for the DRaaS server."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Mapping
from dataclasses import dataclass, replace
from typing import Any, Final

from psycopg.conninfo import conninfo_to_dict, make_conninfo

from threefold.kernel.clock import Clock
from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.errors import TooFewStores, Unavailable
from threefold.kernel.features import Feature, FeatureGate
from threefold.kernel.lsn import Lsn
from threefold.kernel.majority import QUORUM
from threefold.protect.guard.folder import Period
from threefold.protect.guard.knowledge import Knowledge
from threefold.protect.guard.policy import Reading
from threefold.protect.primary.active_site import ActiveSite
from threefold.protect.production.succession import Chain
from threefold.protect.reports.leader_beacon import LeaderStatus
from threefold.storage.quorum.declarations import Declared, declare, list_declarations
from threefold.storage.quorum.degraded import DRAINED, LIMITS, Declaration
from threefold.storage.quorum.period_keys import place_of
from threefold.storage.stores.store import ObjectStore

_TIMEOUT_S: Final = 3.0
_CATCH_UP_POLL_S: Final = 0.25
_CATCH_UP_POLLS: Final = 8
_NOWHERE: Final = Lsn(0)

ReadPrimary = Callable[[], Awaitable[Reading]]


@dataclass(frozen=True, slots=True)
class GuardRecords:
    """Writes to the stores that the wait of commits has a limit, and when the guard's periods begin and end.

    ``host`` is the name of this machine in these declarations.
    """

    stores: Mapping[str, ObjectStore]
    keyring: Keyring
    clock: Clock
    host: str

    async def listed(self) -> Declared:
        """List the declarations that the stores hold, with the stores that hold each."""
        return await list_declarations(self.stores, self.keyring, timeout_s=_TIMEOUT_S)

    async def allow_limit(self, declared: Declared, gate: FeatureGate) -> str:
        """Record on two stores that the wait of commits has a limit, without which the guard does not act unasked.

        Returns "" once the limit is recorded, and otherwise why ``gate`` does not allow it. Raises Unavailable if too
        few stores answer.
        """
        if not declared.complete:
            raise _too_few()
        active = declared.active(LIMITS)
        if any(is_stored(declared, key) for key in active):
            return ""
        if obstacle := await gate(Feature.LIMITED_WAIT):
            return obstacle
        if not await self._write(self._declaration(active[0] if active else LIMITS + self.clock.new_id()[:16])):
            raise _too_few()
        return ""

    async def withdraw_limit(self, declared: Declared) -> bool:
        """Record in the stores that the limit is gone, so that no guard stands in without a person's decision.

        Returns whether two stores have that record.
        """
        return all([await self._write(self._declaration(key, end=_NOWHERE)) for key in declared.active(LIMITS)])

    async def declare(self, period: Period, declared: Declared) -> None:
        """Declare an unprotected period on the stores that lack it, unless two stores have it already."""
        holders = declared.holders.get(period.key, ())
        if len(holders) < QUORUM:
            lacking = {name: store for name, store in self.stores.items() if name not in holders}
            await declare(replace(self._declaration(period.key), at=period.at), lacking, self.keyring, self.clock)

    async def settle(self, periods: Collection[Period], declared: Declared, read: ReadPrimary) -> set[str]:
        """Try to end those of a guard's own periods that are declared on two stores.

        Returns the keys of the periods whose end two stores have. ``read`` polls the primary.
        """
        keys = {each.key for each in periods if is_stored(declared, each.key)}
        ended = {key for key in keys if is_stored(declared, key + DRAINED)}
        return ended | (await self.end_periods(keys - ended, read) if keys - ended else set())

    async def end_periods(self, keys: Collection[str], read: ReadPrimary) -> set[str]:
        """Record the end of these unprotected periods, if our standbys have stored all that was confirmed in them.

        Returns the keys whose end two stores have. Only periods of the primary's own system and timeline are ended.
        They existed before the first reading of the primary. If that reading shows no guard, they confirm nothing after
        its position.
        """
        first = await read()
        places = {key: place for key in keys if (place := place_of(key))}
        server = first.server
        own = [key for key, at in places.items() if (at.system, at.timeline) == (server.system, server.timeline)]
        if not own or not await catches_up(first, read, self.clock):
            return set()
        return {key for key in own if await self._write(self._declaration(key, end=Lsn(first.wal_end)))}

    def _declaration(self, key: str, end: Lsn | None = None) -> Declaration:
        """Build the declaration of the limit or the period ``key``. With ``end``, it is the closing record."""
        _, timeline, start = place_of(key) or (0, 0, _NOWHERE)
        at = self.clock.now().isoformat(timespec="seconds")
        return Declaration(0, timeline, start, at, self.host, 0, end, key)

    async def _write(self, declaration: Declaration) -> bool:
        """Write a declaration to all stores, and return whether two of them have it."""
        return len(await declare(declaration, self.stores, self.keyring, self.clock, _TIMEOUT_S)) >= QUORUM


async def catches_up(first: Reading, read: ReadPrimary, clock: Clock) -> bool:
    """Wait up to about two seconds for our standbys to store the WAL of the reading ``first``.

    Returns whether they have. Returns False at once if a guard stood in at that reading.
    """
    reading = first
    for _ in range(0 if any(each.stands_in for each in first.senders) else _CATCH_UP_POLLS):
        if reading.has_stored(first.wal_end):
            return True
        await clock.sleep(_CATCH_UP_POLL_S)
        reading = await read()
    return False


def is_stored(declared: Declared, key: str) -> bool:
    """Decide whether the declaration ``key`` is on two stores, according to their listings."""
    return len(declared.holders.get(key, ())) >= QUORUM


def knowledge_of(active: ActiveSite, leader: LeaderStatus | None, chain: Chain) -> Knowledge:
    """Derive from the active site, the leader's beacon and the chain which primary the guard may stand in for."""
    address: dict[str, Any] = conninfo_to_dict(active.primary.dsn) if active.switch and active.primary else {}
    dsn = make_conninfo("", **{name: value for name, value in address.items() if name != "password"})
    sites = Knowledge(site=active.site, dsn=dsn, switch=active.switch, under_way=active.under_way, chain=chain)
    if leader is None:
        return sites
    # Each switch promotes a server to a new timeline, also before a leader has reported on it.
    timeline = leader.timeline + (1 if leader.switch < active.switch else 0)
    return replace(sites, system=leader.system_identifier, part=leader.part, timeline=timeline, epoch=leader.epoch)


def _too_few() -> Unavailable:
    """Build the error for a declaration that cannot be listed or written on two stores."""
    return TooFewStores()
