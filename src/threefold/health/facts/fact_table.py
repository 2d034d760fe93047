"""The table of the facts about a system, and their readers. The table is at the end.

A read of the stores needs two answers, or is unknown. The status declares the few facts whose readers only it has.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from datetime import datetime
from functools import partial
from math import inf
from typing import Any, Final

from threefold.health.alerts.alerts_wiring import receivers_of
from threefold.health.facts.fact_cache import Fact, StoredFact
from threefold.health.facts.store_access import StoreAccess
from threefold.kernel.errors import ThreefoldError
from threefold.kernel.majority import QUORUM
from threefold.kernel.output.finding import Finding, Severity
from threefold.postgres.sql import read_only_session
from threefold.protect.components import Components, journal_of
from threefold.protect.primary.active_site import PrimaryAddress
from threefold.protect.production.open_fork import OpenFork
from threefold.protect.registry import registration
from threefold.protect.reports.files_beacon import BeaconSeen, find_agent
from threefold.protect.reports.leader_beacon import LeaderStatus
from threefold.protect.reports.lost_commits import Loss
from threefold.protect.reports.lost_data import Integrity, read_integrity
from threefold.protect.reports.stored_losses import StoredLosses
from threefold.protect.sites.agent_beacon import SiteAgentStatus, read_agent
from threefold.protect.sites.switch_steps import Switches
from threefold.protect.snapshot.damaged_pages import KnownDamage, read_damage
from threefold.storage.files.set_stores import stored_sets
from threefold.storage.quorum.upgrade_notice import UpgradeNotice, find_notice
from threefold.storage.stores.beacons import Beacon, Certainty, list_beacons
from threefold.storage.stores.fan_out import TIMEOUT_S, answers_before_deadline
from threefold.storage.stores.store import ObjectStore, Page, Unknown, list_pages
from threefold.storage.vault.chunk_store import Vault
from threefold.storage.vault.manifest import PREFIX as MANIFESTS
from threefold.storage.vault.manifest import Summary
from threefold.upkeep.scrub import scrub_record

MAX_CLOCK_ERROR_S: Final = 86400.0
NEVER: Final = -inf  # as a Unix time
_TIMEOUT_S: Final = 5.0
_SENTINELS_TIMEOUT_S: Final = 2.0
_MAX_ARCHIVE_WAIT_S: Final = 300
ARCHIVES: Final = Finding("archiver", Severity.OK, "the primary's archiver no longer fails")
_ARCHIVER_QUERY: Final = """
SELECT current_setting('archive_mode') <> 'off' AND NOT pg_is_in_recovery() AS archives, last_failed_wal,
       coalesce(last_failed_time > coalesce(last_archived_time, '-infinity'), false) AS failed,
       has_function_privilege('pg_ls_archive_statusdir()', 'EXECUTE') AS sees_files
  FROM pg_stat_archiver
"""
# pg_stat_archiver counts neither a command that is not found nor one that hangs.
_WAITING_QUERY: Final = """
SELECT count(*) AS files, extract(epoch FROM now() - greatest(
         min(modification), (SELECT last_archived_time FROM pg_stat_archiver), pg_postmaster_start_time()))::int AS age_s
  FROM pg_ls_archive_statusdir() WHERE right(name, 6) = '.ready'
"""  # noqa: E501 - a query reads best in whole lines
_SLOT_QUERY: Final = """
SELECT (pg_current_wal_lsn() - restart_lsn)::float8 AS retained
FROM pg_replication_slots WHERE slot_name = %s AND NOT pg_is_in_recovery()
"""


@dataclass(frozen=True, slots=True)
class Snapshots:
    """The stored snapshots, as the monitoring last read them.

    ``keys`` names the manifests that were read. ``times`` holds the Unix time of each readable snapshot.
    """

    keys: frozenset[str] | None
    times: tuple[float, ...]
    summaries: tuple[Summary, ...] = ()

    def newest(self, now: float) -> float:
        """Return the time of the newest snapshot. One with a date in the future must not hide that none follows."""
        plausible = [each for each in self.times if each <= now + MAX_CLOCK_ERROR_S]
        return max(plausible or self.times, default=NEVER)


@dataclass(frozen=True, slots=True)
class Archiver:
    """The state of the primary's own archiver. It is unknown without a finding. ``idle``: no file is known to wait."""

    findings: list[Finding]
    idle: bool = False


