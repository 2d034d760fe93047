"""The steps of `threefold keys rotate` and `threefold keys split`: create new wrapped keys, then delete the old ones.

There are two kinds of rotation. New shares change only how the existing master keys are opened: only objects under
``keys/`` change. A new passphrase comes with a new master key, because kept copies still open with the former one.
A new master key is first *prepared* (used to decrypt, not yet to encrypt) and then
activated. An epoch uses one key, so the new key encrypts from the next epoch on (DECISIONS.md#keys). Each new
wrapped key contains all master keys.
"""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field

from threefold.kernel.crypto import shares, wrapped_keys
from threefold.kernel.crypto.keys import KEY_BYTES, Keyring, new_master
from threefold.kernel.crypto.shares import RestoredSecret
from threefold.kernel.crypto.wrapped_keys import Opener, WrongOpener
from threefold.kernel.errors import BadInput, Damaged, Refused
from threefold.storage.keys.wrapped import WrappedCopy, put, remove
from threefold.storage.quorum.constants import QUORUM
from threefold.storage.quorum.object_keys import wrapped_key
from threefold.storage.stores.store import ObjectStore


@dataclass(frozen=True, slots=True)
class Split:
    """Three new shares, and the opener that any two of them give."""

    opener: RestoredSecret
    shares: list[str] = field(repr=False)


def new_split() -> Split:
    """Create a random secret, split it into three shares, and test that two of them restore it."""
    secret = secrets.token_bytes(KEY_BYTES)
    number, words = shares.split(secret)
    if shares.combine(words[1:]).secret != secret:  # test the shares before the user gets them
        raise Damaged("verification failed: the new shares do not restore the secret")
    return Split(RestoredSecret(number, secret), words)


def prepared(keyring: Keyring) -> Keyring:
    """Return the keyring with a new master key that decrypts, but does not encrypt yet.

    A keyring that already has such a key is returned unchanged: an interrupted rotation continues.
    """
    if keyring.prepared:
        return keyring
    return keyring.followed_by(new_master(secrets.token_bytes, keyring.ids))


def require_all_keys(there: Sequence[WrappedCopy], keyring: Keyring) -> None:
    """Check that ``keyring`` has every master key that is wrapped in the stores. Raises Refused.

    Otherwise a new wrapped key could replace one that contains more keys. A key that is not in ``keyring`` cannot be
    authenticated, so it counts only if two stores have it. One store could have forged it, and a key that is wrapped on
    only one store has not encrypted anything yet (`require_newest_stored`).
    """
    unknown: dict[str, set[str]] = {}
    for copy in there:
        for key_id in () if isinstance(copy.info, Damaged) else copy.info.keys:
            if key_id not in keyring.ids:
                unknown.setdefault(key_id, set()).add(copy.store)
    newer = [key_id for key_id, stores in unknown.items() if len(stores) >= QUORUM]
    if newer:
        raise Refused(
            f"the key file does not contain key {newer[-1]}, which the stores have: keys were rotated on another host",
            hint="use the key file of that host, or create a new one from the stores: threefold keys export",
        )


def has(there: Sequence[WrappedCopy], *, by_shares: bool) -> bool:
    """Decide whether a wrapped key for shares (``by_shares``), or else for a passphrase, is in use."""
    used = [copy.info for copy in there if not copy.replaced and not isinstance(copy.info, Damaged)]
    return any((info.split is not None) == by_shares for info in used)


def of_kind(there: Sequence[WrappedCopy], opener: Opener) -> list[WrappedCopy]:
    """Return the wrapped keys that a new opener of this kind (passphrase or shares) replaces.

    They include the damaged wrapped keys, which nothing opens.
    """
    return [copy for copy in there if isinstance(copy.info, Damaged) or wrapped_keys.accepts_opener(copy.info, opener)]


async def check(there: Sequence[WrappedCopy], keyring: Keyring, openers: Sequence[Opener]) -> list[Opener]:
    """Check that each opener is the one in use: with a typing error the new key could not be opened. Raises BadInput.

    Returns the openers in the exact spelling that opens the wrapped keys.
    """
    exact = list(openers)
    for place, opener in enumerate(openers):
        fitting = [copy for copy in of_kind(there, opener) if not copy.replaced and not isinstance(copy.info, Damaged)]
        failed: WrongOpener | None = None
        for copy in {copy.body: copy for copy in fitting}.values():
            try:
                unwrapped, exact[place] = await asyncio.to_thread(wrapped_keys.unwrap_exactly, copy.body, opener)
            except WrongOpener as wrong:
                failed = wrong
            else:
                if unwrapped.founding != keyring.founding:
                    raise BadInput("the stores contain the key of another system", hint="check the key file")
                failed = None
                break
        if failed is not None:
            raise failed
    return exact


def require_newest_stored(there: Sequence[WrappedCopy], keyring: Keyring, stores: Sequence[str]) -> None:
    """Check that two stores have the newest key wrapped, before it encrypts anything. Raises Refused."""
    holding = {
        copy.store
        for copy in there
        if not isinstance(copy.info, Damaged) and wrapped_keys.contains_master_key(copy.body, keyring, keyring.newest)
    }
    if len(holding) < QUORUM:
        lacking = ", ".join(sorted(set(stores) - holding))
        raise Refused(
            f"key {keyring.newest} is not stored on {lacking}: if this host failed, the key could be lost",
            hint="run threefold keys rotate --key again: it continues the interrupted rotation",
        )


def wrapped(keyring: Keyring, opener: Opener, replaces: Sequence[str] = ()) -> bytes:
    """Create a wrapped key, and verify that ``opener`` opens it. ``replaces``: keys of the objects that it replaces."""
    body = wrapped_keys.wrap(keyring, opener, salt=secrets.token_bytes(wrapped_keys.SALT_BYTES), replaces=replaces)
    if wrapped_keys.unwrap(body, opener).masters() != keyring.masters():
        raise Damaged("verification failed: the new wrapped key does not contain the same master keys")
    return body


class Rewrap:
    """Writes new wrapped keys to the stores, then deletes the old ones. After an interruption it can be run again."""

    def __init__(self, stores: Mapping[str, ObjectStore], keyring: Keyring, note: Callable[[str], None]) -> None:
        self._stores = stores
        self._keyring = keyring
        self._note = note

    async def run(self, openers: Sequence[Opener], old: Sequence[WrappedCopy]) -> None:
        """Replace the ``old`` wrapped keys by one for each opener. Raises Unavailable; see wrapped.py for that case."""
        gone = sorted({copy.key for copy in old})
        bodies = [await asyncio.to_thread(wrapped, self._keyring, opener, gone) for opener in openers]
        await put(self._stores, {wrapped_key(self._keyring.newest, secrets.token_hex(4)): body for body in bodies})
        self._note(f"the new wrapped copy of key {self._keyring.newest} is in every store")
        await remove(self._stores, list(old), self._keyring.newest, self._note)
