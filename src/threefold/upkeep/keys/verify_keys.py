"""Tests on each store that the master keys, the passphrase or the shares work, without printing any part of them.

First, each wrapped key is opened with the given passphrase or shares. Then the master keys are used to read data from
that store alone: the log to its end, the newest manifest, and one chunk of a pack. Whatever cannot be decrypted is
reported as damaged or as belonging to another key.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import StrEnum

from threefold.kernel.clock import Clock
from threefold.kernel.crypto import wrapped_keys
from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.crypto.wrapped_keys import Opener
from threefold.kernel.errors import BadInput, Damaged, NotFound, ThreefoldError, UnknownMasterKey
from threefold.storage.keys.wrapped import WrappedCopy, copies_on
from threefold.storage.quorum.recovery_reader import read_extent
from threefold.storage.stores.store import ObjectStore
from threefold.storage.vault.chunk_store import Vault


class KeyTestResult(StrEnum):
    """The outcome of testing the keys on one object or kind of data."""

    OPENS = "opens"
    OTHER = "another key"  # intact, but the given keys or secrets do not open it
    REPLACED = "replaced"  # by a newer copy; a retention lock keeps this one, or it could not be removed yet
    NOT_CHECKED = "not checked"  # cannot be verified with the given keys and secrets
    DAMAGED = "damaged"
    ABSENT = "nothing there yet"
    UNKNOWN = "unknown"  # the store did not answer


@dataclass(frozen=True, slots=True)
class StoreKeyTest:
    """The result of one test on one store."""

    store: str
    what: str
    found: KeyTestResult
    detail: str = ""


@dataclass(slots=True)
class Proofs:
    """The results of all tests."""

    proofs: list[StoreKeyTest] = field(default_factory=list)

    @property
    def good(self) -> bool:
        """Return whether no test has failed. An absent, replaced or unchecked object is no failure."""
        fine = {KeyTestResult.OPENS, KeyTestResult.ABSENT, KeyTestResult.REPLACED, KeyTestResult.NOT_CHECKED}
        return all(each.found in fine for each in self.proofs)

    @property
    def complete(self) -> bool:
        """Return whether everything could be checked."""
        return not any(each.found is KeyTestResult.NOT_CHECKED for each in self.proofs)


async def prove(stores: Mapping[str, ObjectStore], clock: Clock, keyring: Keyring, opener: Opener | None) -> Proofs:
    """Test ``opener`` on every wrapped key of its kind, and ``keyring`` on the data."""
    done = Proofs()
    for found in await asyncio.gather(*(_test_store(store, clock, keyring, opener) for store in stores.values())):
        done.proofs += found
    return done


async def _test_store(store: ObjectStore, clock: Clock, keyring: Keyring, opener: Opener | None) -> list[StoreKeyTest]:
    """Test on one store that its wrapped keys open, and that the keyring decrypts its log and a snapshot."""
    found = await _test_wrapped_keys(store, keyring, opener)
    for what, trial in (("log", _read_log), ("newest manifest and a pack", _read_vault)):
        try:
            found.append(StoreKeyTest(store.name, what, KeyTestResult.OPENS, await trial(store, clock, keyring)))
        except ThreefoldError as error:
            found.append(StoreKeyTest(store.name, what, _result_of(error), error.message))
    return found


async def _test_wrapped_keys(store: ObjectStore, keyring: Keyring, opener: Opener | None) -> list[StoreKeyTest]:
    """Test the wrapped keys on one store. With an opener, intact ones for another kind of secret are skipped."""
    try:
        snapshots = await copies_on(store, keyring)
    except ThreefoldError as error:
        return [StoreKeyTest(store.name, "wrapped keys", KeyTestResult.UNKNOWN, error.message)]
    if not snapshots:
        return [StoreKeyTest(store.name, "wrapped keys", KeyTestResult.ABSENT, "this store has no wrapped key")]
    proofs = []
    for copy in snapshots:
        if copy.replaced:
            detail = "the previous passphrase or shares still open it until it is removed"
            proofs.append(StoreKeyTest(store.name, copy.key, KeyTestResult.REPLACED, detail))
        elif isinstance(copy.info, Damaged):
            proofs.append(StoreKeyTest(store.name, copy.key, KeyTestResult.DAMAGED, copy.info.message))
        elif opener is None or wrapped_keys.accepts_opener(copy.info, opener):
            proofs.append(await asyncio.to_thread(_test_wrapped_key, copy, keyring, opener))
    if opener is not None and not any(
        proof.found not in {KeyTestResult.DAMAGED, KeyTestResult.REPLACED} for proof in proofs
    ):
        proofs.append(
            StoreKeyTest(
                store.name, "wrapped keys", KeyTestResult.OTHER, "no wrapped key is opened by this kind of secret"
            )
        )
    return proofs


def _test_wrapped_key(copy: WrappedCopy, keyring: Keyring, opener: Opener | None) -> StoreKeyTest:
    """Test that a wrapped key contains the keyring's master keys. Without an opener, only authenticate it."""
    assert not isinstance(copy.info, Damaged)  # noqa: S101 - the caller handles damaged copies
    if opener is None and copy.info.first:
        how = "written by the first version of Threefold: only its passphrase can verify it"
        return StoreKeyTest(copy.store, copy.key, KeyTestResult.NOT_CHECKED, how)
    if opener is None and copy.info.key_id in keyring.ids and not wrapped_keys.is_authentic(copy.body, keyring):
        return StoreKeyTest(
            copy.store, copy.key, KeyTestResult.DAMAGED, "the key it names did not authenticate it: damaged or forged"
        )
    lacking = [key_id for key_id in keyring.ids if key_id not in copy.info.keys]
    if lacking:
        return StoreKeyTest(
            copy.store, copy.key, KeyTestResult.OTHER, f"it does not contain the newer key {lacking[-1]}"
        )
    if opener is None and copy.info.key_id not in keyring.ids:
        return StoreKeyTest(
            copy.store,
            copy.key,
            KeyTestResult.OTHER,
            f"it belongs to key {copy.info.key_id}, which is not in the key file",
        )
    if opener is None:
        return StoreKeyTest(
            copy.store, copy.key, KeyTestResult.OPENS, f"intact, but not opened: that needs {copy.info.words}"
        )
    try:
        opened = wrapped_keys.unwrap(copy.body, opener)
    except ThreefoldError as error:
        return StoreKeyTest(copy.store, copy.key, _result_of(error), error.message)
    same = opened.masters()[: len(keyring.ids)] == keyring.masters()
    return StoreKeyTest(
        copy.store, copy.key, KeyTestResult.OPENS if same else KeyTestResult.OTHER, f"opened by {copy.info.words}"
    )