def access_of(parts: Components) -> StoreAccess:
    """Return what the readers need of an open system."""
    return StoreAccess(parts.stores, parts.keyring, parts.health, parts.clock)


async def read_snapshots(access: StoreAccess, before: Snapshots | None = None) -> Snapshots | None:
    """List the snapshots. The manifests are read only if the listing differs from ``before``. Raises Unavailable."""
    answers = await answers_before_deadline(access.stores, _list_manifests, _TIMEOUT_S)
    listings = {name: keys for name, keys in answers.items() if keys is not None}
    if len(listings) < QUORUM:
        return None
    keys = frozenset[str]().union(*listings.values())
    if not keys:
        return Snapshots(keys, ())
    if before is not None and before.keys == keys:
        return before
    found = await Vault({name: access.stores[name] for name in listings}, access.keyring, access.clock).catalogue()
    complete = not found.damaged and not found.notes
    times = tuple(each.stopped.timestamp() for each in found.summaries)
    return Snapshots(keys if complete else None, times, found.summaries)


async def _list_manifests(store: ObjectStore) -> set[str] | None:
    keys: set[str] = set()
    async for page in list_pages(store, MANIFESTS):
        if isinstance(page, Unknown):
            return None
        keys.update(each.key for each in page.objects)
    return keys


async def _read_scrub_time(access: StoreAccess) -> float | None:
    """When the newest complete scrub began. Earlier versions of Threefold wrote only the record of the current one."""
    time = await newest_time(access, scrub_record.COMPLETE_BEACON, lambda started: [started])
    if time != NEVER:
        return time
    return await newest_time(access, scrub_record.BEACON, lambda record: [record.started] if record.is_complete else [])


async def newest_time(access: StoreAccess, beacon: Beacon[Any], times: Callable[[Any], list[str]]) -> float | None:
    """Return the newest of the ``times`` in the copies of a beacon: `NEVER` if there is none, None if it is unknown.

    A record under a retired master key counts as absent: it would otherwise stay unknown, and never be overdue.
    """
    copies = await replace(beacon, certainty=Certainty.USUAL, timeout_s=_TIMEOUT_S).read(access.stores, access.keyring)
    if not copies.is_known:
        return None
    found = (datetime.fromisoformat(at).timestamp() for copy in copies.by_store.values() for at in times(copy))
    return max(found, default=NEVER)


async def _list_first_manifests(access: StoreAccess) -> dict[str, str] | None:
    """Return the key of one manifest for each store that has a snapshot, with one request to each store."""
    stores = access.stores
    answers = await asyncio.gather(*(store.list(MANIFESTS, limit=1) for store in stores.values()))
    pages = {name: page for name, page in zip(stores, answers, strict=True) if isinstance(page, Page)}
    first = {name: page.objects[0].key for name, page in pages.items() if page.objects}
    return first if first or len(pages) >= QUORUM else None


async def _read_losses(access: StoreAccess, leader: LeaderStatus | None) -> tuple[Loss, ...] | None:
    if leader is None:
        return None
    stored = StoredLosses(access.stores, access.keyring, access.clock)
    return await stored.read(await stored.parts_before(leader))


async def _read_agents(access: StoreAccess, sites: Sequence[str]) -> dict[str, SiteAgentStatus]:
    found = await asyncio.gather(*(read_agent(access.stores, site, access.keyring) for site in sites))
    return {site: agent for site, agent in zip(sites, found, strict=True) if agent is not None}


