"""The status of the CRM for the banner and the response headers: site, age of the data, whether it takes changes.

The site is derived from the address of the database server that answers reads. The protection, the epoch and the
missing redundancy are measured only if this host has access to the stores (`SiteInfo`). That commits wait is also seen
in the database itself.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field, replace
from datetime import datetime
from typing import Any, Final, Protocol

from threefold_crm.edge import read_only_state
from threefold_crm.edge.deferred_requests import DeferredRequests
from threefold_crm.edge.read_only_state import ReadOnlyState
from threefold_crm.model.serving_site import (
    OPEN_INCIDENTS,
    UNNAMED,
    Outage,
    ProtectionState,
    ServingSite,
    open_incidents,
)
from threefold_crm.request_context import Tx
from threefold_crm.sql.crm_database import Database
from threefold_crm.sql.server_monitor import ServerMonitor

# Whether a commit of any CRM process has waited for a second. PostgreSQL shows a role the waits of its own sessions.
_COMMITS_WAIT: Final = b"""
    SELECT FROM pg_stat_get_activity(NULL)
    WHERE wait_event = 'SyncRep' AND right(query, 6) = 'COMMIT' AND query_start < now() - interval '1 s'"""
# Sent with each check of the database's servers, so that a page needs no query for its banners.
SELECT_STATE: Final = b"SELECT coalesce((%b), '{}') AS value, (%b) AS incidents, EXISTS (%b) AS commits_wait" % (
    read_only_state.SELECT_MODE,
    OPEN_INCIDENTS,
    _COMMITS_WAIT,
)
_UNKNOWN_AGE_S: Final = 7 * 24 * 3600  # shown if the age of the data is unknown


@dataclass(frozen=True, slots=True)
class SiteInfo:
    """Information that does not come from the database.

    ``sites``: the names of the sites, by host:port. ``name``: the name of a site that is not in ``sites``. ``epoch``:
    from the leader's beacon. ``lacking``: a sentence about the missing redundancy, or "". ``protection``: returns the
    state for the database with this system identifier. ``plan_url``: as in `ServingSite`.
    """

    name: str = UNNAMED
    sites: dict[str, str] = field(default_factory=dict)
    epoch: Callable[[], int | None] = lambda: None
    lacking: Callable[[], str] = lambda: ""
    protection: Callable[[int | None], ProtectionState] = lambda _: ProtectionState()
    plan_url: str = ""


class SiteStatus:
    def __init__(
        self, watch: ServerMonitor, deferral: DeferredRequests, about: SiteInfo, get_mode: Callable[[], ReadOnlyState]
    ) -> None:
        self._watch = watch
        self._deferral = deferral
        self._about = about
        self._mode = get_mode

    def site(self) -> ServingSite:
        """The status as of the last check of the database's servers."""
        found, told = self._watch.found, self._mode()
        reader = found.reader if found else None
        age = self._watch.age()
        protection = self._about.protection(reader.system if reader else None)
        if (self._watch.also or {}).get("commits_wait"):
            protection = replace(protection, waiting=protection.likely_cause)
        return ServingSite(
            name=self._about.sites.get(reader.address, self._about.name) if reader else self._about.name,
            epoch=self._about.epoch(),
            timeline=reader.timeline if reader else None,
            age_seconds=_UNKNOWN_AGE_S if age is None else round(age),
            writable=self._watch.writable and not told.on,
            deferring=not self._watch.writable and self._deferral.stores is not None and not told.on,
            read_only=told.sentence if told.on else "",
            reachable=found is None or reader is not None,
            lacking=self._about.lacking(),
            incidents=open_incidents(self._watch.also),
            protection=protection,
            plan_url=self._about.plan_url,
        )

    def outage(self) -> Outage | None:
        """Return the outage that the last checks show. The read-only mode is none: commits succeed in it."""
        site = self.site()
        if not site.reachable:
            return Outage.UNREACHABLE
        if not self._watch.writable:
            return Outage.NO_PRIMARY
        return Outage.UNCONFIRMED if site.protection.waiting else None

    def headers(self) -> list[tuple[bytes, bytes]]:
        """The headers that every response with data gets."""
        site = self.site()
        told = [
            (b"threefold-site", site.name.encode("ascii", "replace")),
            (b"threefold-age", str(site.age_seconds).encode()),
            (b"threefold-writes", site.writes.encode()),
        ]
        if site.epoch is not None:
            told.append((b"threefold-epoch", str(site.epoch).encode()))
        if site.timeline is not None:
            told.append((b"threefold-timeline", str(site.timeline).encode()))
        return told


class ProcessMode(Protocol):
    @property
    def mode(self) -> ReadOnlyState: ...


class ReadOnlyMode:
    """Reads and sets the read-only mode, for the CRM's routes (api/intake_operations.py)."""

    def __init__(self, database: Database, process: ProcessMode) -> None:
        self._database = database
        self._process = process

    async def get(self) -> dict[str, Any]:
        """The mode of this process: its flag, or else the current setting in the database."""
        told = self._process.mode
        if not told.by_flag:
            async with self._database.read() as connection:
                told = await read_only_state.read(connection)
        return told.as_json()

    async def set(self, tx: Tx, *, on: bool, reason: str, until: datetime | None) -> dict[str, Any]:
        """Write the setting to the database. Raises Invalid."""
        told = read_only_state.checked(reason, until) if on else read_only_state.WRITABLE
        await read_only_state.keep(tx, told)
        return told.as_json()

    async def refresh(self) -> None:
        """Apply a committed change to this process immediately."""
        await self._database.watch.check()
