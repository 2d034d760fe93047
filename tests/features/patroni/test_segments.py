"""The files that a catch-up writes beside a WAL receiver, and the timeline that it reads from them."""

from __future__ import annotations

from pathlib import Path

from threefold.features.patroni.local_replica import Segments
from threefold.kernel.lsn import Lsn
from threefold.postgres.wal.layout import segment_name
from threefold.postgres.wal.timeline import History, parse_history

SIZE = 2**20


def test_bytes_that_the_receiver_wrote_beyond_the_log_stay(tmp_path: Path) -> None:
    path = tmp_path / segment_name(1, 1, SIZE)
    path.write_bytes(b"r" * SIZE)
    Segments(tmp_path, SIZE).write(History(1), Lsn(SIZE + 8), b"log")
    assert path.read_bytes() == b"r" * 8 + b"log" + b"r" * (SIZE - 11)


def test_new_timeline_begins_with_the_old_bytes_and_counts_only_with_its_history(tmp_path: Path) -> None:
    segments, content = Segments(tmp_path, SIZE), b"1\t0/100010\t\n"
    old = tmp_path / segment_name(1, 1, SIZE)
    old.write_bytes(b"o" * 8 + bytes(SIZE - 8))
    (tmp_path / "xlogtemp.threefold-1").hardlink_to(old)  # left by a process that was killed

    segments.write(parse_history(2, content), Lsn(SIZE + 8), b"n" * 24)

    assert (tmp_path / segment_name(2, 1, SIZE)).read_bytes() == b"o" * 8 + b"n" * 24 + bytes(SIZE - 32)
    assert old.stat().st_size == SIZE
    assert list(tmp_path.glob("xlogtemp*")) == []
    assert segments.replayed_history(Lsn(SIZE + 32), 1).timeline == 1
    segments.write_histories({2: content})
    assert segments.replayed_history(Lsn(SIZE + 16), 1).timeline == 1
    assert segments.replayed_history(Lsn(SIZE + 32), 1).timeline == 2
