"""Segments reuse the compressed frames of large entries."""

from __future__ import annotations

import random
from collections.abc import Sequence

import pytest
from hypothesis import given
from hypothesis import strategies as st

from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.errors import Damaged
from threefold.kernel.lsn import Lsn
from threefold.storage.quorum.appender import Appender
from threefold.storage.quorum.builder import SegmentBuilder, SettledWal
from threefold.storage.quorum.dispatcher import Encode, Encoded
from threefold.storage.quorum.history import encode_start
from threefold.storage.quorum.line_budget import LineLimits
from threefold.storage.quorum.objects import HEADER_BYTES, Codec, CompressedWal, Header, ObjectKind
from threefold.storage.quorum.slot_view import Scope
from threefold.storage.quorum.writer_limits import AppenderLimits
from threefold.storage.stores.store import CreateResult

WRITER = "0a" * 16
SEGMENT = 1024 * 1024
LARGE = 64 * 1024


def _codec() -> Codec:
    return Codec(Keyring(bytes(32)), 7)


def _header(size: int, kind: ObjectKind = ObjectKind.SEGMENT) -> Header:
    return Header(kind, 1, 9, WRITER, 1, Lsn(0), Lsn(size))


def _wal(size: int, seed: int = 1) -> bytes:
    """WAL of which half compresses well."""
    return b"".join(random.Random(seed + at).randbytes(64) + bytes(64) for at in range(0, size, 128))[:size]


@given(st.lists(st.integers(1, 3 * LARGE), min_size=1, max_size=12))
def test_a_segment_contains_the_bytes_of_its_entries(sizes: Sequence[int]) -> None:
    codec, wal, at = _codec(), _wal(SEGMENT), 0
    builder = SegmentBuilder(Lsn(0), SEGMENT)
    for slot, size in enumerate([*sizes, SEGMENT], start=1):
        data = wal[at : at + size]
        if data:
            builder.feed(SettledWal(1, Lsn(at), data, 1, slot, codec.compress(data)))
        at += len(data)
    builder.feed(SettledWal(1, Lsn(SEGMENT), b"x", 1, 99))
    (segment,) = builder.whole

    body = codec.encode_parts(_header(SEGMENT), segment.parts)

    assert (segment.start, segment.end) == (0, SEGMENT)
    assert _codec().open(body).payload == wal


def test_compressed_frames_are_not_compressed_again() -> None:
    codec, wal = _codec(), _wal(3 * LARGE + 1000)
    appender = Appender(
        Scope(("S1", "S2", "S3"), codec, WRITER, segment_bytes=len(wal)),
        codec.encode(Header(ObjectKind.START, 3, 0, WRITER, 1, Lsn(0), Lsn(0)), encode_start((), b"")),
        (),
        Lsn(0),
        AppenderLimits(entry_bytes=LARGE, line=LineLimits(first_budget=2**30)),
    )
    appender.offer(wal + b"after")
    encoded: list[Encode] = []
    while sends := appender.poll(0.0):
        for send in sends:
            if isinstance(send.request, Encode):
                encoded.append(send.request)
                appender.answer(send.token, Encoded(codec.encode_parts(send.request.header, send.request.parts)), 0.0)
            else:
                appender.answer(send.token, CreateResult.CREATED, 0.0)

    (segment,) = encoded
    frames = [part for part in segment.parts if isinstance(part, CompressedWal)]
    assert len(frames) == 3
    assert [part for part in segment.parts if isinstance(part, bytes)] == [wal[3 * LARGE :]]
    assert all(len(frame.compressed) < 0.6 * LARGE for frame in frames)
    assert appender.covered == (3, 5)


def test_the_rest_of_an_overlapping_entry_is_used_uncompressed() -> None:
    """Its frame also contains the bytes that the segment already has. Bytes before a fork belong to two timelines."""
    codec, wal = _codec(), _wal(4 * LARGE)
    builder = SegmentBuilder(Lsn(0), 4 * LARGE)
    builder.feed(SettledWal(1, Lsn(0), wal[: 2 * LARGE], 1, 1, codec.compress(wal[: 2 * LARGE])))
    builder.feed(SettledWal(1, Lsn(LARGE), wal[LARGE:], 1, 2, codec.compress(wal[LARGE:])))
    builder.feed(SettledWal(1, Lsn(4 * LARGE), b"x", 1, 3))
    (segment,) = builder.whole
    assert segment.parts[1:] == (wal[2 * LARGE :],)
    assert codec.open(codec.encode_parts(_header(4 * LARGE), segment.parts)).payload == wal


def test_segments_of_one_frame_keep_the_first_format() -> None:
    """Earlier versions of the program write and read format version 1."""
    first = bytes.fromhex(
        "33464c470104e3b30000000000000007000000000000000100000000000000090a0a0a0a0a0a0a0a0a0a0a0a0a0a0a0a00"
        "00000100000000000000000000000000000006000000000000000000000000000000000000000000000000000000000000"
        "0000e76544cbce248907af00bc8023652a6970a13131a47a859e385efabdba85d458b24589857b915be8c46ef45e56226f"
    )
    assert _codec().open(first).payload == b"always"
    assert _codec().encode_parts(_header(6), [b"always"])[:HEADER_BYTES] == first[:HEADER_BYTES]


@pytest.mark.parametrize("off", [-1, 1])
def test_a_segment_with_another_size_than_in_its_header_is_damaged(off: int) -> None:
    codec, wal = _codec(), _wal(2 * LARGE)
    parts = [CompressedWal(codec.compress(wal[:LARGE])), wal[LARGE:]]
    body = codec.encode_parts(_header(2 * LARGE + off), parts)
    with pytest.raises(Damaged, match="differs from the size in its header"):
        codec.open(body)


def test_a_truncated_frame_is_damaged() -> None:
    codec, wal = _codec(), _wal(2 * LARGE)
    parts = [CompressedWal(codec.compress(wal[:LARGE])[:-9]), wal[LARGE:]]
    with pytest.raises(Damaged):
        codec.open(codec.encode_parts(_header(2 * LARGE), parts))


def test_only_segments_have_several_frames() -> None:
    codec = _codec()
    body = codec.encode_parts(_header(2, ObjectKind.ENTRY), [b"a", b"b"])
    with pytest.raises(Damaged, match="format version 2"):
        codec.open_header(body)
