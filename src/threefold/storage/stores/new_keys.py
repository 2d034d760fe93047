"""Lets a running process use a store's new access key, once that key has proved to work.

A key has two parts, which a person writes one after the other, and a provider can take a minute to accept it. So the
key in use stays until a second client has done with the new one what this process needs. That client then replaces the
first, with all its connections. While the key is unchanged, no request is sent.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from threefold.kernel.clock import Clock
from threefold.kernel.errors import BadInput, ThreefoldError, Unavailable
from threefold.kernel.report import Report
from threefold.storage.stores.address import StoreConfig, location_of
from threefold.storage.stores.environment import identity_of
from threefold.storage.stores.health import StoreOperation
from threefold.storage.stores.observed import ObservedStore
from threefold.storage.stores.store import ObjectStore, Unknown

POLL_S: Final = 2.0
_MAX_RETRY_S: Final = 30.0
_LOG_IDENTITY: Final = "format"  # the object that tells one log from another


@dataclass(frozen=True, slots=True)
class SigningAccess:
    """All that decides with which key a client signs: its settings, and without a secret there the environment."""

    config: StoreConfig
    identity: tuple[tuple[str, bytes], ...]

    @classmethod
    def of(cls, config: StoreConfig) -> SigningAccess:
        """Return the access that a client of ``config`` would have if it were opened now."""
        return cls(config, identity_of(config.kind) if config.secret_access_key is None else ())


class KeyFollower:
    """Keeps one store on its newest working key."""

    def __init__(
        self,
        store: ObservedStore,
        config: StoreConfig,
        read_config: Callable[[], StoreConfig],
        open_client: Callable[[StoreConfig], ObjectStore],
        clock: Clock,
        report: Report,
    ) -> None:
        """Follow ``store``, which was opened with ``config``. ``read_config`` reads the key again."""
        self._store = store
        self._read_config = read_config
        self._open_client = open_client
        self._clock = clock
        self._report = report
        self._used = self._seen = SigningAccess.of(config)
        self._retry_at = 0.0
        self._retry_s = POLL_S

    async def run(self) -> None:
        """Look for a new key regularly, until cancelled."""
        while True:
            await self._clock.sleep(POLL_S)
            try:
                await self._look()
            except ThreefoldError as error:
                if error.message != self._store.key_trouble:
                    event = "cannot use the changed access key: the previous one stays in use"
                    self._report(event, level="warning", store=self._store.name, **error.for_log())
                self._store.key_trouble = error.message

    async def _look(self) -> None:
        """Read the key, and try it if it is new or its next attempt is due. Raises why it cannot be used."""
        access = SigningAccess.of(self._read_config())
        if access != self._seen:
            self._seen = access
            self._retry_at = 0.0
            self._retry_s = POLL_S
        if access != self._used and self._clock.monotonic() >= self._retry_at:
            self._retry_at = self._clock.monotonic() + self._retry_s
            self._retry_s = min(2 * self._retry_s, _MAX_RETRY_S)
            await self._change_to(access)
        if access == self._used:
            self._store.key_trouble = ""

    async def _change_to(self, access: SigningAccess) -> None:
        """Open a client with the new key, test it, and let the store use it. Raises why it cannot be used."""
        had_key = self._used.config.secret_access_key != ""
        if had_key and location_of(access.config) != location_of(self._used.config):  # at Azure, the id is the account
            raise _other_store(self._store)
        client = self._open_client(access.config)
        try:
            await try_client(self._store, client, self._clock)
        except BaseException:
            await client.close()
            raise
        await self._store.use(client)
        self._used = access
        self._report("the new access key is in use", store=self._store.name)


async def try_client(store: ObservedStore, client: ObjectStore, clock: Clock) -> None:
    """Test that ``client`` can take the place of the store's present one. Raises BadInput, Unavailable."""
    folder = f"probe/{clock.new_id()}"
    await _test_reading(store, client, folder)
    await _test_writing(store, client, folder)


async def _test_reading(store: ObservedStore, client: ObjectStore, folder: str) -> None:
    """Check that the client lists, and reads the same log. Two accounts can each have a bucket of one name."""
    found = await client.read(_LOG_IDENTITY)
    _require(found)
    known = await store.read(_LOG_IDENTITY)
    if isinstance(known, bytes) and known != found:
        if (await client.read(_LOG_IDENTITY), await store.read(_LOG_IDENTITY)) != (found, known):
            raise Unavailable("the replies for the format object differ")  # one was damaged in transit
        raise _other_store(store)
    _require(await client.list(folder))


async def _test_writing(store: ObservedStore, client: ObjectStore, folder: str) -> None:
    """Check that the client writes and deletes, if this process has done so. A reader's key needs neither."""
    done = {each.operation for each in store.traffic() if each.requests > each.unknown}
    if done.isdisjoint({StoreOperation.CREATE, StoreOperation.WRITE}):
        return
    key = f"{folder}/key"
    _require(await client.create(key, b"test"))
    deleted = await client.delete([key])
    if deleted is not None and await store.delete([key]) is None:
        _require(deleted)


def _other_store(store: ObservedStore) -> BadInput:
    """Build the error for a key that opens another bucket."""
    return BadInput(
        f"the new key of {store.name} leads to another bucket",
        hint=f"use a key of the same account, or move the store: threefold store replace {store.name} URL",
    )


def _require(answer: object) -> None:
    """Raise Unavailable unless the store has given a definite answer."""
    if isinstance(answer, Unknown):
        raise Unavailable(answer.reason, hint=answer.hint)
