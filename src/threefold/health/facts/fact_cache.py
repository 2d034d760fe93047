"""Caches the facts that need requests of their own. A fact that cannot be refreshed becomes unknown."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from datetime import datetime
from math import inf
from typing import Final, Generic, TypeVar

from threefold.health.facts.fact_table import (
    Drills,
    Snapshots,
    read_drills,
    read_scrub_time,
    read_snapshots,
    read_upgrade,
)
from threefold.health.facts.store_access import StoreAccess
from threefold.kernel.clock import Clock
from threefold.kernel.errors import ThreefoldError
from threefold.postgres.sql import read_only_session
from threefold.protect.primary.active_site import PrimaryAddress
from threefold.protect.reports.lost_data import Integrity, read_integrity
from threefold.protect.snapshot.damaged_pages import KnownDamage, read_damage
from threefold.storage.quorum.upgrade_notice import UpgradeNotice

SHORT_INTERVAL_S: Final = 60.0  # for the slot, for retries, and until the first snapshot
_IDLE_INTERVALS: Final = 6
# While idle, the record of lost data is read less often, which leaves requests for the checks of the stores.
_INTEGRITY_INTERVALS: Final = 1.4
_GRACE_S: Final = 10.0
_READ_TIMEOUT_S: Final = 30.0
_SLOT_QUERY: Final = """
SELECT (pg_current_wal_lsn() - restart_lsn)::float8 AS retained
FROM pg_replication_slots WHERE slot_name = %s AND NOT pg_is_in_recovery()
"""

T = TypeVar("T")


class Cached(Generic[T]):
    """A value that expires after two intervals."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._value: T | None = None
        self._read_at = self._expires_at = -inf

    @property
    def value(self) -> T | None:
        return self._value if self._clock.monotonic() <= self._expires_at else None

    def make_due(self) -> None:
        """Let the next refresh read the value, whatever its age."""
        self._read_at = -inf

    async def refresh(
        self,
        read: Callable[[], Awaitable[T | None]],
        interval_s: float,
        *,
        force: bool = False,
        idle_since: float = inf,
    ) -> None:
        """Read the value again if ``interval_s`` has passed. A failed read keeps the previous value.

        ``idle_since`` is given for a fact whose change wakes the leader. What an idle leader has read stays valid
        longer.
        """
        now = self._clock.monotonic()
        if idle_since <= self._read_at and now - self._read_at < _IDLE_INTERVALS * interval_s:
            self._expires_at = now + 2 * interval_s + _GRACE_S
            return
        if not force and now - self._read_at < 0.95 * interval_s:  # a timer can fire early
            return
        with suppress(ThreefoldError, TimeoutError):
            async with asyncio.timeout(_READ_TIMEOUT_S):
                value = await read()
            if value is not None:
                self._value, self._read_at, self._expires_at = value, now, now + 2 * interval_s + _GRACE_S


class SlowFacts:
    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self.snapshots = Cached[Snapshots](clock)
        self.slot_bytes = Cached[float](clock)
        self._notice = Cached[UpgradeNotice](clock)
        self.scrub = Cached[float](clock)
        self.integrity = Cached[Integrity](clock)
        self.drills = Cached[Drills](clock)
        self.damage = Cached[KnownDamage](clock)

    async def refresh(
        self,
        access: StoreAccess,
        read_slot: Callable[[], Awaitable[float | None]],
        interval_s: float,
        idle_since: float = inf,
    ) -> None:
        """Read the facts that are due."""
        short_s, known = min(interval_s, SHORT_INTERVAL_S), self.snapshots.value
        await asyncio.gather(
            self.slot_bytes.refresh(read_slot, short_s),
            self.snapshots.refresh(
                lambda: read_snapshots(access, known),
                interval_s,
                force=known is not None and not known.times,
                idle_since=idle_since,
            ),
            self._notice.refresh(lambda: read_upgrade(access), interval_s, force=bool(self.upgrade)),
            self.scrub.refresh(lambda: read_scrub_time(access), interval_s, idle_since=idle_since),
            self.integrity.refresh(
                lambda: read_integrity(access.stores, access.keyring),
                self._integrity_interval_s(interval_s, idle_since),
            ),
            self.drills.refresh(lambda: read_drills(access), interval_s),  # a drill's end does not wake the leader
            self.damage.refresh(lambda: read_damage(access.stores, access.keyring), interval_s, idle_since=idle_since),
        )

    def _integrity_interval_s(self, interval_s: float, idle_since: float) -> float:
        """Return how often the record of lost data is read. The end of a loss should be noticed soon."""
        record = self.integrity.value
        if record and any(each.current and not each.found_by for each in record.subjects.values()):
            return min(interval_s, SHORT_INTERVAL_S)
        return interval_s if idle_since == inf else _INTEGRITY_INTERVALS * interval_s

    def make_due(self) -> None:
        """Let the next refresh read all facts."""
        for each in vars(self).values():
            if isinstance(each, Cached):
                each.make_due()

    @property
    def upgrade(self) -> str:
        """Says that an upgrade of PostgreSQL is in progress; empty if none is known."""
        notice = self._notice.value
        return notice.sentence if notice and notice.in_progress else ""

    def upgrade_age_s(self) -> float | None:
        """Return for how many seconds an upgrade has been in progress: 0 if none is, None if that is unknown."""
        notice = self._notice.value
        if notice is None:
            return None
        since = datetime.fromisoformat(notice.since).timestamp() if notice.in_progress else inf
        return max(self._clock.now().timestamp() - since, 0.0)

    def ages_s(self) -> dict[str, float | None]:
        """The age of the newest snapshot, scrub and drill. Infinite: there is none. None: unknown."""
        snapshots, now = self.snapshots.value, self._clock.now().timestamp()
        newest = snapshots.newest(now) if snapshots else None
        drills = self.drills.value
        times = {"snapshot": newest, "scrub": self.scrub.value, "drill": drills.proven if drills else None}
        return {task: None if at is None else max(now - at, 0.0) for task, at in times.items()}


async def read_slot_bytes(primary: PrimaryAddress) -> float | None:
    async with read_only_session(primary.dsn, application_name="threefold metrics", timeout_s=3) as link:
        rows = await link.rows(_SLOT_QUERY, primary.slot)
    retained: float | None = rows[0]["retained"] if rows else None
    return retained
