"""Which objects a store that is filled receives in the log's slots. A wrong object there could not be replaced."""

from __future__ import annotations

import asyncio

import pytest

from tests.support.storage.memory import MemoryStore
from tests.support.waiting import delay
from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.lsn import Lsn
from threefold.protect.leader.fill import fill, fill_joined
from threefold.protect.leader.voters import SecondLook
from threefold.storage.line.carrier import Rules
from threefold.storage.line.sharing import background_rules
from threefold.storage.line.uplink import Speed
from threefold.storage.quorum import object_keys
from threefold.storage.quorum.builder import SettledWal
from threefold.storage.quorum.deferred_entries import first_deferred_key
from threefold.storage.quorum.history import Span
from threefold.storage.quorum.objects import Codec, Header, LogObject, ObjectKind
from threefold.storage.quorum.validation import entry_filter
from threefold.storage.stores.store import CreateResult, Unknown

_KEYRING = Keyring(bytes(32))
_CODEC = Codec(_KEYRING, 7)


def _entry(epoch: int, slot: int) -> LogObject:
    return _CODEC.encode(
        Header(ObjectKind.ENTRY, epoch, slot, "0a" * 16, 1, Lsn(8 * slot), Lsn(8 * slot + 8)), b"8 bytes."
    )


def _seal(epoch: int, slot: int) -> LogObject:
    return _CODEC.encode(Header(ObjectKind.SEAL, epoch, slot, "0b" * 16))


async def test_valid_entries_have_priority_over_seals_and_after_the_end_only_seals_are_copied() -> None:
    """A take-over sealed one store and found the entry on the other two. Later one of these two lost its disk."""
    sealed, complete, emptied = MemoryStore("S1"), MemoryStore("S2"), MemoryStore("S3")
    last = 5
    sealed.objects |= {object_keys.slot_key(1, slot): _seal(1, slot).body for slot in (last, last + 1)}
    complete.objects |= {object_keys.slot_key(1, slot): _entry(1, slot).body for slot in (last, last + 2)}
    is_valid = entry_filter((Span(1, last, 1, Lsn(0), Lsn(48)),), 2, lambda: 0)
    done = await fill(emptied, [sealed, complete], _KEYRING, _CODEC, is_valid)
    assert done.complete
    assert emptied.objects == {
        object_keys.slot_key(1, last): _entry(1, last).body,
        object_keys.slot_key(1, last + 1): _seal(1, last + 1).body,
    }


def _store(name: str, *objects: LogObject) -> MemoryStore:
    store = MemoryStore(name)
    store.objects |= {object_keys.slot_key(*each.position): each.body for each in objects}
    return store


async def test_a_pass_does_not_follow_the_entries_that_are_written_meanwhile() -> None:
    sources = [_store(name, _entry(1, 1)) for name in ("S1", "S2")]

    class Target(MemoryStore):
        async def create(self, key: str, body: bytes) -> CreateResult | Unknown:
            for source in sources:
                source.objects[object_keys.slot_key(1, 2)] = _entry(1, 2).body
            return await super().create(key, body)

    done = await fill(Target("S3"), sources, _KEYRING, _CODEC, lambda *_: True)
    assert (done.complete, done.objects) == (True, 1)


@pytest.mark.parametrize(("rate", "copied"), [(1.0, [0, 1]), (1e9, [1, 0])])
async def test_on_a_narrow_line_a_sweep_copies_only_what_it_misses_twice(rate: float, copied: list[int]) -> None:
    sources, target = [_store(name, _entry(1, 1)) for name in ("S1", "S2")], MemoryStore("S3")
    look = SecondLook(Speed(rate, is_measured=True))
    for expected in copied:
        look.begin()
        done = await fill(target, sources, _KEYRING, _CODEC, lambda *_: True, postpones=look.postpones)
        assert done.objects == expected


@pytest.mark.usefixtures("virtual_time")
async def test_a_pass_pauses_while_the_log_needs_the_line() -> None:
    target, is_catching_up = MemoryStore("S3"), True
    with background_rules(Rules(paused=lambda: is_catching_up)):
        filling = asyncio.create_task(fill(target, [_store("S1", _entry(1, 1))], _KEYRING, _CODEC, lambda *_: True))
    await delay(5)
    assert not target.objects
    is_catching_up = False
    assert (await filling).objects == 1


async def test_a_new_store_is_complete_only_with_an_entry_that_the_old_one_alone_has_intact() -> None:
    sources, joined = [_store(name, _entry(1, 1)) for name in ("S1", "S2")], MemoryStore("S4")
    for source in sources:
        source.objects[object_keys.slot_key(1, 1)] = _entry(1, 1).body[:-1] + b"?"
    for left, complete in ((None, False), (_store("S3", _entry(1, 1)), True)):
        done = await fill_joined(joined, sources, left, _KEYRING, _CODEC, lambda *_: True)
        assert (done.complete, bool(done.damaged), bool(joined.objects)) == (complete, not complete, complete)


async def test_only_the_newest_entries_that_both_sources_hold_are_deferred() -> None:
    first = _store("S1", _entry(1, 1), _entry(1, 2), _entry(1, 3), _seal(1, 4), _entry(2, 1))
    second, joining = _store("S2", _entry(1, 1), _entry(1, 2), _entry(1, 4), _entry(2, 1)), MemoryStore("S4")
    done = await fill(
        joining, [first, second], _KEYRING, _CODEC, lambda *_: True, first_deferred=object_keys.slot_key(1, 2)
    )
    assert done.complete
    assert joining.objects == _store("S4", _entry(1, 1), _entry(1, 3), _entry(1, 4)).objects


@pytest.mark.parametrize(
    ("timeline", "end", "first"), [(1, 56, (1, 1)), (1, 72, (1, 3)), (1, 64, (2, 0)), (2, 72, (2, 0))]
)
def test_no_entry_is_deferred_that_an_earlier_leader_could_trim(
    timeline: int, end: int, first: tuple[int, int]
) -> None:
    """Segments have 64 bytes, and the entries 8 each, from LSN 48 on."""
    recent = [SettledWal(1, Lsn(at), bytes(8), 1, slot) for slot, at in enumerate(range(48, end, 8), 1)]
    start = Header(ObjectKind.START, 2, 0, "0a" * 16, timeline, Lsn(end), Lsn(end))
    assert first_deferred_key(start, recent, 64) == object_keys.slot_key(*first)
