"""Opens a store from its settings: a bucket with the clients of clients.py, and any other with its kind's driver.

Without a secret, the credentials come from the provider's own credential chain (instance role, workload identity,
managed identity). Address, region and all other values come only from the settings: environment.py hides other
variables.

Threefold does not create buckets: the owner of a bucket chooses its region, lock and lifecycle.
"""

from __future__ import annotations

import asyncio
from abc import ABC, abstractmethod
from collections.abc import Iterable, Mapping
from dataclasses import replace
from importlib import import_module

from threefold.kernel.clock import SystemClock
from threefold.kernel.store_kinds import StoreKind
from threefold.storage.stores.address import StoreConfig, StoreLocation, location_of, server_address, shares_objects
from threefold.storage.stores.clients import open_clients, trusted
from threefold.storage.stores.connecting.caller import CALLER
from threefold.storage.stores.connecting.connection_policy import CallerRole
from threefold.storage.stores.connecting.dialer import Dialer
from threefold.storage.stores.past import PastStore
from threefold.storage.stores.redirect import Redirects
from threefold.storage.stores.remote import Clients, RemoteStore
from threefold.storage.stores.store import ObjectStore, Unknown

__all__ = [
    "ServerDriver",
    "StoreConfig",
    "await_room",
    "await_turns",
    "driver_of",
    "location_of",
    "open_store",
    "shares_objects",
]


class ServerDriver(ABC):
    """The code of a kind of store that is a folder on a server. It is imported with its library at its first use."""

    @abstractmethod
    def open(self, config: StoreConfig) -> ObjectStore:
        """Open the store without connecting. Raises BadInput for invalid settings."""

    @abstractmethod
    async def await_turn(self, config: StoreConfig) -> None:
        """Begin to connect, and wait for as long as a firewall or a name server delays that."""

    @abstractmethod
    async def is_accepted(self, config: StoreConfig) -> bool | Unknown:
        """Ask whether the server accepts the login. This is one attempt, because servers ban an address after a few."""

    @abstractmethod
    async def other_system(self, config: StoreConfig) -> str:
        """Return the folder of another system that the login can see; "" if the search has found none."""

    async def declare_empty(self, config: StoreConfig) -> bool:
        """Create the folder and its marker, for a kind that ``needs_marker``. Returns False if it has the marker."""
        raise NotImplementedError


def driver_of(kind: StoreKind) -> ServerDriver:
    """Import and return the driver that a kind names."""
    module, _, name = kind.driver.partition(":")
    driver: ServerDriver = getattr(import_module(f"{__package__}.{module}"), name)()
    return driver


def open_store(config: StoreConfig) -> ObjectStore:
    """Open the store without connecting. Raises BadInput for invalid settings."""
    place = location_of(config)
    if config.as_of is not None:
        return PastStore(config, config.as_of, SystemClock())
    if not config.kind.is_bucket:
        return driver_of(config.kind).open(config)
    return RemoteStore(
        config.name,
        open_clients(config, place),
        prefix=place.prefix,
        log_timeout=config.log_timeout,
        bulk_timeout=config.bulk_timeout,
        clock=SystemClock(),
        redirected=_redirects(config, place).resolve if config.kind.speaks_s3 else None,
    )


async def await_turns(configs: Iterable[StoreConfig]) -> None:
    """Let a command wait until firewalls and name servers allow it to connect to these stores.

    The time limits of its requests then begin. A server that is merely away causes no wait.
    """
    if CALLER.get().role.waits:
        logins = [each for each in configs if each.secret_access_key and not each.kind.is_bucket]
        await asyncio.gather(*(driver_of(each.kind).await_turn(each) for each in logins))


async def await_room(urls: Mapping[str, str], role: CallerRole) -> None:
    """Wait until the firewalls of the servers of these stores, given by name, leave room for a process in that role."""
    servers = [server_address(name, url) for name, url in urls.items()]
    await asyncio.gather(*(Dialer(each.host, each.port, SystemClock()).await_room(role) for each in servers))


def _redirects(config: StoreConfig, place: StoreLocation) -> Redirects:
    """Create the object that finds an S3 bucket's real address when the configured one redirects."""

    def reopen(endpoint: str, region: str) -> Clients:
        """Create the store's clients again, for the endpoint and region that a redirect has named."""
        return open_clients(replace(config, endpoint=endpoint, region=region or config.region), place)

    return Redirects(config, place.bucket, trusted, reopen)
