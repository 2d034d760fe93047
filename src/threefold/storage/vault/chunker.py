"""Splits files into chunks, and names each chunk by its content. Pure.

A chunk has `CHUNK_BYTES` of one file; the last one is shorter. PostgreSQL writes its files in place, in pages of 8 kB,
so data never shifts within a file. Fixed-size chunks therefore find the unchanged parts of the previous snapshot as
well as content-defined chunking would, at no cost.

The name of a chunk is HMAC-SHA256(subkey, SHA-256(content)). The HMAC prevents a store operator from testing whether a
snapshot contains some known data. Only the SHA-256 reads the whole content, and it runs without the GIL.
"""

from __future__ import annotations

from hashlib import sha256
from typing import Final

from threefold.kernel.crypto.keys import Hmac, Keyring

CHUNK_BYTES: Final = 1024 * 1024
CHUNK_ID_BYTES: Final = 32


class ChunkNamer:
    """Names chunks with the master key in force, and recognises names that were made with older master keys."""

    def __init__(self, keyring: Keyring) -> None:
        """Derive a key for naming chunks from each master key, with that of the key in force first."""
        in_force = [key_id for key_id in keyring.ids if key_id == keyring.key_id]
        others = [key_id for key_id in keyring.ids if key_id != keyring.key_id]
        self._keys = [Hmac(keyring.subkey("vault chunk names", key_id)) for key_id in in_force + others]

    def names(self, plain: bytes | memoryview) -> list[bytes]:
        """Return the 32-byte names of some content, one for each master key. The first is the name for new chunks."""
        content = sha256(plain).digest()
        return [key.digest(content) for key in self._keys]

    def name(self, plain: bytes) -> bytes:
        """Return the name under which a new chunk with this content is stored."""
        return self.names(plain)[0]

    def is_named(self, plain: bytes | memoryview, name: bytes) -> bool:
        """Decide whether ``name`` is the name of this content with any master key of the keyring."""
        return name in self.names(plain)


class Chunker:
    """Splits the data of one file into chunks. Each byte is copied at most once."""

    def __init__(self) -> None:
        self._held: list[bytes | memoryview] = []
        self._held_bytes = 0

    def feed(self, data: bytes | memoryview) -> list[bytes]:
        """Add data, and return the chunks that it completes. ``data`` must not change until its chunk is returned."""
        whole = data.obj if isinstance(data, memoryview) else data
        if not self._held and isinstance(whole, bytes) and len(data) == len(whole) == CHUNK_BYTES:
            return [whole]
        chunks = []
        while self._held_bytes + len(data) >= CHUNK_BYTES:
            cut = CHUNK_BYTES - self._held_bytes
            self._held.append(data[:cut])
            chunks.append(self.finish())
            data = data[cut:]
        if data:
            self._held.append(data)
            self._held_bytes += len(data)
        return chunks

    def finish(self) -> bytes:
        """Return the last, shorter chunk, which may be empty. The chunker can then be used for the next file."""
        last = b"".join(self._held)
        self._held.clear()
        self._held_bytes = 0
        return last
