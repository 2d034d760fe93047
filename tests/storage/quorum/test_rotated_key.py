"""A log with two master keys. An outdated key file is reported, but only if two stores show the newer key."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.support.storage.memory import MemoryStore
from threefold.kernel.clock import SystemClock
from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.errors import BadInput, Damaged, UnknownMasterKey
from threefold.kernel.lsn import Lsn
from threefold.protect.reports.leader_beacon import LEADER, read_leaders
from threefold.protect.sites.step_consensus import DecisionStores, read_settled
from threefold.protect.sites.switch_steps import StepKind, SwitchStep, encode, key_of
from threefold.storage.quorum import object_keys
from threefold.storage.quorum.appender import Appender
from threefold.storage.quorum.dispatcher import Encode
from threefold.storage.quorum.driver import Driver
from threefold.storage.quorum.history import Span, encode_start
from threefold.storage.quorum.history_files import open_history, seal_history
from threefold.storage.quorum.objects import SEAL_BYTES, Codec, Header, ObjectKind
from threefold.storage.quorum.recovery_reader import read_extent, read_wal
from threefold.storage.quorum.requests import Create, Read
from threefold.storage.quorum.slot_view import Scope
from threefold.storage.quorum.store_status import Format
from threefold.storage.stores.store import CreateResult

M0, M1 = bytes(range(32)), bytes(range(60, 92))
OLD, BOTH, NEXT = Keyring(M0), Keyring(M0, M1), Keyring(M0, M1, prepared=True)
WRITER = "0123456789abcdef" * 2
CLOCK = SystemClock()
HEADER = Header(ObjectKind.ENTRY, 2, 1, WRITER, 1, Lsn(400), Lsn(700))
ENTRY = Codec(BOTH, 7).encode(HEADER, bytes(300)).body


def _stores(second: Keyring = BOTH) -> dict[str, MemoryStore]:
    """Epoch 1 with 400 bytes under the old key, and epoch 2 with 300 bytes under ``second``."""
    one, two = Codec(OLD, 7), Codec(second, 7)
    start = one.encode(Header(ObjectKind.START, 1, 0, WRITER, 1, Lsn(0), Lsn(0)), encode_start((), b""))
    entry = one.encode(Header(ObjectKind.ENTRY, 1, 1, WRITER, 1, Lsn(0), Lsn(400), start.digest), b"o" * 400)
    seal = two.encode(Header(ObjectKind.SEAL, 1, 2, WRITER))
    spans = (Span(1, 1, 1, Lsn(0), Lsn(400)),)
    again = two.encode(Header(ObjectKind.START, 2, 0, WRITER, 1, Lsn(400), Lsn(400)), encode_start(spans, b""))
    after = two.encode(Header(ObjectKind.ENTRY, 2, 1, WRITER, 1, Lsn(400), Lsn(700), again.digest), b"n" * 300)
    stores = {name: MemoryStore(name) for name in ("S1", "S2", "S3")}
    for number, store in enumerate(stores.values()):
        store.objects[object_keys.FORMAT] = Format(7, OLD.key_id, str(number), 4096, 4096).encode()
        store.objects |= {object_keys.epoch_key(epoch): b"{}" for epoch in (1, 2)}
        for found in (start, entry, seal, again, after):
            store.objects[object_keys.slot_key(*found.position)] = found.body
    return stores


async def _read(stores: dict[str, MemoryStore], keyring: Keyring) -> bytes:
    extent = await read_extent(stores, keyring, CLOCK, timeout_s=2)
    wal = read_wal(stores, keyring, CLOCK, extent, start=extent.start, end=extent.end)
    return b"".join([data async for _, _, data in wal])


@pytest.mark.parametrize("keyring", [BOTH, NEXT], ids=["in force", "prepared"])
async def test_a_log_with_two_keys_is_read_with_both(keyring: Keyring) -> None:
    assert await _read(_stores(), keyring) == b"o" * 400 + b"n" * 300


async def test_an_outdated_key_file_is_reported_if_two_stores_show_it() -> None:
    stores = _stores()
    for silent in (None, "S1"):
        available = {name: store for name, store in stores.items() if name != silent}
        with pytest.raises(BadInput, match=f"continues with master key {BOTH.key_id[:4]}"):
            await _read(available, OLD)
    with pytest.raises(BadInput, match="continues with master key"):
        await _read({"S1": stores["S1"]}, OLD)  # only one store was selected


async def test_one_store_with_another_key_is_ignored() -> None:
    stores = _stores(OLD)
    stores["S2"] = _stores(BOTH)["S2"]
    assert await _read(stores, OLD) == b"o" * 400 + b"n" * 300


async def test_the_key_of_another_log_is_reported_as_the_wrong_key_file() -> None:
    with pytest.raises(BadInput, match="wrong key file"):
        await _read(_stores(), Keyring(M1))


@given(st.integers(0, 8 * len(ENTRY) - 1))
def test_a_flipped_bit_is_damage_and_not_another_key(bit: int) -> None:
    damaged = bytearray(ENTRY)
    damaged[bit // 8] ^= 1 << bit % 8
    for keyring in (BOTH, NEXT):
        with pytest.raises(Damaged) as raised:
            Codec(keyring, 7).open(bytes(damaged))
        assert not isinstance(raised.value, UnknownMasterKey)


def test_invalid_objects_are_damage_and_not_another_key() -> None:
    for garbage in (bytes(200), b"\xff" * 200, b"3FLG", ENTRY[:100]):
        with pytest.raises(Damaged) as raised:
            Codec(OLD, 7).open(garbage)
        assert not isinstance(raised.value, UnknownMasterKey)


def test_a_codec_encrypts_with_the_newest_key_that_it_has_read() -> None:
    codec = Codec(NEXT, 7)
    assert Codec(OLD, 7).open(codec.encode(HEADER, b"x").body).payload == b"x"
    codec.open(ENTRY)
    for each in (codec, codec.fork()):
        with pytest.raises(UnknownMasterKey):
            Codec(OLD, 7).open(each.encode(HEADER, b"x").body)
    assert len(codec.encode(Header(ObjectKind.SEAL, 1, 1, WRITER)).body) == SEAL_BYTES


def test_objects_of_the_first_version_are_read_with_the_first_key() -> None:
    first = Codec(OLD, 7)
    first._mark = bytes(2)
    assert Codec(BOTH, 7).open(first.encode(HEADER, b"old").body).payload == b"old"


def test_a_seal_with_another_key_fences_only_on_two_stores() -> None:
    scope = Scope(("S1", "S2", "S3"), Codec(OLD, 7), "0a" * 16)
    first = scope.codec.encode(Header(ObjectKind.START, 3, 0, scope.writer, 1, Lsn(0), Lsn(0)), encode_start((), b""))
    appender = Appender(scope, first, (), Lsn(0))
    appender.offer(b"abc")
    sends = {send.request.store: send for send in appender.poll(0.0) if isinstance(send.request, Create)}
    seal = Codec(BOTH, 7).encode(Header(ObjectKind.SEAL, 3, 1, WRITER)).body
    fenced = []
    for store in ("S1", "S2"):
        appender.answer(sends[store].token, CreateResult.EXISTS, 0.0)
        for send in appender.poll(0.0):
            if not isinstance(send.request, Encode) and isinstance(send.request, Read) and send.request.store == store:
                appender.answer(send.token, seal, 0.0)
        fenced.append(bool(appender.fenced))
    assert fenced == [False, True]
    assert BOTH.key_id[:4] in appender.fenced
    assert appender.settled == 0


async def test_beacons_and_the_journal_report_an_outdated_key_file_from_two_stores() -> None:
    stores = {name: MemoryStore(name) for name in ("S1", "S2", "S3")}
    foreign = bytes(12) + BOTH.sealer("beacon").seal(b"{}", nonce=bytes(12), header=LEADER.encode())
    key = key_of(1, 0)
    step = SwitchStep(StepKind.ORDERED, "a", "now", 0.0)
    for count, (name, store) in enumerate(stores.items(), start=1):
        store.objects[object_keys.FORMAT] = Format(7, OLD.key_id, name).encode()
        store.objects[LEADER] = foreign
        store.objects[key] = encode(step, key, BOTH, bytes(12))
        if count < 2:
            assert await read_leaders(stores, OLD) == []
    with pytest.raises(BadInput, match=BOTH.key_id):
        await read_leaders(stores, OLD)
    with pytest.raises(BadInput, match=BOTH.key_id):
        await Driver(stores, CLOCK).run(read_settled(DecisionStores(tuple(stores), OLD), key), timeout_s=2)


def test_a_history_file_is_read_with_the_old_and_the_new_key() -> None:
    for keyring in (OLD, BOTH):
        assert open_history(BOTH, 2, seal_history(keyring, 2, b"1\t0/0\tx\n")) == b"1\t0/0\tx\n"
