"""Packs: immutable objects with many chunks, each encrypted separately, and an index at the end. Pure.

     0   4  magic ``3FPK``
     4   1  version, 1
     5   3  zero
     8   .  chunks: zstd, then encrypted (kernel/crypto/keys.py: magic, key id, AES-256-GCM), with the name as
            associated data
     .   .  index: encrypted; for each chunk a record of name (32), offset (4), stored size (4), plain size (4)
   -16   4  magic ``3FPI``
   -12   8  the offset of the index
    -4   4  zero

Numbers are big-endian.

Nonces: each pack has its own key (HKDF over the master key and the pack's id), and the nonce is the offset of the
ciphertext in the pack. A pack id contains 96 random bits and is used for one attempt to write one pack. The bytes of
the pack are complete before the first request is sent. So no nonce is ever used for two plaintexts.

A restore reads chunks by range, with pack, offset and size from the manifest. The index is for readers without a
manifest: the next snapshot after an interrupted one, and scrub.

Chunks that are adjacent in a pack are grouped, so that one request reads them.
"""

from __future__ import annotations

import struct
import threading
from collections.abc import Callable, Iterable, Iterator
from datetime import datetime
from functools import lru_cache, partial
from io import BytesIO
from typing import Final, NamedTuple, TypeVar

import zstandard

from threefold.kernel.crypto.keys import NONCE_BYTES, SEAL_OVERHEAD_BYTES, Keyring, KeyringSealer
from threefold.kernel.errors import Damaged
from threefold.storage.vault.chunker import CHUNK_BYTES, CHUNK_ID_BYTES

# Large enough that the fixed cost of a request is negligible, small enough to keep four packs in memory.
PACK_BYTES: Final = 16 * 1024 * 1024
CHUNKS_MAX: Final = 16 * 1024  # keeps the index below INDEX_READ_BYTES
INDEX_READ_BYTES: Final = 1024 * 1024
ZSTD_LEVEL: Final = 1  # level 3 compresses PostgreSQL's pages about 3 % better, at half the speed

_HEADER: Final = b"3FPK\x01\0\0\0"
_TRAILER: Final = struct.Struct(">4sQI")
_TRAILER_MAGIC: Final = b"3FPI"
_RECORD: Final = struct.Struct(f">{CHUNK_ID_BYTES}sIII")
HEADER_BYTES: Final = len(_HEADER)
TRAILER_BYTES: Final = _TRAILER.size
RECORD_BYTES: Final = _RECORD.size  # the size of a chunk's record in the index
FRAME_BYTES: Final = HEADER_BYTES + SEAL_OVERHEAD_BYTES + TRAILER_BYTES  # the size of a pack without chunks and records
TAG_BYTES: Final = 16
SEALED_MARK: Final = b"3FKY"  # begins each chunk and the index, except in the first version of the format
PREFIX: Final = "packs"

_CACHED_KEYS: Final = 64
_local = threading.local()  # zstd contexts are not thread-safe


T = TypeVar("T")
READ_BYTES: Final = 4 * 1024 * 1024  # the maximum of one read
OVER_BYTES: Final = 64 * 1024  # a gap up to this size is read and discarded, instead of using a second request


class ChunkLocation(NamedTuple):
    """The location of a chunk: the pack's id, the offset and stored size in it, and the chunk's plain size."""

    pack: str
    offset: int
    stored: int
    size: int


def new_pack_id(now: datetime, random_hex: str) -> str:
    """Return an id for a new pack.

    It begins with the time, so that a listing can start at the newest packs. It has 96 random bits, so that each pack's
    encryption key is unique.
    """
    return f"{now:%Y%m%dT%H%M%SZ}-{random_hex[:24]}"


def pack_key(pack: str) -> str:
    """Return the object key of the pack with this id."""
    return f"{PREFIX}/{pack}"


