"""Lists, writes and deletes the wrapped master keys in the stores.

A change first creates the new wrapped keys on all three stores and confirms them, then deletes the old ones from all
three. If it is interrupted, the old passphrase or shares still work, or the new ones do, or both; running the command
again completes it. Only wrapped keys that existed before the new ones were written are deleted. So two changes at the
same time do not delete each other's new keys, and at least one always remains.

Two stores are too few for a change: a repair would restore an old wrapped key from the third.

One store can forge the plain text of a wrapped key. So a wrapped key counts only if a known key authenticates it, or
else if two stores agree. It replaces no newer key, and a passphrase is tried on every store's copy (unwrap.py).
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace

from threefold.kernel.crypto import wrapped_keys
from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.crypto.wrapped_keys import WrappedKeyInfo
from threefold.kernel.errors import Damaged, Unavailable
from threefold.kernel.majority import QUORUM
from threefold.kernel.process.tasks import cancel_and_wait
from threefold.storage.quorum.object_keys import WRAPPED, wrapped_master_key_id
from threefold.storage.quorum.obsolete_keys import obsolete_keys_in
from threefold.storage.stores.confirm import Stored, create_confirmed
from threefold.storage.stores.store import Locked, ObjectStore, Obstructed, Page, Unknown

_RETRY_HINT = "nothing is lost: run the same command again when all three stores answer"


@dataclass(frozen=True, slots=True)
class WrappedCopy:
    """One wrapped key on one store. ``info``: its description, or why it is damaged."""

    store: str
    key: str
    info: WrappedKeyInfo | Damaged
    body: bytes = b""
    replaced: bool = False  # an authentic newer wrapped key replaces this one


async def copies_on(store: ObjectStore, keyring: Keyring) -> list[WrappedCopy]:
    """Read and describe all wrapped keys on one store. Raises Unavailable if the store does not answer."""
    page = await store.list(WRAPPED)
    if not isinstance(page, Page):
        reason = page.reason if isinstance(page, Unknown) else "no response"
        raise Unavailable(f"{store.name} does not answer: {reason}", hint=_RETRY_HINT)
    found = []
    for listed in page.objects:
        body = await store.read(listed.key)
        if isinstance(body, Obstructed):
            found.append(WrappedCopy(store.name, listed.key, Damaged(body.reason, hint=body.hint), b""))
        elif isinstance(body, Unknown):
            raise Unavailable(f"{store.name} does not answer: {body.reason}", hint=_RETRY_HINT)
        elif isinstance(body, bytes):
            found.append(WrappedCopy(store.name, listed.key, _describe(listed.key, body), body))
    return _with_replaced(found, keyring)


async def copies(stores: Mapping[str, ObjectStore], keyring: Keyring) -> list[WrappedCopy]:
    """Read the wrapped keys on all stores.

    Raises Unavailable if a store fails: changing a key needs every store.
    """
    each_store = await asyncio.gather(*(copies_on(store, keyring) for store in stores.values()))
    return _with_replaced([copy for found in each_store for copy in found], keyring)


async def valid_wrapped_keys(stores: Mapping[str, ObjectStore], keyring: Keyring) -> list[bytes]:
    """Return the wrapped keys that have the key in force, and that no newer one replaces.

    It waits for only two stores, because a change is made on all three. The result is empty if none answers.
    """
    tasks = [asyncio.create_task(copies_on(store, keyring)) for store in stores.values()]
    answers = []
    try:
        for task in asyncio.as_completed(tasks):
            with suppress(Unavailable):
                answers.append(await task)
            if len(answers) >= QUORUM:
                break
    finally:
        await cancel_and_wait(*tasks)
    found = [copy for copy in _with_replaced([copy for each in answers for copy in each], keyring) if not copy.replaced]
    bodies = [copy.body for copy in found]

    def is_valid(copy: WrappedCopy) -> bool:
        """Decide whether the copy has the key in force. No key authenticates one of version 1."""
        if isinstance(copy.info, WrappedKeyInfo) and copy.info.first:
            return copy.info.key_id == keyring.key_id and bodies.count(copy.body) >= QUORUM
        return wrapped_keys.contains_master_key(copy.body, keyring, keyring.key_id)

    return list(dict.fromkeys(copy.body for copy in found if is_valid(copy)))


def _with_replaced(found: list[WrappedCopy], keyring: Keyring) -> list[WrappedCopy]:
    """Return the copies with ``replaced`` set on each that a newer wrapped key replaces.

    Only a newer key that ``keyring`` authenticates counts: a forged copy must not declare all others replaced.
    """
    gone = obsolete_keys_in(((copy.key, copy.body) for copy in found), keyring)
    return [replace(copy, replaced=copy.key in gone) for copy in found]


async def put(stores: Mapping[str, ObjectStore], objects: Mapping[str, bytes]) -> None:
    """Create the objects on all stores and confirm them. Raises Unavailable; objects already written do no harm."""
    for key, body in objects.items():
        for store, answer in zip(
            stores.values(),
            await asyncio.gather(*(create_confirmed(store, key, body) for store in stores.values())),
            strict=True,
        ):
            if not isinstance(answer, Stored):
                why = answer.reason if isinstance(answer, Unknown) else "a different object with this key exists"
                raise Unavailable(f"could not write the wrapped key to {store.name}: {why}", hint=_RETRY_HINT)


async def remove(
    stores: Mapping[str, ObjectStore], old: list[WrappedCopy], newest: str, note: Callable[[str], None]
) -> None:
    """Delete the wrapped keys and confirm that they are absent.

    Of those that a retention lock keeps, it reports the ones that have the ``newest`` master key.
    Raises Unavailable, which names the wrapped keys that remain.
    """
    left = []
    for copy in old:
        refused = await stores[copy.store].delete([copy.key])
        if isinstance(refused, Locked):
            if wrapped_master_key_id(copy.key) == newest:
                note(
                    f"{copy.store}: {copy.key} is under a retention lock until {refused.until:%Y-%m-%d %H:%M} UTC, and "
                    "the old shares open it until then; to lock them out now: threefold keys rotate --passphrase"
                )
            continue
        answer = await stores[copy.store].read(copy.key)
        if isinstance(answer, bytes | Unknown):
            left.append(f"{copy.key} on {copy.store}")
        else:
            note(f"{copy.store}: {copy.key} deleted")
    if left:
        raise Unavailable(f"old wrapped keys could not be deleted: {', '.join(left)}", hint=_RETRY_HINT)


def _describe(key: str, body: bytes) -> WrappedKeyInfo | Damaged:
    """Return the plain-text description of a wrapped key, or the damage if it is invalid or misplaced."""
    try:
        info = wrapped_keys.describe(body)
    except Damaged as damage:
        return damage
    return info if info.key_id == wrapped_master_key_id(key) else Damaged("its content belongs to another object key")