async def _read_log(store: ObjectStore, clock: Clock, keyring: Keyring) -> str:
    """Prove that the keyring decrypts the log on this store alone, and say how far the log reaches."""
    extent = await read_extent({store.name: store}, keyring, clock)
    return f"read up to {extent.end}, epoch {extent.epoch}"


async def _read_vault(store: ObjectStore, clock: Clock, keyring: Keyring) -> str:
    """Prove that the keyring decrypts this store's newest manifest and one chunk, and name the snapshot."""
    vault = Vault({store.name: store}, keyring, clock)
    catalogue = await vault.catalogue()
    snapshots = [*(summary.id for summary in catalogue.summaries), *catalogue.damaged]
    if not snapshots:
        raise NotFound("no snapshot yet")
    manifest = await vault.manifest(max(snapshots))  # the newest, even if it is damaged
    if manifest.places:
        await vault.chunks([(manifest.names[-1], manifest.places[-1])])
    return f"snapshot {manifest.summary.id}"


def _result_of(error: ThreefoldError) -> KeyTestResult:
    """Classify the error of a key test as another key, damage, absence or no answer."""
    if isinstance(error, UnknownMasterKey | BadInput):
        return KeyTestResult.OTHER
    if isinstance(error, Damaged):
        return KeyTestResult.DAMAGED
    return KeyTestResult.ABSENT if isinstance(error, NotFound) else KeyTestResult.UNKNOWN
