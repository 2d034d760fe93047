"""Opens a store from its settings.

| url | access_key_id | secret_access_key | endpoint |
|---|---|---|---|
| ``s3://bucket/prefix`` | access key id | secret key | the server's address; for AWS none, but a region |
| ``gs://bucket/prefix`` | not used | service account key, the JSON text | none |
| ``az://container/prefix`` | storage account | account key | none; for Azurite its address |
| ``sftp://user@host/path`` | not used | the text of a private key, or a password | none |

Without a secret, the credentials come from the provider's own credential chain (instance role, workload identity,
managed identity). Address, region and all other values come only from the settings: environment.py hides other
variables.

Threefold does not create buckets: the owner of a bucket chooses its region, lock and lifecycle.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Mapping
from dataclasses import replace

from threefold.kernel.clock import SystemClock
from threefold.storage.stores.address import StoreConfig, StoreLocation, location_of, shares_objects
from threefold.storage.stores.clients import open_clients, trusted
from threefold.storage.stores.connecting.caller import CALLER
from threefold.storage.stores.connecting.connection_policy import CallerRole
from threefold.storage.stores.connecting.dialer import Dialer
from threefold.storage.stores.past import PastStore
from threefold.storage.stores.redirect import Redirects
from threefold.storage.stores.remote import Clients, RemoteStore
from threefold.storage.stores.sftp.sftp_address import sftp_address
from threefold.storage.stores.store import ObjectStore

__all__ = ["StoreConfig", "await_room", "await_turns", "location_of", "open_store", "shares_objects"]


def open_store(config: StoreConfig) -> ObjectStore:
    """Open the store without connecting. Raises BadInput for invalid settings."""
    place = location_of(config)
    if config.as_of is not None:
        return PastStore(config, config.as_of, SystemClock())
    if place.scheme == "sftp":
        from threefold.storage.stores.sftp.sftp_store import SftpStore  # noqa: PLC0415 (asyncssh is slow to import)

        return SftpStore(config, SystemClock())
    return RemoteStore(
        config.name,
        open_clients(config, place),
        prefix=place.prefix,
        log_timeout=config.log_timeout,
        bulk_timeout=config.bulk_timeout,
        clock=SystemClock(),
        redirected=_redirects(config, place).resolve if place.scheme == "s3" else None,
    )


async def await_turns(configs: Iterable[StoreConfig]) -> None:
    """Let a command wait until firewalls and name servers allow it to connect to these stores.

    The time limits of its requests then begin. A server that is merely away causes no wait.
    """
    logins = [each for each in configs if each.secret_access_key and location_of(each).scheme == "sftp"]
    if logins and CALLER.get().role.waits:
        from threefold.storage.stores.sftp.ssh_connection import await_turn  # noqa: PLC0415 (asyncssh is slow to import)

        await asyncio.gather(*(await_turn(each, SystemClock()) for each in logins))


async def await_room(urls: Mapping[str, str], role: CallerRole) -> None:
    """Wait until the firewalls of these SFTP stores, given by name, leave room for a process in that role."""
    servers = [sftp_address(name, url) for name, url in urls.items()]
    await asyncio.gather(*(Dialer(each.host, each.port, SystemClock()).await_room(role) for each in servers))


def _redirects(config: StoreConfig, place: StoreLocation) -> Redirects:
    """Create the object that finds an S3 bucket's real address when the configured one redirects."""

    def reopen(endpoint: str, region: str) -> Clients:
        """Create the store's clients again, for the endpoint and region that a redirect has named."""
        return open_clients(replace(config, endpoint=endpoint, region=region or config.region), place)

    return Redirects(config, place.bucket, trusted, reopen)