def begins_as_pack(data: bytes) -> bool:
    """Decide whether ``data``, the first `HEADER_BYTES` of an object, is the header of a pack."""
    return data == _HEADER


def ends(places: Iterable[ChunkLocation]) -> dict[str, int]:
    """Return, for each pack, the offset at which the last of these chunks ends: the minimum size of a usable copy."""
    found: dict[str, int] = {}
    for place in places:
        found[place.pack] = max(found.get(place.pack, 0), place.offset + place.stored)
    return found


def ends_as_chunk(data: bytes) -> bool:
    """Decide whether ``data`` can be the last `TAG_BYTES` of a chunk: complete, and not a hole in a sparse file."""
    return len(data) == TAG_BYTES and any(data)


def compress(plain: bytes) -> bytes:
    """Compress a chunk. Thread-safe."""
    if not hasattr(_local, "compressor"):
        _local.compressor = zstandard.ZstdCompressor(level=ZSTD_LEVEL, write_checksum=False)
    compressor: zstandard.ZstdCompressor = _local.compressor
    return compressor.compress(plain)


class PackBuilder:
    """Collects encrypted chunks in memory, and returns the bytes of one pack with its index."""

    def __init__(self, pack: str, keyring: Keyring) -> None:
        """Begin an empty pack with the id ``pack``, and derive the key that encrypts its chunks."""
        self.pack = pack
        self._sealer = _sealer(keyring, pack)
        self._body = BytesIO()  # unlike a list of parts, it gives its bytes without a second copy
        self._body.write(_HEADER)
        self._records: list[bytes] = []
        self.size = len(_HEADER)

    @property
    def empty(self) -> bool:
        """Return whether no chunk was added to the pack yet."""
        return not self._records

    @property
    def full(self) -> bool:
        """Return whether the pack has reached its size or its number of chunks, and should be finished."""
        return self.size >= PACK_BYTES or len(self._records) >= CHUNKS_MAX

    def add(self, name: bytes, plain_bytes: int, compressed: bytes) -> ChunkLocation:
        """Encrypt a compressed chunk, add it to the pack, and return its location. ``plain_bytes`` is its full size."""
        sealed = self._sealer.seal(compressed, nonce=_nonce(self.size), header=name)
        place = ChunkLocation(self.pack, self.size, len(sealed), plain_bytes)
        self._records.append(_RECORD.pack(name, place.offset, place.stored, place.size))
        self._body.write(sealed)
        self.size += len(sealed)
        return place

    def finish(self) -> bytes:
        """Complete the pack and return its bytes. No chunk can be added afterwards."""
        index = self._sealer.seal(b"".join(self._records), nonce=_nonce(self.size), header=_TRAILER_MAGIC)
        self._body.write(index + _TRAILER.pack(_TRAILER_MAGIC, self.size, 0))
        return self._body.getvalue()


class PackOpener:
    """Decrypts chunks and indexes, with a cache of the packs' keys. Thread-safe."""

    def __init__(self, keyring: Keyring) -> None:
        self._sealer = lru_cache(_CACHED_KEYS)(partial(_sealer, keyring))

    def chunk(self, name: bytes, place: ChunkLocation, sealed: bytes | memoryview) -> bytes:
        """Decrypt and decompress a chunk. Raises Damaged."""
        return _decompress(self.decrypt(name, place, sealed), place.size)

    def decrypt(self, name: bytes, place: ChunkLocation, sealed: bytes | memoryview) -> bytes:
        """Authenticate and decrypt a chunk, which stays compressed. Raises Damaged."""
        return self._sealer(place.pack).open(sealed, nonce=_nonce(place.offset), header=name)

    def index(self, pack: str, tail: bytes, pack_bytes: int) -> Iterator[tuple[bytes, ChunkLocation]]:
        """Yield the name and the location of each chunk in a pack, from the pack's index.

        ``tail`` is the end of the pack, including at least the index, and ``pack_bytes`` is the size of the whole pack.
        Raises Damaged.
        """
        begin = index_begin(tail)
        sealed = tail[len(tail) - (pack_bytes - begin) : -TRAILER_BYTES]
        plain = self._sealer(pack).open(sealed, nonce=_nonce(begin), header=_TRAILER_MAGIC)
        if len(plain) % _RECORD.size:
            raise Damaged(f"the index of pack {pack} is incomplete")
        for name, offset, stored, size in _RECORD.iter_unpack(plain):
            yield name, ChunkLocation(pack, offset, stored, size)


