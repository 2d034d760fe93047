"""A store that was set back loses the snapshots that were pruned since its image, and nothing else."""

from __future__ import annotations

from itertools import count

import pytest

from tests.support.storage.memory import MemoryStore
from threefold.protect.leader.fill_pruned import remove_pruned
from threefold.storage.quorum.object_keys import FORMAT
from threefold.storage.stores.store import Unknown

OLD, MIDDLE, NEW = (f"snapshots/2027010{day}T000000Z-00000000" for day in (1, 2, 3))
STRAY = "snapshots/29990101T000000Z-00000000"
_NAMES = (f"S{number}" for number in count())
PIN = "documents/prune/20270101T120000Z-00000000.pin-20270101T000000Z-00000000"


def _store(*keys: str) -> MemoryStore:
    store = MemoryStore(next(_NAMES))
    store.objects = dict.fromkeys(keys, b"x")
    return store


@pytest.mark.parametrize(
    ("sources", "left"),
    [
        ([[FORMAT, NEW], [FORMAT, NEW]], {NEW}),
        ([[FORMAT, NEW, OLD, PIN], [FORMAT, NEW]], {NEW, OLD, PIN}),
        ([[FORMAT, MIDDLE], [FORMAT, MIDDLE]], {MIDDLE, NEW}),
        ([[FORMAT], [FORMAT]], {OLD, MIDDLE, NEW, PIN}),
        ([[FORMAT, NEW]], {OLD, MIDDLE, NEW, PIN}),
        ([[FORMAT, NEW], [NEW]], {OLD, MIDDLE, NEW, PIN}),
        ([[FORMAT, STRAY], [FORMAT]], {OLD, MIDDLE, NEW, PIN}),
    ],
    ids=["pruned", "on one source", "newer than theirs", "all are lost", "a single source", "emptied", "stray"],
)
async def test_only_what_both_sources_have_pruned_is_deleted(sources: list[list[str]], left: set[str]) -> None:
    target = _store(OLD, MIDDLE, NEW, PIN)
    await remove_pruned(target, [_store(*keys) for keys in sources])
    assert target.objects.keys() == left


async def test_a_source_that_does_not_answer_proves_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    async def no_answer(*_: object, **__: object) -> Unknown:
        return Unknown("timed out")

    target, silent = _store(OLD), _store(FORMAT, NEW)
    monkeypatch.setattr(silent, "read", no_answer)
    assert await remove_pruned(target, [_store(FORMAT, NEW), silent]) == []
    assert OLD in target.objects
