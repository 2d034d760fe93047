"""Builds the components of a process from the settings; other code receives them as arguments (ARCHITECTURE.md).

The components are the clock, the observed stores, the encryption keys, PostgreSQL's programs and the connection strings
of the sites. The code that receives them does not read the settings.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import asynccontextmanager
from dataclasses import dataclass, field, replace
from pathlib import Path

from threefold.kernel.clock import Clock
from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.crypto.wrapped_keys import Opener
from threefold.kernel.errors import BadInput, Unavailable
from threefold.kernel.features import FeatureGate
from threefold.kernel.majority import QUORUM, STORES
from threefold.kernel.process.tasks import cancel_and_wait, first_to_end
from threefold.postgres.binaries import Binaries, find_binaries
from threefold.postgres.conninfo import checked_conninfo
from threefold.protect.guard.guard_wiring import dsn_outside_switch
from threefold.protect.primary.active_site import ActiveSite, PrimaryAddress, ReadActiveSite, slot_name
from threefold.protect.registry.feature_registry import Registry
from threefold.protect.registry.registration import registered
from threefold.protect.sites.stale_switch import StaleSwitchMonitor
from threefold.protect.sites.switch_journal import SwitchJournal
from threefold.protect.sites.switch_steps import StepKind
from threefold.settings.in_use import fingerprints
from threefold.settings.master_keys import load_keyring
from threefold.settings.opened_stores import named_stores, open_stores
from threefold.settings.sections.sections import Settings, Site
from threefold.storage.quorum.announcements import newest_announcement
from threefold.storage.quorum.driver import Driver
from threefold.storage.quorum.membership import INITIAL_MEMBERSHIP, ConfiguredStores, Membership, StoreReplacedError
from threefold.storage.stores.health import HealthBook, StoreOperation
from threefold.storage.stores.observed import ObservedStore
from threefold.storage.traffic.traffic_recorder import TrafficRecorder

_MIN_CALM_SITE_GONE_S = 8.0
_NOTICE_TIMEOUT_S = 2.0
_MEMBERSHIP_TIMEOUT_S = 30.0


@dataclass(frozen=True, slots=True)
class Components:
    """The components that one process works with."""

    settings: Settings
    clock: Clock
    stores: Mapping[str, ObservedStore]  # the members: a quorum is counted among them
    health: HealthBook
    keyring: Keyring
    recorder: TrafficRecorder
    membership: Membership = INITIAL_MEMBERSHIP  # `stores` was chosen by it
    all_stores: Mapping[str, ObservedStore] = field(default_factory=dict)  # every store in the settings

    @property
    def registry(self) -> Registry:
        """The processes of this system, and the features that they know."""
        return Registry(self.stores, self.keyring, self.clock)

    def binaries(self, major: int | None) -> Binaries:
        """Find PostgreSQL's programs of that major version. Raises BadInput, NotFound."""
        configured = self.settings.recovery.binaries
        return find_binaries(major, self.settings.path(configured) if configured else None)


@asynccontextmanager
async def open_parts(
    settings: Settings,
    *,
    opener: Opener | None = None,
    ask: Callable[[], Opener | None] = lambda: None,
    verb: str = "",
    two_suffice: bool = False,
) -> AsyncIterator[Components]:
    """Open the stores and read the keys; close the stores on exit.

    ``verb``: the command whose store requests are counted and recorded (storage/traffic/traffic_recorder.py). Without
    it they are not recorded. The process also registers under it (protect/registry/registration.py).

    ``opener`` opens the wrapped copy of the keys in the stores, for a site without the key file. Without ``opener`` and
    key file, the environment provides the secret (master_keys.py), or ``ask`` prompts the user for it.

    ``two_suffice``: accept settings that name only two of the members. Both are then needed for every decision.
    """
    async with (
        open_unchecked(settings, opener, ask) as unchecked,
        with_members(unchecked, verb=verb, two_suffice=two_suffice) as parts,
    ):
        yield parts


