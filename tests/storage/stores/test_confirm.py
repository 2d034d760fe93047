"""The outcome for every pair of replies to a create and to the read after it."""

from __future__ import annotations

import pytest

from tests.support.storage.memory import MemoryStore
from threefold.storage.stores.confirm import KeyTaken, Stored, create_confirmed
from threefold.storage.stores.store import ABSENT, CreateResult, Gone, Unknown

LATE = Unknown("S1 did not answer in time")
DOWN = Unknown("S1 cannot be reached")


class _FixedReplies(MemoryStore):
    def __init__(self, to_create: CreateResult | Unknown, to_read: bytes | Gone | Unknown) -> None:
        super().__init__("S1")
        self._to_create, self._to_read = to_create, to_read
        self.reads = 0

    async def create(self, key: str, body: bytes) -> CreateResult | Unknown:
        return self._to_create

    async def read(self, key: str, *, start: int = 0, length: int | None = None) -> bytes | Gone | Unknown:
        self.reads += 1
        return self._to_read


@pytest.mark.parametrize(
    ("to_create", "to_read", "outcome"),
    [
        (CreateResult.CREATED, DOWN, Stored()),
        (CreateResult.EXISTS, b"ours", Stored()),
        (CreateResult.EXISTS, b"theirs", KeyTaken(b"theirs")),
        (CreateResult.EXISTS, b"", KeyTaken(b"")),
        (CreateResult.EXISTS, DOWN, DOWN),
        (CreateResult.EXISTS, ABSENT, Unknown("S1 contradicts itself: a create found the object, a read did not")),
        (LATE, b"ours", Stored()),
        (LATE, b"theirs", KeyTaken(b"theirs")),
        (LATE, ABSENT, LATE),  # the create may still be executed
        (LATE, DOWN, DOWN),
    ],
)
async def test_the_outcome_of_a_create_and_a_read(
    to_create: CreateResult | Unknown, to_read: bytes | Gone | Unknown, outcome: object
) -> None:
    store = _FixedReplies(to_create, to_read)
    assert await create_confirmed(store, "k", b"ours") == outcome
    assert store.reads == (to_create is not CreateResult.CREATED)
