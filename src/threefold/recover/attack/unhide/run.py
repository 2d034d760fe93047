"""Runs `threefold store unhide` on all stores: first the checks, which write nothing, then each store's pass."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from datetime import datetime

from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.crypto.wrapped_keys import Opener
from threefold.kernel.errors import Unavailable
from threefold.kernel.output.progress import Progress
from threefold.recover.attack.unhide import master_keys
from threefold.recover.attack.unhide.key_repair import StoreOutcome
from threefold.recover.attack.unhide.master_keys import Identity
from threefold.recover.attack.unhide.store_pass import StorePass
from threefold.storage.stores.address import StoreConfig
from threefold.storage.stores.versions import BucketVersions, NoVersions


class Unhide:
    """Makes hidden objects visible again on all stores.

    Call `find`, `keyring` and `run` in this order. A store that fails does not stop the others.
    """

    def __init__(self, configs: Sequence[StoreConfig], *, since: datetime | None = None) -> None:
        self._configs = configs
        self._since = since
        self._outcomes = {config.name: StoreOutcome(config.name) for config in configs}
        self._found: dict[BucketVersions, Identity] = {}

    async def find(self) -> None:
        """Read the versions of the format objects and the wrapped keys. Raises BadInput."""

        async def read(config: StoreConfig) -> None:
            """Read one store's identity, or record why the store is skipped."""
            try:
                bucket = BucketVersions(config)
                self._found[bucket] = await master_keys.read_identity(bucket, self._since)
            except NoVersions as reason:
                self._outcomes[config.name].nothing_to_do = reason.message
            except Unavailable as error:
                self._outcomes[config.name].error = error

        await asyncio.gather(*map(read, self._configs))

    async def keyring(self, secret: Callable[[], Keyring | Opener]) -> Keyring | None:
        """Obtain the master keys from ``secret``, and check that they belong to the stores' one log.

        Returns None if no store has versions, so that no keys are needed. Raises ThreefoldError.
        """
        if not self._found:
            return None
        identities = list(self._found.values())
        master_keys.require_log(identities)
        given = secret()
        keyring = given if isinstance(given, Keyring) else await master_keys.open_keyring(identities, given)
        master_keys.require_own_keyring(identities, keyring)
        for bucket, identity in self._found.items():
            await master_keys.require_one_log(bucket, identity, keyring, self._since)
        return keyring

    async def run(self, keyring: Keyring | None, progress: Progress, *, dry_run: bool) -> list[StoreOutcome]:
        """Restore the hidden objects on all stores in parallel. Return the outcomes in the order of the settings."""
        if keyring is not None:
            progress.step("unhide", "verifying the versions of each object", unit="objects")
            passes = [
                StorePass(bucket, identity, keyring, progress, since=self._since, dry_run=dry_run)
                for bucket, identity in self._found.items()
            ]
            self._outcomes |= {each.name: each for each in await asyncio.gather(*(each.run() for each in passes))}
        return list(self._outcomes.values())
