"""Our framed formats meet damage: the frame stream at both ends, the spool, and the frames of the log and of packs."""

from __future__ import annotations

import asyncio
from hashlib import sha256
from random import Random
from unittest.mock import Mock

import pytest
import zstandard
from hypothesis import given

from tests.support.damaged_input import SEEDS, damaged, outcome
from threefold.kernel.clock import SystemClock
from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.errors import Damaged, UnknownMasterKey
from threefold.kernel.lsn import Lsn
from threefold.kernel.protocols import frames
from threefold.protect.leader.spool_manager import SpoolFile
from threefold.storage.quorum.degraded import Declaration
from threefold.storage.quorum.objects import Codec, CompressedWal, Header, ObjectKind
from threefold.storage.server import frame_receiver as server
from threefold.storage.stores import frame_stream as client
from threefold.storage.stores.store import CreateResult
from threefold.storage.vault.pack import decompress_into

SESSION = bytes(32)


def _pieces(data: bytes, pick: Random) -> list[bytes]:
    size = pick.choice([1, 7, 100, 10_000])
    return [data[at : at + size] for at in range(0, len(data), size)]


def _receive(receive, transport: Mock, pieces: list[bytes]) -> None:
    for piece in pieces:
        if not transport.abort.called:
            receive(piece)


@given(SEEDS)
def test_the_server_creates_only_the_objects_before_the_damage(seed: int) -> None:
    pick = Random(seed)
    objects = [(f"log/{number}", pick.randbytes(pick.randrange(60))) for number in range(4)]
    sent = b""
    for number, (key, body) in enumerate(objects):
        tag = frames.tag(SESSION, number, key.encode(), sha256(body).digest())
        sent += frames.HEAD.pack(len(body), len(key), tag) + key.encode() + body
    for _ in range(5):
        created: list[tuple[str, bytes]] = []
        engine, transport = Mock(append_new=lambda _, key, body, __, to=created: not to.append((key, body))), Mock()
        stream = server.FrameReceiver(engine, transport, "bucket", SESSION, 2**16)
        outcome(_receive, stream.received, transport, _pieces(damaged(sent, pick), pick))
        assert created == objects[: len(created)]


@given(SEEDS)
def test_the_client_takes_no_damaged_answer_for_a_created_object(seed: int) -> None:
    async def run(pick: Random) -> None:
        answered: list[tuple[int, object]] = []
        listener = Mock(answered=lambda answers, _: answered.extend(answers))
        stream = client.FrameStream("S1", lambda: None, listener, root="", timeout_s=9, clock=SystemClock())
        transport = stream._transport = Mock(is_closing=lambda: False)
        for token in range(4):
            stream.add(token, f"log/{token}", b"", sha256().digest(), 0.0)
        results = [pick.choice([frames.CREATED, frames.DECLINED]) for _ in range(4)]
        answers = b"".join(map(bytes.__add__, stream._pending, results))
        outcome(_receive, stream._received, transport, _pieces(damaged(answers, pick), pick))
        stream.close()
        assert sorted(token for token, _ in answered) == [0, 1, 2, 3]
        assert all(results[token] == frames.CREATED for token, answer in answered if answer is CreateResult.CREATED)

    asyncio.run(run(Random(seed)))


@given(seed=SEEDS)
def test_a_spool_drops_no_confirmed_frame_that_is_intact(tmp_path_factory: pytest.TempPathFactory, seed: int) -> None:
    pick, path = Random(seed), tmp_path_factory.mktemp("spool") / "crm.spool"
    start = Lsn(pick.choice([1000, 2**24 - 300, 2**40]))
    spool = SpoolFile.begin(path, 7, Declaration(3, 1, start, "2026-11-24T20:00:00+00:00", "here", 0))
    wal = [pick.randbytes(pick.randint(1, 300)) for _ in range(6)]
    for data in wal:
        spool.append(spool.end, data)
    spool.close()
    intact = path.read_bytes()
    for _ in range(20):
        path.write_bytes(changed := damaged(intact, pick))
        found = outcome(SpoolFile.found, path)
        if found is Damaged:
            assert path.read_bytes() == changed
            continue
        read = outcome(found.bytes, found.start, found.end)
        found.close()
        assert b"".join(wal).startswith(read)
        if intact[-16 - len(wal[-1]) :] in changed:
            assert (found.start, read) == (start, b"".join(wal))


@given(SEEDS)
def test_an_object_of_the_log_opens_whole_or_is_damaged(seed: int) -> None:
    pick, codec = Random(seed), Codec(Keyring(bytes(32)), 7)
    wal = pick.randbytes(100) * 10
    header = Header(ObjectKind.SEGMENT, 1, 9, "0a" * 16, 1, Lsn(0), Lsn(len(wal)))
    for _ in range(10):
        parts = pick.choice([[wal], [wal[:300], wal[300:]]])
        found = outcome(codec.open, damaged(codec.encode_parts(header, parts), pick))
        assert found in (Damaged, UnknownMasterKey) or found.payload == wal
        # Damage before the encryption is authenticated, and reaches the decompression.
        found = outcome(
            codec.open, codec.encode_parts(header, [CompressedWal(damaged(codec.compress(wal[:9]), pick)), wal[9:]])
        )
        assert found is Damaged or len(found.payload) == len(wal)


@given(SEEDS)
def test_a_chunk_is_decompressed_or_damaged(seed: int) -> None:
    pick = Random(seed)
    compressed = zstandard.compress(pick.randbytes(100) * 10)
    for _ in range(10):
        assert outcome(decompress_into, damaged(compressed, pick), memoryview(bytearray(1000))) in (None, Damaged)
