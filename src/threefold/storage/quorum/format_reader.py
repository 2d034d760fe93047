"""Reads a store's ``format`` object again where a reply may have been damaged in transit.

The object has no checksum. A changed byte can make it invalid, but also turn it into that of another log or store.
"""

from __future__ import annotations

from threefold.kernel.errors import Damaged
from threefold.storage.quorum.constants import MAX_DAMAGED_READS
from threefold.storage.quorum.object_keys import FORMAT
from threefold.storage.quorum.store_status import Format
from threefold.storage.stores.store import Gone, ObjectStore, Unknown


async def read_format_replies(store: ObjectStore) -> list[bytes | Gone | Unknown]:
    """Read the object several times, and return the replies. The reads stop if one finds no object or fails."""
    replies = [await store.read(FORMAT)]
    while len(replies) < MAX_DAMAGED_READS and isinstance(replies[-1], bytes):
        replies.append(await store.read(FORMAT))
    return replies


def confirmed_by(replies: list[bytes | Gone | Unknown]) -> bytes | Gone | Unknown:
    """Return the result of `read_format_replies`: the object's bytes only if all replies are the same."""
    last = replies[-1]
    if isinstance(last, bytes) and any(each != last for each in replies):
        return Unknown("the replies for the format object differ")
    return last


async def read_confirmed_format(store: ObjectStore) -> bytes | Gone | Unknown:
    """Read the object several times, and return its bytes only if all replies are the same."""
    return confirmed_by(await read_format_replies(store))


async def read_format_for_recovery(store: ObjectStore) -> bytes | Gone | Unknown:
    """Read as `read_confirmed_format` does, with a second attempt: one bad reply must not cost a recovery a store."""
    answer = await read_confirmed_format(store)
    return await read_confirmed_format(store) if isinstance(answer, Unknown) else answer


async def read_known_format(store: ObjectStore, incarnation: str) -> bytes | Gone | Unknown:
    """Read the object of a store that should have ``incarnation``. Only a reply with other bytes costs further reads.

    If those reads fail, an invalid reply has proved nothing, and the result is *unknown*. A valid reply with another
    incarnation is the result even then, because that store may really have lost its data.
    """
    first = await store.read(FORMAT)
    found = valid_format(first)
    if not isinstance(first, bytes) or (found is not None and found.incarnation == incarnation):
        return first
    confirmed = await read_confirmed_format(store)
    if found is not None and isinstance(confirmed, Unknown):
        return first
    return confirmed


def valid_format(answer: bytes | Gone | Unknown) -> Format | None:
    """Return the format in a store's answer, or None if the answer holds no valid one."""
    try:
        return Format.decode(answer) if isinstance(answer, bytes) else None
    except Damaged:
        return None
