"""Encrypts the records about old copies (copy_records.py), and reads them from the stores."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import replace
from typing import Any, Final

from threefold.kernel.clock import Clock
from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.crypto.sealed_document import DocumentFormat, nonce_from
from threefold.kernel.errors import Damaged
from threefold.kernel.majority import QUORUM
from threefold.storage.stores.store import ObjectStore, Unknown, Unreadable, list_keys
from threefold.storage.vault.copy_records import PREFIX, CopyRecords, Holders, interpret

_FORMAT: Final = DocumentFormat("document", compressed=True)
_MAX_CONCURRENT: Final = 16


def sealed_record(key: str, content: Mapping[str, Any], keyring: Keyring, clock: Clock) -> bytes:
    """Return the encrypted object for a record."""
    return _FORMAT.seal(content, key, keyring, nonce_from(clock.new_id()))


async def read_copy_records(stores: Mapping[str, ObjectStore], keyring: Keyring) -> CopyRecords:
    """List and read the records on all stores that answer."""
    listings = await asyncio.gather(*(list_keys(store, PREFIX) for store in stores.values()))
    holders: dict[str, list[str]] = {}
    for name, keys in zip(stores, listings, strict=True):
        for key in keys or ():
            holders.setdefault(key, []).append(name)
    return await read_listed_records(stores, keyring, holders, sum(keys is not None for keys in listings))


async def read_listed_records(
    stores: Mapping[str, ObjectStore], keyring: Keyring, listed: Holders, listings: int
) -> CopyRecords:
    """Read the records among the ``listed`` keys, which come from the complete listings of that many stores."""
    holders = {key: names for key, names in listed.items() if key.startswith(f"{PREFIX}/")}
    contents: dict[str, Mapping[str, Any]] = {}
    unanswered: set[str] = set()
    room = asyncio.Semaphore(_MAX_CONCURRENT)

    async def read(key: str) -> None:
        """Read one record from the first store that has it intact."""
        for name in holders[key]:
            async with room:
                body = await stores[name].read(key)
            if isinstance(body, bytes):
                with suppress(Damaged):
                    contents[key] = _FORMAT.open(body, key, keyring, dict)
                    return
            elif isinstance(body, Unknown) and not isinstance(body, Unreadable):
                unanswered.add(key)

    await asyncio.gather(*map(read, holders))
    is_complete = listings >= min(QUORUM, len(stores)) and unanswered <= contents.keys()
    return replace(interpret(holders, contents, listings), is_complete=is_complete)