@asynccontextmanager
async def open_unchecked(
    settings: Settings, opener: Opener | None = None, ask: Callable[[], Opener | None] = lambda: None
) -> AsyncIterator[Components]:
    """Open all stores of the settings, without asking which of them are the members. Raises as `load_keyring`.

    This writes nothing, and also works with outdated settings. It serves a status, and the search for a successor.
    """
    async with open_stores(settings) as (all_stores, health, clock):
        # The joining store may hold another log's keys, so it is left out here.
        known = {name: store for name, store in all_stores.items() if name != named_stores(settings).joining}
        keyring = await load_keyring(settings, known, clock, opener=opener, ask=ask)
        recorder = TrafficRecorder("status", all_stores, health, keyring, clock)
        yield Components(settings, clock, all_stores, health, keyring, recorder, INITIAL_MEMBERSHIP, all_stores)


@asynccontextmanager
async def with_members(
    unchecked: Components, *, verb: str = "", two_suffice: bool = False
) -> AsyncIterator[Components]:
    """Narrow the result of `open_unchecked` down to the members. The options are those of `open_parts`.

    Raises Refused if the settings lack a member, and BadInput if the key file is outdated.
    """
    settings, keyring, clock = unchecked.settings, unchecked.keyring, unchecked.clock
    named = named_stores(settings)
    if settings.system.as_of:
        verb = ""  # such stores take no registration and no counts
    membership = await _first_membership(unchecked, named)
    members = [name for name in named.stores if name in membership.stores]
    voters = members if two_suffice and len(members) >= QUORUM else named.voters(membership)
    stores = {name: unchecked.all_stores[name] for name in voters}
    recorder = TrafficRecorder(verb, stores, unchecked.health, keyring, clock)
    keeping = asyncio.create_task(recorder.run())
    try:
        async with registered(verb, stores, keyring, clock, fingerprints(verb, settings, keyring)):
            yield replace(unchecked, stores=stores, recorder=recorder, membership=membership)
    finally:
        await cancel_and_wait(keeping)
        await recorder.flush()


async def _first_membership(parts: Components, named: ConfiguredStores) -> Membership:
    """Read the membership without waiting for a silent store that is being replaced, while commits may wait.

    The two stores that stay get each notice of that replacement. So if both answer, the others are not needed.
    """
    stores = parts.all_stores
    if len(stores) <= STORES:
        return await read_membership(stores, parts.keyring, parts.clock)
    staying = {name: store for name, store in stores.items() if name not in {named.leaving, named.joining}}
    of_staying = Driver(staying, parts.clock).run(newest_announcement(staying, parts.keyring))
    return await first_to_end(read_membership(stores, parts.keyring, parts.clock), of_staying)


async def read_membership(stores: Mapping[str, ObservedStore], keyring: Keyring, clock: Clock) -> Membership:
    """The newest membership that the stores report within the timeout, else the initial one.

    An outdated membership is safe: an operation that needs a quorum of the log detects it, and raises
    StoreReplacedError.
    """
    try:
        return await Driver(stores, clock).run(newest_announcement(tuple(stores), keyring), timeout_s=_NOTICE_TIMEOUT_S)
    except Unavailable:
        return INITIAL_MEMBERSHIP


def calm_gate(parts: Components) -> FeatureGate | None:
    """Return the feature gate by which a `Monitor` may let its sentinel be calm.

    Returns None with a short site_gone: the last report of a calm sentinel would outlast it.
    """
    return parts.registry.gate if parts.settings.failover.site_gone.total_seconds() >= _MIN_CALM_SITE_GONE_S else None


async def check_membership(parts: Components) -> None:
    """Check that the stores of `parts` are still the members. Raises StoreReplacedError, Unavailable."""
    procedure = newest_announcement(tuple(parts.stores), parts.keyring)
    now = await Driver(parts.stores, parts.clock).run(procedure, timeout_s=_MEMBERSHIP_TIMEOUT_S)
    if now.generation > parts.membership.generation:
        raise StoreReplacedError(now)


