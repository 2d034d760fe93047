"""The *single copies*: what the only store that answers receives while work goes on unprotected. Pure.

    single/{period}.wal.{stream}.{start}-{end}      a piece of WAL
    single/{period}.files.{set}.{stream}.{slot}     an entry with versions of files (storage/files/single_files.py)
    single/{period}.pack.{set}.{id}                 content of such files

They are no part of the log or of a journal: nothing is confirmed because of them, and no leader reads them. So they
need no claim, seal or quorum. Each belongs to a period of the guard (degraded.py). Prune deletes them after its end.

A *stream* is what one connection has received from the primary, without a gap. It begins shortly before the end of the
settled log. A clone has the system, the timeline and the positions of its original, but other bytes. So a recovery
never joins two streams, and uses one only if it has the last bytes of the log.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Iterable
from typing import Final, NamedTuple

import zstandard

from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.crypto.sealed_document import open_object, seal_object
from threefold.kernel.lsn import Lsn
from threefold.storage.quorum.period_keys import PERIODS

SINGLE: Final = "single"
OVERLAP_BYTES: Final = 8192  # of a stream with the log: the last few records of diverged histories differ
_PIECE: Final = re.compile(r"[^.]+\.wal\.\w+\.([0-9a-f]{16})-([0-9a-f]{16})")


class SinglePiece(NamedTuple):
    """The WAL [start, end), which the object ``key`` holds."""

    start: Lsn
    end: Lsn
    key: str


def single_prefix(period: str) -> str:
    """Return the beginning of the keys of a period's single copies. ``period`` is the key of its declaration."""
    return f"{SINGLE}/{period.removeprefix(PERIODS)}."


def period_of(key: str) -> str:
    """Return the key of the declaration of the period to which a single copy belongs."""
    name, _, _ = key.removeprefix(f"{SINGLE}/").partition(".")
    return PERIODS + name


def stream_start(settled: int, wal_segment_bytes: int) -> Lsn:
    """Choose where a stream begins: before the ``settled`` position, but in a file that the slot still keeps."""
    return Lsn(max(settled - OVERLAP_BYTES, settled - settled % wal_segment_bytes))


def piece_key(period: str, stream: str, start: int, end: int) -> str:
    """Return the object key of the WAL [start, end) of a stream."""
    return f"{single_prefix(period)}wal.{stream}.{start:016x}-{end:016x}"


def seal_piece(key: str, wal: bytes, keyring: Keyring, nonce: bytes) -> bytes:
    """Return the stored bytes of a piece. They are valid only under its key, which names the position."""
    return seal_object(zstandard.compress(wal, 1), SINGLE, key, keyring, nonce)


def open_piece(key: str, body: bytes, keyring: Keyring) -> bytes:
    """Return the WAL of a stored piece. Raises Damaged."""
    return zstandard.decompress(open_object(body, SINGLE, key, keyring))


def streams_beyond(keys: Iterable[str], log_end: int) -> list[list[SinglePiece]]:
    """Return the streams that lead on from the log's end without a gap, the one that reaches furthest first."""
    by_stream: dict[str, list[SinglePiece]] = defaultdict(list)
    for key in keys:
        if match := _PIECE.fullmatch(key):
            stream, _, _ = key.rpartition(".")
            by_stream[stream].append(SinglePiece(Lsn(int(match[1], 16)), Lsn(int(match[2], 16)), key))
    streams = [_unbroken(pieces, log_end) for pieces in by_stream.values()]
    longer = [stream for stream in streams if stream and stream[-1].end > log_end]
    return sorted(longer, key=lambda stream: stream[-1].end, reverse=True)


def _unbroken(pieces: Iterable[SinglePiece], log_end: int) -> list[SinglePiece]:
    """Return the pieces from the overlap with the log up to the first gap, or none if they begin after the log."""
    found: list[SinglePiece] = []
    for piece in sorted(pieces):
        if piece.end <= log_end - OVERLAP_BYTES:
            continue
        follows = piece.start == found[-1].end if found else piece.start <= log_end
        if not follows:
            break
        found.append(piece)
    return found
