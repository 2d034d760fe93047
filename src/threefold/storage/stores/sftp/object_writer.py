"""Creates, overwrites and deletes objects, atomically and durably. A create takes two round trips:

1. *Stage*: write a temporary file, move it into the object's folder, sync it, and open the folders that lead to it.
2. *Publish*: link the file to the object's name, and sync those folders. The link fails if the name is taken. An
   overwrite renames the file instead.

The second step waits for the replies of the first, or a full disk would publish half an object. While the staged file
is in the folder, no other client can remove that folder as empty, so the opened folders are those that get the name.
All of them are synced each time, and also before "exists": the client that made one may have died before its own sync.

threefold-sftp (sftp_program.py) takes these steps itself for a small object, in one round trip.

Some temporary files are opened ahead, which saves a create one round trip. They are created beside the marker, so none
can be created on a disk that lacks the marker's folder.

A delete also removes the folders that become empty.
"""

from __future__ import annotations

import asyncio
import os
import posixpath
from collections import deque
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass
from functools import partial
from typing import Final
from weakref import WeakSet

from threefold.kernel.clock import Clock
from threefold.storage.line import carrier
from threefold.storage.room import INODES_HINT, READ_ONLY_HINT
from threefold.storage.stores import failures
from threefold.storage.stores.connection_observer import CONNECTIONS
from threefold.storage.stores.sftp import packets
from threefold.storage.stores.sftp.packets import CHUNK_BYTES, SftpReply, SftpRequest, Status
from threefold.storage.stores.sftp.remote_folder import (
    ABANDONED_S,
    TEMPORARY,
    RemoteFolder,
    require_synced,
    sync_requests,
)
from threefold.storage.stores.sftp.sftp_failures import (
    OTHER_SERVER_HINT,
    DiskFailure,
    ObstructedFailure,
    SftpFailure,
    WriteFailure,
    require,
    require_extensions,
    require_rights,
)
from threefold.storage.stores.sftp.sftp_session import Exchange, Pending, SftpSession
from threefold.storage.stores.store import CreateResult, Full, Trouble

_MAX_SPARES: Final = 32  # the log's largest window
_MAX_OPEN_IN_SESSION: Final = 256  # many systems can share a session

_FOLDER_ATTEMPTS: Final = 4  # another client can remove a new folder while it is still empty
_ONE_TRIP_BYTES: Final = 4 * CHUNK_BYTES  # a larger body needs the window
_NEARLY_FULL_BYTES: Final = 1 << 20  # a file system refuses writes a little before its last block

_MAX_KEYS: Final = 500  # in one round trip
_MAX_FOLDERS: Final = 8  # open at a time


class TemporaryFile(Exchange):
    """A new file and the requests that use it. At their end, the file loses its temporary name."""

    def __init__(self, session: SftpSession, folder: RemoteFolder) -> None:
        """Ask the server to create the file. ``opened`` gets the reply."""
        super().__init__(session)
        self.name = TEMPORARY + os.urandom(12).hex()
        self.path = f"{folder.own}/{self.name}"
        self.finish_with(packets.remove(self.path))
        self.opened = self.send(packets.open_new(self.path))


class Spares:
    """The files that one store has opened ahead. Their number grows to that of the creates in a round trip."""

    def __init__(self, folder: RemoteFolder, clock: Clock) -> None:
        self._folder = folder
        self._clock = clock
        self._files: deque[tuple[TemporaryFile, float]] = deque()  # each with the time until which it may be used

    def take(self, session: SftpSession) -> TemporaryFile:
        """Return the oldest file, and open another one in its place."""
        now = self._clock.monotonic()
        usable_until = now + ABANDONED_S / 2
        while self._files and (self._files[0][0].session is not session or self._files[0][1] < now):
            self._files.popleft()[0].finish()
        is_ready = bool(self._files) and self._files[0][0].opened.done()
        may_grow = len(self._files) < _MAX_SPARES and len(session.exchanges) < _MAX_OPEN_IN_SESSION
        if may_grow and not is_ready:
            self._files.append((TemporaryFile(session, self._folder), usable_until))
        self._files.append((TemporaryFile(session, self._folder), usable_until))
        return self._files.popleft()[0]

    def discard(self) -> None:
        """Close and remove all files."""
        while self._files:
            self._files.popleft()[0].finish()


@dataclass(frozen=True, slots=True)
class _Staged:
    """A whole and synced file at ``path``, in its object's folder. ``syncs`` make a new name there durable."""

    file: TemporaryFile
    path: str
    syncs: list[SftpRequest]


