"""The readable part of a damaged log, also after a store replacement and after a key rotation."""

from __future__ import annotations

import pytest

from tests.support.sites.recovery import CLOCK
from tests.support.storage.memory import MemoryStore
from tests.support.storage.wrong_replies import send_wrong_formats
from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.errors import Damaged, Refused
from threefold.kernel.lsn import Lsn
from threefold.protect.leader.log_init import NewLog, open_or_create_log
from threefold.recover.plan.recovery_log import read_partial_log
from threefold.storage.quorum import object_keys
from threefold.storage.quorum.history import Span, encode_start
from threefold.storage.quorum.log_walk import IncompleteStore
from threefold.storage.quorum.membership import INITIAL_MEMBERSHIP, Membership
from threefold.storage.quorum.objects import Codec, Header, ObjectKind
from threefold.storage.quorum.recovery_reader import agreed_format, read_extent
from threefold.storage.quorum.store_status import Format, StoreStatuses
from threefold.storage.stores.store import Unknown

OLD, NEW = bytes(32), bytes([1]) * 32
WRITER = "0" * 32
BEGIN = 16 * 2**20
DAMAGED_SLOT = 4


def _stores(keyring: Keyring, membership: Membership, names: tuple[str, ...]) -> dict[str, MemoryStore]:
    """Five slots of 100 bytes, one of which is damaged on all stores."""
    codec = Codec(keyring, 7)
    start = Header(ObjectKind.START, 1, 0, WRITER, 1, Lsn(BEGIN), Lsn(BEGIN))
    log = [codec.encode(start, encode_start((), b"", membership))]
    for slot in range(1, 6):
        at = Lsn(BEGIN + 100 * (slot - 1))
        header = Header(ObjectKind.ENTRY, 1, slot, WRITER, 1, at, Lsn(at + 100), log[-1].digest)
        log.append(codec.encode(header, b"x" * 100))
    stores = {name: MemoryStore(name) for name in names}
    for name, store in stores.items():
        store.objects[object_keys.FORMAT] = Format(7, keyring.founding, name).encode()
        store.objects[object_keys.epoch_key(1)] = b'{"writer": "w"}'
        for slot, entry in enumerate(log):
            body = entry.body if slot != DAMAGED_SLOT else entry.body[:-3] + b"bad"
            store.objects[object_keys.slot_key(1, slot)] = body
    return stores


@pytest.mark.parametrize("keyring", [Keyring(OLD), Keyring(OLD, NEW)], ids=["one key", "rotated"])
@pytest.mark.parametrize(
    ("membership", "names"),
    [(INITIAL_MEMBERSHIP, ("S1", "S2", "S3")), (Membership(2, ("S1", "S2", "S4"), "S3", "S4"), ("S1", "S2", "S4"))],
    ids=["initial", "replaced"],
)
async def test_the_partial_log_ends_before_the_damage(
    keyring: Keyring, membership: Membership, names: tuple[str, ...]
) -> None:
    stores = _stores(keyring, membership, names)
    with pytest.raises(Damaged):
        await read_extent(stores, keyring, CLOCK, timeout_s=5)
    partial = await read_partial_log(stores, keyring, CLOCK, [], lambda _: None)
    assert partial is not None
    assert partial.end == BEGIN + 100 * (DAMAGED_SLOT - 1)


@pytest.mark.parametrize("names", [("S1",), ("S1", "S2", "S3")])
async def test_a_damaged_reply_for_the_format_does_not_change_the_partial_log(names: tuple[str, ...]) -> None:
    keyring = Keyring(OLD)
    stores = _stores(keyring, INITIAL_MEMBERSHIP, names)
    right = await read_partial_log(stores, keyring, CLOCK, [], lambda _: None)
    assert right is not None
    send_wrong_formats(stores["S1"], [Format(7, keyring.founding, "S1", wal_segment_bytes=2**20).encode()])
    assert await read_partial_log(stores, keyring, CLOCK, [], lambda _: None) == right


def test_two_stores_overrule_a_wrong_size_in_the_format_of_the_third() -> None:
    keyring = Keyring(OLD)
    members = {name: Format(7, keyring.founding, name) for name in ("S1", "S2", "S3")}
    members["S1"] = Format(7, keyring.founding, "S1", wal_segment_bytes=16777217)
    assert agreed_format(StoreStatuses(members, (), {}), keyring, 2).wal_segment_bytes == 2**24


async def test_a_gap_on_the_only_store_that_is_read_is_not_reported_as_damage() -> None:
    keyring = Keyring(OLD)
    stores = _stores(keyring, INITIAL_MEMBERSHIP, ("S4",))
    end = Lsn(BEGIN + 500)
    start = Header(ObjectKind.START, 2, 0, WRITER, 1, end, end)
    history = encode_start((Span(1, 5, 1, Lsn(BEGIN), end),), b"")
    stores["S4"].objects[object_keys.epoch_key(2)] = b'{"writer": "w"}'
    stores["S4"].objects[object_keys.slot_key(2, 0)] = Codec(keyring, 7).encode(start, history).body
    del stores["S4"].objects[object_keys.slot_key(1, DAMAGED_SLOT)]
    with pytest.raises(IncompleteStore, match="S4 does not have the whole log") as error:
        await read_extent(stores, keyring, CLOCK)
    assert "threefold store repair S4" in error.value.hint


class _StoreWithoutLists(MemoryStore):
    async def list(self, prefix: str, *, after: str = "", limit: int = 1000) -> Unknown:
        return Unknown("timed out")


async def test_an_unanswered_listing_is_reported_and_not_taken_for_the_end() -> None:
    keyring, notes = Keyring(OLD), []
    stores = {name: _StoreWithoutLists(name) if name == "S2" else MemoryStore(name) for name in ("S1", "S2", "S3")}
    for name, store in stores.items():
        store.objects[object_keys.FORMAT] = Format(7, keyring.founding, name).encode()
    await read_partial_log(stores, keyring, CLOCK, [], notes.append)
    assert [note for note in notes if "S2 did not list all of its WAL segments (timed out)" in note]


@pytest.mark.parametrize("remaining", ["wal/00000001/0000000001", "snapshots/1", "packs/1", "timelines/00000002"])
async def test_no_new_log_is_created_over_locked_objects_of_another(remaining: str) -> None:
    """An attacker can delete the format and claims, which are not locked. A new log would hide the locked objects."""
    stores = {name: MemoryStore(name) for name in ("S1", "S2", "S3")}
    stores["S2"].objects[remaining] = b"locked"
    with pytest.raises(Refused, match=r"S2 holds \w+/ of a log, but no store holds its format") as refused:
        await open_or_create_log(stores, Keyring(OLD), CLOCK, lambda *_, **__: None, NewLog(7, 16 * 2**20, None))
    assert "threefold recover" in refused.value.hint
    assert {name: set(store.objects) for name, store in stores.items()} == {"S1": set(), "S2": {remaining}, "S3": set()}