def index_begin(tail: bytes) -> int:
    """Return the offset at which a pack's index begins, from ``tail``, the pack's last bytes. Raises Damaged."""
    if len(tail) < TRAILER_BYTES:
        raise Damaged("the pack is truncated")
    magic, begin, zero = _TRAILER.unpack(tail[-TRAILER_BYTES:])
    if magic != _TRAILER_MAGIC or zero != 0:
        raise Damaged("the pack has no valid trailer: it is truncated, or not a pack")
    return int(begin)


def _sealer(keyring: Keyring, pack: str) -> KeyringSealer:
    """Return the cipher for the chunks and the index of one pack. Its key is derived from the pack's id."""
    return keyring.sealer(f"vault pack {pack}")


def _nonce(offset: int) -> bytes:
    """Return the nonce for the ciphertext at this offset of a pack."""
    return offset.to_bytes(NONCE_BYTES, "big")


def _decompressor() -> zstandard.ZstdDecompressor:
    """Return the calling thread's own zstd decompressor, because one cannot be shared between threads."""
    if not hasattr(_local, "decompressor"):
        _local.decompressor = zstandard.ZstdDecompressor(max_window_size=8 * CHUNK_BYTES)
    decompressor: zstandard.ZstdDecompressor = _local.decompressor
    return decompressor


def decompress_into(compressed: bytes, plain: memoryview) -> None:
    """Decompress a chunk into the buffer ``plain``, which must have exactly its size. Thread-safe. Raises Damaged."""
    try:
        size = zstandard.frame_content_size(compressed)
        if size == len(plain):
            size = _decompressor().stream_reader(compressed).readinto(plain)
    except zstandard.ZstdError:
        raise Damaged("cannot decompress a chunk") from None
    if size != len(plain):
        raise Damaged(f"a chunk has {size} bytes, not {len(plain)}")


def _decompress(compressed: bytes, size: int) -> bytes:
    """Decompress a chunk and return its content. Raises Damaged unless that has exactly ``size`` bytes."""
    try:
        plain = _decompressor().decompress(compressed, max_output_size=max(size, 1))
    except zstandard.ZstdError:
        raise Damaged("cannot decompress a chunk") from None
    if len(plain) != size:
        raise Damaged(f"a chunk has {len(plain)} bytes, not {size}")
    return plain


def adjacent_chunks(
    chunks: Iterable[T], place: Callable[[T], ChunkLocation], *, plain_bytes: int = READ_BYTES
) -> Iterator[list[T]]:
    """Yield groups of adjacent chunks in the same pack, each of which one request can read.

    ``place`` returns the location of a chunk, and ``chunks`` must be sorted by it. ``plain_bytes`` limits the size of a
    group after decompression.
    """
    group: list[T] = []
    plain = 0
    for chunk in chunks:
        location = place(chunk)
        if group and (plain + location.size > plain_bytes or not _fits(place(group[0]), place(group[-1]), location)):
            yield group
            group, plain = [], 0
        group.append(chunk)
        plain += location.size
    if group:
        yield group


def _fits(first: ChunkLocation, last: ChunkLocation, following: ChunkLocation) -> bool:
    """Decide whether one request can read the chunk ``following`` together with those from ``first`` to ``last``."""
    return (
        following.pack == last.pack
        and following.offset - last.offset - last.stored <= OVER_BYTES
        and following.offset + following.stored - first.offset <= READ_BYTES
    )