class ObjectWriter:
    """Writes the objects of one store."""

    def __init__(self, folder: RemoteFolder, clock: Clock) -> None:
        self._folder = folder
        self.spares = Spares(folder, clock)
        self._tested: WeakSet[SftpSession] = WeakSet()  # the sessions in which the server and the marker were in order

    async def create(self, session: SftpSession, key: str, body: bytes, *, is_urgent: bool) -> CreateResult:
        """Create the object unless it exists. An urgent create uses a file that was opened ahead."""
        path = self._folder.path(key)
        takes_one_trip = is_urgent and len(body) <= _ONE_TRIP_BYTES and packets.CREATE in session.extensions
        if takes_one_trip and (result := await self._create_on_server(session, key, body)):
            return result
        async with self._staged(session, key, body, is_urgent=is_urgent) as staged:
            linked, found, *synced = await self._folder.while_marked(
                staged.file, packets.link(staged.path, path), packets.lstat(path), *staged.syncs
            )
            require_synced(synced)
            if linked.ok:
                return CreateResult.CREATED
            if found.ok and found.attributes().is_file:  # the protocol has no status for "exists"
                return CreateResult.EXISTS
            if found.ok:
                raise ObstructedFailure(path, Trouble.MISPLACED)
            reason = f"cannot create a file exclusively by a hard link: {linked.message()}"
            failure = DiskFailure if linked.status == Status.FAILURE else SftpFailure
            raise failure(reason, OTHER_SERVER_HINT)

    async def _create_on_server(self, session: SftpSession, key: str, body: bytes) -> CreateResult | None:
        """Create in one round trip. After None the object has got no name, and the single steps find out why."""
        with Exchange(session) as exchange:
            reply = await exchange.ask(packets.create(self._folder.root, key, body))
        if reply.is_missing:
            raise self._folder.unmarked()
        if reply.status == Status.PERMISSION_DENIED:
            require(reply, f"create {self._folder.path(key)}")
        result = require(reply, "sync a folder to its disk").value()
        return {b"created": CreateResult.CREATED, b"exists": CreateResult.EXISTS}.get(result)

    async def overwrite(self, session: SftpSession, key: str, body: bytes) -> None:
        """Create or replace the object, and learn the disk's room on the way."""
        folder = self._folder
        path = folder.path(key)
        async with self._staged(session, key, body, is_urgent=False) as staged:
            room = [staged.file.send(each) for each in folder.room_requests(staged.file)]
            renamed, *synced = await folder.while_marked(staged.file, packets.rename(staged.path, path), *staged.syncs)
            require(renamed, f"replace {path}")
            require_synced(synced)
            folder.note_room([await staged.file.reply(each) for each in room])

    @asynccontextmanager
    async def _staged(self, session: SftpSession, key: str, body: bytes, *, is_urgent: bool) -> AsyncIterator[_Staged]:
        """Provide a staged file with ``body``, and find out whether a failure is due to a full disk."""
        try:
            if session not in self._tested:
                await self._test_server(session)
            temporary = self.spares.take(session) if is_urgent else TemporaryFile(session, self._folder)
            with temporary as file:
                yield await self._stage(file, key, body)
        except SftpFailure as failure:
            if session in self._tested:
                self._tested.discard(session)
                self.spares.discard()  # they may be on a disk that is gone, or may have failed to open
            if isinstance(failure, DiskFailure):
                await self._raise_cause(session, failure, len(body))
            raise

    async def _test_server(self, session: SftpSession) -> None:
        """Raise SftpFailure unless the marker is there, and the server has what a create relies on."""
        require_extensions(session.extensions)
        with Exchange(session) as exchange:
            await self._folder.while_marked(exchange)
        with TemporaryFile(session, self._folder) as one, TemporaryFile(session, self._folder) as other:
            if not session.keeps_order:
                await asyncio.wait([one.opened, other.opened])
            linked = await one.ask(packets.link(one.path, other.path))
            await self._handle_of(one)
            await self._handle_of(other)
        if linked.ok:
            raise SftpFailure("cannot create a file exclusively: its hard links replace files", OTHER_SERVER_HINT)
        self._tested.add(session)

    async def _handle_of(self, file: TemporaryFile) -> bytes:
        """Wait until the file is open, and return its handle."""
        opened = await file.reply(file.opened)
        if opened.is_missing:
            await self._folder.while_marked(file)
        return require(opened, "create a file").value()

    async def _stage(self, file: TemporaryFile, key: str, body: bytes) -> _Staged:
        """Write the file, move it into the folder of ``key`` and sync it. A new folder takes one more round trip."""
        folders = self._folder.above(key)
        path = posixpath.join(folders[-1], file.name)
        file.finish_with(packets.remove(path))
        handle = await self._handle_of(file)
        writes = await _send_body(file, handle, body)
        steps = [packets.rename(file.path, path), packets.fsync(handle), packets.stat(path)]
        steps += map(packets.open_folder, folders)
        mkdirs: list[SftpRequest] = []
        for _ in range(_FOLDER_ATTEMPTS):
            replies = await self._folder.while_marked(file, *mkdirs, *steps)
            moved, synced, found, *opened = replies[len(mkdirs) :]
            while writes:
                _require_written(await file.reply(writes.popleft()))
            require(synced, "sync a file to its disk")  # a second sync would not report the error again
            if not moved.is_missing:
                break
            mkdirs = [packets.mkdir(each) for each in folders[1:]]
        else:
            for made, folder in zip(replies, opened[1:], strict=False):
                if folder.is_missing:
                    require_rights(made, folders[-1], Trouble.UNWRITABLE)
                    require(made, "create a folder")
        # If the disk was replaced by a copy, the handle leads to the old disk, and the path to an empty file.
        if moved.is_missing or (found.ok and found.attributes().size != len(body)):
            raise SftpFailure("has lost a file while it was written: its disk may have been replaced")
        require_rights(moved, folders[-1], Trouble.UNWRITABLE)
        require(moved, "move a file")
        self._folder.written_at = require(found, "find a new file").attributes().modified
        return _Staged(file, path, sync_requests(opened))

    async def _raise_cause(self, session: SftpSession, failure: DiskFailure, size: int) -> None:
        """Raise that the disk is read-only or full, if that explains ``failure``. OpenSSH only says "Failure"."""
        folder = self._folder
        with Exchange(session) as exchange:
            folder.note_room(await folder.while_marked(exchange, *folder.room_requests(exchange)))
        if folder.room and folder.room.is_read_only:
            raise SftpFailure("has a read-only disk", READ_ONLY_HINT)
        if folder.room and folder.room.has_no_inodes:
            raise SftpFailure("has a full disk: its inodes are used up", INODES_HINT, Full)
        if folder.room and folder.room.free < size + _NEARLY_FULL_BYTES:
            raise SftpFailure("has a full disk", failures.FULL, Full)
        if isinstance(failure, WriteFailure):  # the room of a disk does not show a user's quota
            raise SftpFailure("takes no more bytes: its quota is used up, or its disk fails", failures.FULL, Full)