async def sentinel_hosts(parts: Components) -> tuple[str, ...] | None:
    """Return the hosts whose sentinels have registered recently, or None if the stores are too slow.

    Without a receiver, a sentinel reports nothing, and the stores are not asked.
    """
    if not set(receivers_of(parts.settings)) - {"heartbeat"}:
        return ()
    with suppress(TimeoutError):
        async with asyncio.timeout(_SENTINELS_TIMEOUT_S):
            keys = await list_beacons(parts.stores, f"{registration.PREFIX}sentinel-")
            return tuple(filter(None, await asyncio.gather(*(_recent_host(parts, key) for key in keys))))
    return None


async def _recent_host(parts: Components, key: str) -> str:
    """Return the host of the registration at ``key``, or "" if that is too old for a running process."""
    process = (await registration.beacon_at(key, TIMEOUT_S).read(parts.stores, parts.keyring)).newest
    if process is None or parts.clock.now() - datetime.fromisoformat(process.at) > registration.SILENCE:
        return ""
    return process.host


async def _read_open_fork(access: StoreAccess) -> OpenFork | None:
    from threefold.protect.production.stored_fork import StoredFork  # noqa: PLC0415 - a sentinel never asks

    return await StoredFork(access.stores, access.keyring, access.clock).read_open()


async def _read_held_back(parts: Components, primary: PrimaryAddress) -> ThreefoldError | None:
    from threefold.health.requirements.log_check import held_back  # noqa: PLC0415 - only without a leader

    gate = partial(parts.registry.gate, takes_over=True)
    return await held_back(parts.stores, parts.keyring, parts.clock, primary, parts.membership, gate)


async def _read_slot_bytes(reported: float | None, primary: Callable[[], PrimaryAddress]) -> float | None:
    """Use the number that the leader has ``reported``, if any: a login blocks the event loop for milliseconds."""
    if reported is not None:
        return reported
    address = primary()
    async with read_only_session(address.dsn, application_name="threefold metrics", timeout_s=3) as link:
        rows = await link.rows(_SLOT_QUERY, address.slot)
    retained: float | None = rows[0]["retained"] if rows else None
    return retained


async def _ask_archiver(dsn: str, timeout_s: float) -> Archiver:
    """Ask whether the primary's own archive_command or archive_library fails."""
    why = ""
    files = 0
    try:
        async with read_only_session(dsn, application_name="threefold archiver check", timeout_s=timeout_s) as link:
            (row,) = await link.rows(_ARCHIVER_QUERY)
            if row["archives"] and row["failed"]:
                why = f"the last attempt failed for {row['last_failed_wal']}"
            elif row["archives"] and row["sees_files"]:
                (waiting,) = await link.rows(_WAITING_QUERY)
                if (files := waiting["files"]) and waiting["age_s"] > _MAX_ARCHIVE_WAIT_S:
                    why = f"no file was archived for {waiting['age_s']} s"
    except ThreefoldError:
        return Archiver([])
    if not why:
        return Archiver([ARCHIVES], idle=not files)
    text = f"the primary cannot archive its WAL, so pg_wal grows: {why}"
    hint = "PostgreSQL's log has the error; correct archive_command or its folder"
    return Archiver([Finding("archiver", Severity.WARNING, text, hint)])


def upgrade_sentence(found: tuple[UpgradeNotice, bool] | None) -> str:
    """Say from an answer to `UPGRADE` that an upgrade of PostgreSQL is in progress. Empty if none is known."""
    return found[0].sentence if found and found[0].in_progress else ""


def upgrade_age_s(found: tuple[UpgradeNotice, bool] | None, now: datetime) -> float | None:
    """Return for how many seconds an upgrade has been in progress: 0 if none is, None if that is unknown."""
    if found is None:
        return None
    notice, _ = found
    return max((now - datetime.fromisoformat(notice.since)).total_seconds(), 0.0) if notice.in_progress else 0.0


