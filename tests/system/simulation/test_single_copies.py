"""Simulates streams of single copies from a primary and its clones, and the choice of a recovery among them."""

from __future__ import annotations

import random

import pytest

from tests.system.simulation.wal import ORIGIN, Primary, Timeline
from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.lsn import Lsn
from threefold.storage.quorum import single_reader
from threefold.storage.quorum.period_keys import period_key
from threefold.storage.quorum.single_copies import SinglePiece, open_piece, piece_key, seal_piece, stream_start

KEYRING = Keyring(bytes(32))
FILE_BYTES = 2**16
SEEDS = range(150)


class Outage:
    """A log that has stopped, and what the writers of one or more periods have left on the remaining store."""

    def __init__(self, seed: int) -> None:
        self.rng = rng = random.Random(seed)
        self.objects: dict[str, bytes] = {}
        self.primary = Primary(Timeline(f"primary {seed}", 1), ORIGIN)
        self._write(self.primary, 700)
        clone_at = self.primary.timeline.last_record_end(self.primary.flushed)
        self._write(self.primary, rng.choice((3, 30, 700)))
        self.settled = self.primary.flushed
        self._write(self.primary, rng.choice((0, 3, 30)))
        self.log_end = self.primary.flushed  # entries that only one store has extend the log beyond the slot
        self._write(self.primary, rng.choice((0, 50, 500)))
        self.reach = max([self.log_end, *(self._stream(self.primary) for _ in range(rng.randint(0, 3)))])
        if rng.random() < 0.5:
            clone = Primary(Timeline(f"clone {seed}", 1, self.primary.timeline, clone_at), clone_at)
            self._write(clone, 2500)
            self._stream(clone)

    def _write(self, primary: Primary, records: int) -> None:
        for _ in range(records):
            primary.write(self.rng)

    def _stream(self, primary: Primary) -> int:
        """Stores a stream that can end early or lose a piece, and returns how far a reader can follow it."""
        rng = self.rng
        period = period_key(7, 1, self.settled, f"{rng.getrandbits(32):08x}")
        name = f"{rng.getrandbits(64):016x}"
        position = stream_start(self.settled, FILE_BYTES)
        end = rng.choice((primary.flushed, rng.randint(position, primary.flushed)))
        reach = end
        while position < end:
            stop = min(position + rng.choice((40, 900, 9000)), end)
            key = piece_key(period, name, position, stop)
            if position >= self.log_end and rng.random() < 0.05:
                reach = min(reach, position)
            else:
                self.objects[key] = seal_piece(key, primary.timeline.bytes(position, stop), KEYRING, rng.randbytes(12))
            position = stop
        return reach

    async def check(self) -> int:
        """Requires all of the primary's WAL that the store has without a gap, and no other. Returns its size."""
        timeline = self.primary.timeline

        async def read_log(start: Lsn, end: Lsn) -> bytes:
            return timeline.bytes(start, end)

        async def read(piece: SinglePiece) -> bytes:
            return open_piece(piece.key, self.objects[piece.key], KEYRING)

        log = Lsn(ORIGIN), Lsn(self.log_end)
        pieces = await single_reader.continuation(self.objects, log, read_log, read, pytest.fail)
        start = pieces[0].start if pieces else self.log_end
        wal = b"".join([await read(piece) for piece in pieces])
        assert start <= self.log_end
        assert start + len(wal) == self.reach, "the recovery does not end with the primary's longest stream"
        assert wal == timeline.bytes(start, self.reach), "the recovery has another server's WAL"
        return self.reach - self.log_end


async def test_a_recovery_gets_all_that_the_store_has_of_the_primary_and_nothing_of_a_clone() -> None:
    gained = [await Outage(seed).check() for seed in SEEDS]
    assert sum(map(bool, gained)) > len(SEEDS) / 4


async def test_a_reader_that_does_not_compare_the_end_of_the_log_is_detected(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(single_reader, "OVERLAP_BYTES", 0)
    with pytest.raises(AssertionError, match="the recovery"):
        _ = [await Outage(seed).check() for seed in SEEDS]