async def _send_body(file: TemporaryFile, handle: bytes, body: bytes) -> deque[Pending]:
    """Send the writes of a file, and return those that the caller has yet to check. A sync may follow at once."""
    writes: deque[Pending] = deque()
    for start in range(0, len(body), CHUNK_BYTES):
        send = partial(file.send, packets.write(handle, start, body[start : start + CHUNK_BYTES]))
        if len(body) <= CHUNK_BYTES:
            writes.append(send())
        else:
            writes.append(await file.session.uploads.send(send))
        while writes and writes[0].done():
            _require_written(await file.reply(writes.popleft()))
            _note_progress(file.session)
    if writes and not file.session.keeps_order:
        await asyncio.wait(writes)
    return writes


def _note_progress(session: SftpSession) -> None:
    """Report that a chunk has arrived. On a shared connection, the kernel's figures do not show whose it is."""
    CONNECTIONS.note_chunk(is_upload=True)
    carrier.report_progress(CHUNK_BYTES, crowded=session.uploads.has_queue)


def _require_written(reply: SftpReply) -> None:
    """Raise SftpFailure unless a write has succeeded."""
    if reply.status == Status.FAILURE:
        raise WriteFailure("cannot write a file")
    require(reply, "write a file")


async def delete_objects(session: SftpSession, folder: RemoteFolder, keys: Sequence[str]) -> None:
    """Delete the objects that exist. If one cannot be deleted, the others are tried before SftpFailure is raised."""
    refusals: list[tuple[str, SftpReply]] = []
    for batch in _batches(keys):
        with Exchange(session) as exchange:
            refusals += await _delete_batch(exchange, folder, batch)
    if refusals:
        key, reply = refusals[0]
        require(reply, f"delete {folder.path(key)}")


def _batches(keys: Sequence[str]) -> Iterator[list[str]]:
    """Divide the keys, in their order, into batches of few folders."""
    batch: list[str] = []
    prefixes: set[str] = set()
    for key in keys:
        batch.append(key)
        prefixes.add(key.rpartition("/")[0])
        if len(batch) == _MAX_KEYS or len(prefixes) == _MAX_FOLDERS:
            yield batch
            batch = []
            prefixes = set()
    if batch:
        yield batch


async def _delete_batch(exchange: Exchange, folder: RemoteFolder, keys: Sequence[str]) -> list[tuple[str, SftpReply]]:
    """Delete objects in two round trips, of which the first finds the marker. Returns each refusal with its key."""
    removes = [packets.remove(folder.path(key)) for key in keys]
    parents = {folder.above(key)[-1] for key in keys}
    opened = await folder.while_marked(exchange, *map(packets.open_folder, parents))
    existing = [each for each in opened if not each.is_missing]
    syncs = [packets.fsync(each.value()) for each in existing if each.ok]
    deepest_first = sorted({path for key in keys for path in folder.above(key)[1:]}, reverse=True)
    replies = await folder.while_marked(exchange, *removes, *syncs, *map(packets.rmdir, deepest_first))
    refusals = [(key, each) for key, each in zip(keys, replies, strict=False) if not (each.ok or each.is_missing)]
    if not refusals:
        require_synced(existing + replies[len(removes) :][: len(syncs)])
    return refusals
