"""Turns the stored bytes of a file's chunks into verified content. Pure."""

from __future__ import annotations

from collections.abc import Callable

from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.errors import Damaged
from threefold.storage.files.set_objects import ChunkPlace
from threefold.storage.vault.chunker import ChunkNamer
from threefold.storage.vault.pack import PackOpener

Content = Callable[[ChunkPlace, bytes], bytes]  # returns the chunk with a place and a name; raises Damaged


class ChunkOpener:
    """Opens chunks with the keys of a keyring. Thread-safe."""

    def __init__(self, keyring: Keyring) -> None:
        self._opener = PackOpener(keyring)
        self._namer = ChunkNamer(keyring)

    def open(self, name: bytes, place: ChunkPlace, stored: bytes | memoryview) -> bytes:
        """Decrypt and decompress a chunk, and check it against its name. Raises Damaged."""
        plain = self._opener.chunk(name, place.location, stored)
        if not self._namer.is_named(plain, name):
            raise Damaged(f"the content of a chunk in {place.key} does not match its name")
        return plain

    def content_of(self, data: bytes | memoryview, offset: int) -> Content:
        """Return a function that opens the chunks in ``data``, which is the part of a pack from ``offset`` on."""
        view = memoryview(data)
        return lambda place, name: self.open(name, place, view[place.offset - offset :][: place.stored])
