"""Finds wrapped keys that are obsolete because a newer, authenticated one replaces them.

They are deleted on every store. A copy may remain, because of a retention lock or because its store was unavailable.
Such a copy must neither be copied back to the other stores, nor have its lock extended.
"""

from __future__ import annotations

from collections.abc import Iterable

from threefold.kernel.crypto import wrapped_keys
from threefold.kernel.crypto.keys import Keyring
from threefold.storage.quorum.object_keys import WRAPPED, wrapped_master_key_id
from threefold.storage.stores.store import ObjectStore, Page


def obsolete_keys_in(copies: Iterable[tuple[str, bytes]], keyring: Keyring) -> set[str]:
    """Return the object keys of the wrapped keys that an authentic wrapped key among ``copies`` replaces.

    ``copies`` has the object key and the body of each wrapped key that was found. A wrapped key of an older master key
    cannot replace one of a newer master key: the older one may have been stolen.
    """
    age = {key_id: number for number, key_id in enumerate(keyring.ids)}
    obsolete: set[str] = set()
    for key, body in copies:
        if not wrapped_keys.is_authentic(body, keyring):
            continue
        wrap = wrapped_keys.describe(body)
        if wrap.key_id == wrapped_master_key_id(key):
            obsolete |= {
                old for old in wrap.replaces if age.get(wrapped_master_key_id(old), len(age)) <= age[wrap.key_id]
            }
    return obsolete


async def obsolete_keys_on(stores: Iterable[ObjectStore], keyring: Keyring) -> set[str]:
    """Read the wrapped keys on the stores that answer, and return the object keys of those that were replaced."""
    found: list[tuple[str, bytes]] = []
    for store in stores:
        page = await store.list(WRAPPED)
        for listed in page.objects if isinstance(page, Page) else ():
            body = await store.read(listed.key)
            if isinstance(body, bytes):
                found.append((listed.key, body))
    return obsolete_keys_in(found, keyring)
