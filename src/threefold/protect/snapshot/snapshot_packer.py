"""Turns the files of a base backup into chunks, and uploads those that the vault lacks in packs.

`SnapshotPace` keeps a snapshot within the user's rates, and below the rate at which commits would wait for it. Waits
between packs keep the user's average. The kernel spreads each pack over time (storage/line).
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import AsyncIterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from math import inf
from typing import Final, Self

import google_crc32c

from threefold.kernel.clock import Clock
from threefold.kernel.errors import Damaged
from threefold.kernel.machine.malloc import return_free_pages
from threefold.kernel.machine.resources import compute_threads
from threefold.kernel.machine.snapshot_memory import Buffers, buffers_within
from threefold.kernel.network.rate_limit import RateLimit
from threefold.protect.snapshot.page_headers import PageFault, page_faults
from threefold.protect.snapshot.tar import MemberEnd, MemberKind, TarMember
from threefold.storage.line.carrier import Rules
from threefold.storage.line.sharing import background_rules, the_line
from threefold.storage.vault import pack as packs
from threefold.storage.vault.chunk_store import Vault
from threefold.storage.vault.chunker import CHUNK_BYTES, Chunker, ChunkNamer
from threefold.storage.vault.manifest import Directory, File
from threefold.storage.vault.pack import ChunkLocation, PackBuilder
from threefold.storage.vault.uploads import Uploads

_THREADS: Final = compute_threads()
_INLINE_BYTES: Final = 32 * 1024  # most files are this small: handing one to a thread costs more than its work
_RELATION_FOLDERS: Final = ("base/", "global/", "pg_tblspc/")

_Work = asyncio.Future[tuple[bytes, bytes | None]]  # gives the result of `_compressed`


class SnapshotPace:
    """Limits how fast one snapshot reads from the server and uploads to the stores.

    ``rate`` is in bytes per second to each store, and ``read_rate`` in bytes per second from the server. None means no
    limit.
    """

    def __init__(self, clock: Clock, rate: float | None = None, read_rate: float | None = None) -> None:
        self._rate = rate or inf
        self._sent, self._read = RateLimit(clock, rate), RateLimit(clock, read_rate)
        self._yielded_before_s: float | None = None

    @property
    def yielded_s(self) -> float:
        """Return for how many seconds uploads were limited because the uplink was full."""
        return 0.0 if self._yielded_before_s is None else the_line().yielded_s - self._yielded_before_s

    @asynccontextmanager
    async def commits_first(self, *, enabled: bool = True) -> AsyncIterator[Self]:
        """Limit the uploads within the context, so that commits do not queue behind them on the uplink.

        If ``enabled`` is False, only the user's rate applies.
        """
        self._yielded_before_s = the_line().yielded_s if enabled else None
        with background_rules(Rules(store_rate=self._rate, yields=enabled)):
            yield self

    async def read(self, size: int) -> None:
        """Account for ``size`` bytes that were read from the server, and wait as long as the read rate requires."""
        await self._read.admit("server", size)

    async def put(self, uploads: Uploads, key: str, body: bytes) -> None:
        """Start the upload of a pack when the rate allows it."""
        await self._sent.admit("stores", len(body))
        await uploads.put(key, body)

    async def finish(self, uploads: Uploads) -> None:
        """Wait until the upload rate allows for all packs that were sent, and then finish the uploads."""
        await self._sent.admit("stores", 0)
        await uploads.finish()


@dataclass(slots=True)
class FileDraft:
    """A file of the base backup while it is received: its checksum and its list of chunks still grow."""

    path: str
    mode: int
    size: int
    mtime: int
    crc32c: int = 0
    chunks: list[int] = field(default_factory=list)

    def frozen(self) -> File:
        """Return the completely received file as the manifest's immutable `File`."""
        return File(self.path, self.mode, self.size, self.mtime, self.crc32c, tuple(self.chunks))