def _has_current_loss(record: Integrity | None) -> bool:
    return record is not None and any(each.current and not each.found_by for each in record.subjects.values())


# --- the jobs ---

SNAPSHOTS: Final[StoredFact[Snapshots | None]] = Fact(
    name="snapshots",
    read=read_snapshots,
    read_again=lambda before, access: read_snapshots(access, before),
    is_urgent=lambda found: found and not found.times,
    wakes_leader=True,
)
# A status only needs to know whether there is a snapshot.
FIRST_MANIFESTS: Final[StoredFact[dict[str, str] | None]] = Fact(
    name="first manifests", read=_list_first_manifests, is_lasting=bool
)
SCRUB_TIME: Final[StoredFact[float | None]] = Fact(name="scrub", read=_read_scrub_time, wakes_leader=True)
DAMAGE: Final[StoredFact[KnownDamage | None]] = Fact(
    name="damaged pages", read=lambda access: read_damage(access.stores, access.keyring), wakes_leader=True
)
INTEGRITY: Final[StoredFact[Integrity | None]] = Fact(
    name="lost data",
    read=lambda access: read_integrity(access.stores, access.keyring),
    is_urgent=_has_current_loss,  # its end should be noticed soon
    idle_factor=1.4,  # this leaves requests for the checks of the stores
)
# The newest notice that was found, and whether it is certainly the newest.
UPGRADE: Final[StoredFact[tuple[UpgradeNotice, bool]]] = Fact(
    name="upgrade",
    read=lambda access: find_notice(access.stores, access.keyring),
    is_known=lambda found: found[1],
    is_urgent=lambda found: found[0].in_progress,
)

# --- the log ---

LOSSES: Final[Fact[[StoreAccess, LeaderStatus | None], tuple[Loss, ...] | None]] = Fact(
    name="losses",
    read=_read_losses,
    after_error=lambda _: None,
    is_lasting=lambda losses: not any(each.undecided for each in losses or ()),
)
# None says that no fork is open.
OPEN_FORK: Final[StoredFact[OpenFork | ThreefoldError | None]] = Fact(
    name="fork",
    read=_read_open_fork,
    is_known=lambda _: True,
    after_error=lambda error: error,
)
# The error with which a DRaaS server waits for older processes, or None.
HELD_BACK: Final = Fact(name="held back", read=_read_held_back, is_known=lambda _: True)

# --- the files ---

STORED_SETS: Final[StoredFact[Sequence[str] | None]] = Fact(
    name="sets", read=lambda access: stored_sets(access.stores), after_error=lambda _: None
)
FILES_AGENT: Final[Fact[[StoreAccess, str], BeaconSeen]] = Fact(
    name="files agent",
    read=lambda access, standby: find_agent(access.stores, access.keyring, standby),
    is_known=lambda found: found[1],
    is_lasting=lambda _: False,
)

# --- the sites ---

SWITCHES: Final[Fact[[Components], Switches]] = Fact(
    name="switches",
    read=lambda parts: journal_of(parts).read(),
    is_lasting=lambda switches: not switches.newest or switches.newest.concluded,
)
# By site, for those whose agent has ever run.
SITE_AGENTS: Final = Fact(name="agents", read=_read_agents, is_lasting=lambda agents: not agents)
SENTINEL_HOSTS: Final = Fact(name="sentinels", read=sentinel_hosts)

# --- the primary ---

SLOT_BYTES: Final = Fact(name="slot", read=_read_slot_bytes)
ARCHIVER: Final = Fact(name="archiver", read=_ask_archiver, is_lasting=lambda found: found.idle)

# The facts of the stores that the monitor keeps for the metrics, the alerts and the checks.
MONITORED: Final[tuple[StoredFact[Any], ...]] = (SNAPSHOTS, UPGRADE, SCRUB_TIME, INTEGRITY, DAMAGE)
