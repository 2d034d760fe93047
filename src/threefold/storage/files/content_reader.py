"""Reads the first chunks of stored files, to say what their content looks like (content.py)."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Final

from threefold.kernel.errors import Damaged, NotFound
from threefold.kernel.process.tasks import cancel_and_wait
from threefold.storage.files.content import FileContent, content_of
from threefold.storage.files.file_version import Version
from threefold.storage.files.set_objects import ChunkPlace
from threefold.storage.files.set_stores import SetStores, read_groups
from threefold.storage.vault.chunker import CHUNK_ID_BYTES

_READS_AT_ONCE: Final = 8
_MAX_SKIPPED_BYTES: Final = 64 * 1024  # between two chunks of one request

Places = Callable[[Sequence[bytes]], Mapping[bytes, ChunkPlace]]  # such as `Catalogue.places`


class ContentReader:
    """Reads what versions of one set look like. ``contents`` has all results so far, by the versions' ``data``."""

    def __init__(self, stores: SetStores, places: Places, on_read: Callable[[int], None] = lambda _: None) -> None:
        """``on_read`` gets the number of further versions that were read."""
        self.contents: dict[bytes, FileContent] = {b"": FileContent(0)}
        self._stores = stores
        self._places = places
        self._on_read = on_read

    async def read(self, versions: Iterable[Version]) -> dict[bytes, FileContent]:
        """Add these versions of files to ``contents``, and return it. Raises Unavailable.

        A version whose first chunk the stores have lost is left out.
        """
        by_chunk: dict[bytes, list[Version]] = {}
        for each in versions:
            if each.data not in self.contents:
                by_chunk.setdefault(each.data[:CHUNK_ID_BYTES], []).append(each)
        wanted = sorted(self._places(list(by_chunk)).items(), key=lambda each: each[1])
        groups = _neighbours(wanted)

        async def read_next_groups() -> None:
            for group in groups:
                await self._read_group(group, by_chunk)

        tasks = [asyncio.create_task(read_next_groups()) for _ in range(_READS_AT_ONCE)]
        try:
            await asyncio.gather(*tasks)
        finally:
            await cancel_and_wait(*tasks)
        return self.contents

    async def _read_group(
        self, group: Sequence[tuple[bytes, ChunkPlace]], by_chunk: Mapping[bytes, Sequence[Version]]
    ) -> None:
        """Read neighbouring chunks with one request, and describe the versions that begin with them."""

        def describe(chunks: Sequence[bytes]) -> None:
            for (name, _), chunk in zip(group, chunks, strict=True):
                for version in by_chunk[name]:
                    self.contents[version.data] = content_of(chunk, version.size)

        with suppress(Damaged, NotFound):
            await asyncio.to_thread(describe, await self._stores.chunks(group))
        self._on_read(sum(len(by_chunk[name]) for name, _ in group))


def _neighbours(wanted: Sequence[tuple[bytes, ChunkPlace]]) -> Iterator[Sequence[tuple[bytes, ChunkPlace]]]:
    """Divide chunks, which are sorted by their places, into the groups that one request reads."""
    first = 0
    for end, (_, place) in enumerate(wanted, 1):
        following = wanted[end][1] if end < len(wanted) else None
        is_same_pack = following is not None and following[:3] == place[:3]
        if following and is_same_pack and following.offset - place.offset - place.stored <= _MAX_SKIPPED_BYTES:
            continue
        yield from read_groups(wanted[first:end])
        first = end