class SnapshotPacker:
    """Turns the files of a base backup into chunks, and the new chunks into packs, which it uploads.

    It collects the files, the directories and the chunk table for the manifest. ``known`` has the chunks that the vault
    holds already. ``max_memory`` is the limit of the whole process, in bytes.
    """

    def __init__(
        self,
        vault: Vault,
        known: Mapping[bytes, ChunkLocation],
        uploads: Uploads,
        pace: SnapshotPace,
        max_memory: int | None,
    ) -> None:
        """Begin the first pack, and create the pool of threads that works on the chunks."""
        self.files: list[FileDraft] = []
        self.directories: list[Directory] = []
        self.names: list[bytes] = []
        self.places: list[ChunkLocation] = []
        self.faults: dict[int, dict[int, PageFault]] = {}  # of the pages of a chunk, by its number
        self.wal_mtime: int | None = None  # of pg_wal, or of the link with that name
        self._keyring = vault.keyring
        self._namer = ChunkNamer(vault.keyring)
        self._known = known
        self._uploads = uploads
        self._pace = pace
        self._clock = vault.clock
        self._numbers: dict[bytes, int] = {}
        self._chunker = Chunker()
        self._at_work: deque[tuple[FileDraft, int, dict[int, PageFault], _Work]] = deque()
        self._pack = self._new_pack()
        self._max_memory = max_memory
        self._expected_chunks = 0
        self._buffers = self._fitting_buffers()
        self._threads = ThreadPoolExecutor(min(_THREADS, self._buffers.chunks_at_work), "chunks")

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        """Shut down the threads that work on chunks, and drop the work that they have not begun."""
        self._threads.shutdown(cancel_futures=True)

    def expect(self, database_bytes: int) -> None:
        """Leave room for the lists of a database of this size. Raises Refused if the limit is too low for them."""
        self._expected_chunks = database_bytes // CHUNK_BYTES
        self._buffers = self._fitting_buffers()

    def _fitting_buffers(self) -> Buffers:
        """Choose the buffers that fit into the limit beside the lists, which grow with each file. Raises Refused."""
        chunks = len(self._known) + max(len(self.names), self._expected_chunks)
        return buffers_within(self._max_memory, threads=_THREADS, chunks=chunks, files=len(self.files))

    async def take(self, prefix: str, item: TarMember | memoryview | MemberEnd) -> None:
        """Store the next item of a tar archive: a header, data, or a file's end. Its paths belong under ``prefix``."""
        if isinstance(item, TarMember):
            if item.kind is MemberKind.FILE:
                self.files.append(FileDraft(prefix + item.path, item.mode, item.size, item.mtime))
                self._buffers = self._fitting_buffers()
            elif item.kind is MemberKind.DIRECTORY:
                self.directories.append(Directory((prefix + item.path).rstrip("/"), item.mode))
                if prefix + item.path == "pg_wal":
                    self.wal_mtime = item.mtime
            else:
                raise Damaged(f"the base backup contains {item.path!r}, an unexpected symbolic link")
            return
        chunks = [self._chunker.finish()] if isinstance(item, MemberEnd) else self._chunker.feed(item)
        for chunk in filter(None, chunks):
            file = self.files[-1]
            file.crc32c = google_crc32c.extend(file.crc32c, chunk)
            faults = page_faults(chunk) if file.path.startswith(_RELATION_FOLDERS) else {}
            self._at_work.append((file, len(chunk), faults, self._start(chunk)))
            while len(self._at_work) >= self._buffers.chunks_at_work:
                await self._settle_oldest()

    async def finish(self) -> None:
        """Process the remaining chunks and upload the last pack."""
        while self._at_work:
            await self._settle_oldest()
        await self._send_pack()

    def _start(self, chunk: bytes) -> _Work:
        """Begin to name and compress a chunk, in a thread unless it is small, and return the future result."""
        loop = asyncio.get_running_loop()
        if len(chunk) > _INLINE_BYTES:
            return loop.run_in_executor(self._threads, self._compressed, chunk)
        done = loop.create_future()
        done.set_result(self._compressed(chunk))
        return done

    def _compressed(self, chunk: bytes) -> tuple[bytes, bytes | None]:
        """Return a chunk's name and its compressed bytes, or None instead of those if the vault holds it already.

        This method is thread-safe.
        """
        names = self._namer.names(chunk)  # under older keys as well, so that a new key does not send everything again
        known = next((name for name in names if name in self._known), None)
        return (known, None) if known is not None else (names[0], packs.compress(chunk))

    async def _settle_oldest(self) -> None:
        """Wait for the oldest chunk in work, add it to its file, and put it into the current pack if it is new.

        The order of the file is kept, so that neighbouring chunks share a pack.
        """
        file, size, faults, work = self._at_work.popleft()
        name, compressed = await work
        number = self._numbers.get(name)
        if faults:
            self.faults[len(self.names) if number is None else number] = faults
        if number is not None:
            file.chunks.append(number)
            return
        place = self._known[name] if compressed is None else self._pack.add(name, size, compressed)
        file.chunks.append(len(self.names))
        self._numbers[name] = len(self.names)
        self.names.append(name)
        self.places.append(place)
        if self._pack.full or self._pack.size >= self._buffers.pack_bytes:
            await self._send_pack()

    def _new_pack(self) -> PackBuilder:
        """Return an empty pack with a new id."""
        return PackBuilder(packs.new_pack_id(self._clock.now(), self._clock.new_id()), self._keyring)

    async def _send_pack(self) -> None:
        """Start the upload of the current pack, unless it is empty, and begin a new one."""
        if self._pack.empty:
            return
        pack, self._pack = self._pack, self._new_pack()
        await self._pace.put(self._uploads, packs.pack_key(pack.pack), pack.finish())
        if self._max_memory is not None:
            return_free_pages()  # small packs leave gaps in the heap
