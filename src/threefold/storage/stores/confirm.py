"""Creates an object, and determines the result by reading it back if the response is ambiguous.

"Exists" can mean that an earlier request of this writer succeeded but its response was lost. After an error, the object
may or may not exist. Bodies contain their writer's id, so the bytes are read back and compared. If the read fails, the
result stays unknown.

A body that was read back counts as stored. This relies on a property that probe.py requires of a store: an object that
a read returns is durable.
"""

from __future__ import annotations

from dataclasses import dataclass

from threefold.storage.stores.store import CreateResult, Gone, ObjectStore, Unknown


@dataclass(frozen=True, slots=True)
class Stored:
    """The object has our bytes, durably: from this request, or from an earlier one whose response was lost."""


@dataclass(frozen=True, slots=True)
class KeyTaken:
    """An object with other bytes already exists. It is unchanged."""

    existing: bytes


async def create_confirmed(store: ObjectStore, key: str, body: bytes) -> Stored | KeyTaken | Unknown:
    """Create the object, and read it back if the answer does not show whose bytes the store has.

    At most two requests are sent. After Unknown the create may still take effect, so the caller calls again with the
    same bytes.
    """
    answer = await store.create(key, body)
    if answer is CreateResult.CREATED:
        return Stored()
    existing = await store.read(key)
    if isinstance(existing, Unknown):
        return existing
    if isinstance(existing, Gone):
        if isinstance(answer, Unknown):
            return answer
        return Unknown(f"{store.name} contradicts itself: a create found the object, a read did not")
    return Stored() if existing == body else KeyTaken(existing)
