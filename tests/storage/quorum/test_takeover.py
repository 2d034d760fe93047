"""A take-over with a damaged slot."""

from __future__ import annotations

import pytest

from tests.support.storage.memory import MemoryStore
from threefold.kernel.clock import SystemClock
from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.errors import Unavailable
from threefold.kernel.lsn import Lsn
from threefold.storage.quorum import object_keys
from threefold.storage.quorum.driver import Driver
from threefold.storage.quorum.history import Span, encode_start
from threefold.storage.quorum.objects import Codec, Header, ObjectKind
from threefold.storage.quorum.slot_view import Scope
from threefold.storage.quorum.takeover import take_over

STORES = ("S1", "S2", "S3")
WRITER = "0123456789abcdef" * 2


async def test_an_epoch_with_a_damaged_slot_0_is_not_treated_as_unused() -> None:
    """Its entries were confirmed. The primary can send only the newest slot again, not all of them."""
    codec = Codec(Keyring(bytes(32)), 7)
    first = codec.encode(Header(ObjectKind.START, 1, 0, WRITER, 1, Lsn(0), Lsn(0)), encode_start((), b""))
    history = encode_start((Span(1, 0, 1, Lsn(0), Lsn(0)),), b"")
    second = codec.encode(Header(ObjectKind.START, 2, 0, WRITER, 1, Lsn(0), Lsn(0)), history)
    entry = codec.encode(Header(ObjectKind.ENTRY, 2, 1, WRITER, 1, Lsn(0), Lsn(9), second.digest), b"confirmed")
    stores = {name: MemoryStore(name) for name in STORES}
    for name, store in stores.items():
        store.objects |= {
            object_keys.epoch_key(1): b"a",
            object_keys.epoch_key(2): b"b",
            object_keys.slot_key(1, 0): first.body,
        }
        store.objects[object_keys.slot_key(2, 1)] = entry.body
        if name != "S3":
            store.objects[object_keys.slot_key(2, 0)] = second.body[:-1]
    scope = Scope(STORES, codec, "fe" * 16, primary_resends=True)
    with pytest.raises(Unavailable):
        await Driver(stores, SystemClock()).run(take_over(scope, 3), timeout_s=1.5)