def conninfo_of(settings: Settings, dsn: str, **more: str) -> str:
    """The connection string of any site's PostgreSQL: all sites have the primary's roles and passwords.

    It contains the password: pass it to libpq, never to a log or a command line.
    """
    system = settings.system
    secret = {"password": settings.secret(system.password)} if system.password else {}
    return checked_conninfo(dsn, **secret, **more)


def primary_of(settings: Settings, dsn: str | None = None) -> PrimaryAddress:
    """The connection string and the replication slot of the protected PostgreSQL. Each system has its own slot.

    ``dsn``: the active site's, without the password; by default that of [system].
    """
    slot = slot_name(settings.system.name)
    return PrimaryAddress(
        dsn=conninfo_of(settings, dsn or settings.system.dsn), slot=slot, agents=settings.files_standbys
    )


def site_of(settings: Settings, name: str | None) -> Site:
    """The site of that name, by default the recovery site. Raises BadInput."""
    sites = settings.sites()
    found = next((site for site in sites if site.name == (name or sites[1].name)), None)
    if found is None:
        raise BadInput(
            f"site {name} not found",
            hint=f"the sites in threefold.toml are {' and '.join(site.name for site in sites)}",
        )
    return found


def site_dsn(settings: Settings, name: str) -> str | None:
    """The DSN that the settings have for the site of that name, if any."""
    return next((each.dsn for each in settings.sites() if each.name == name), None)


def warm_site(settings: Settings) -> str:
    """The site at which the settings ask for a running standby; "" if there is none."""
    return settings.sites()[1].name if settings.recovery.standby == "warm" else ""


def agent_lock(data_dir: Path) -> Path:
    """The lock file that the agent of this data folder holds."""
    return data_dir.with_name(f"{data_dir.name}.agent.lock")


def journal_of(parts: Components, *, by: str = "") -> SwitchJournal:
    """The journal of this system's switches. Before the first switch, the primary's site is active."""
    primary, _ = parts.settings.sites()
    return SwitchJournal(
        parts.stores,
        parts.keyring,
        parts.clock,
        primary_site=primary.name,
        by=by,
        membership=parts.membership,
        after_switch=parts.settings.system.after_switch,
    )


def active_site_reader(parts: Components, overdue: StaleSwitchMonitor | None = None) -> ReadActiveSite:
    """A function that reads the active site from the journal, with the connection string of its PostgreSQL.

    ``overdue`` abandons a switch whose agent has stopped carrying it out.
    """
    settings = parts.settings
    sites = {site.name: site.dsn for site in settings.sites()}
    journal = journal_of(parts)

    async def where() -> ActiveSite:
        switches = await journal.read()
        if overdue is not None and await overdue.check(switches.newest):
            switches = await journal.read()
        last_promoted = next((each for each in reversed(switches.all) if each.took_over), None)
        newest = switches.newest
        site = last_promoted.target if last_promoted else next(iter(sites))
        number = last_promoted.number if last_promoted else 0
        dsn = dsn_outside_switch(settings, number, site) or switches.active(site).dsn or sites.get(site)
        # Between ``promoting`` and ``serving`` no PostgreSQL takes writes, so there is nothing to protect.
        promoting = last_promoted is not None and last_promoted.last.kind is StepKind.PROMOTING
        return ActiveSite(
            site=site,
            primary=primary_of(settings, dsn) if dsn else None,
            under_way=promoting or (newest is not None and newest.under_way),
            switch=number,
            newest=newest.number if newest else 0,
        )

    return where


def write_requests(parts: Components) -> dict[str, int]:
    """The number of requests that created or overwrote an object, by store, since the start. They cost the most."""
    return {
        name: store.requests(StoreOperation.CREATE, StoreOperation.WRITE)
        for name, store in (parts.all_stores or parts.stores).items()
    }
