"""Reads an object or a range of it: one round trip to open it, and one for its bytes if they fit the window.

Callers count an object that a read returns as stored (stores/confirm.py). Its bytes were synced before it got its name,
but its writer may have died before that name was synced. So a read syncs the folders that lead to the object.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from functools import partial

from threefold.storage.kinds import has_key_form, leads_to_objects
from threefold.storage.stores.connection_observer import CONNECTIONS
from threefold.storage.stores.sftp import packets
from threefold.storage.stores.sftp.packets import CHUNK_BYTES, SftpReply, SftpRequest, Status
from threefold.storage.stores.sftp.remote_folder import RemoteFolder, require_synced
from threefold.storage.stores.sftp.sftp_failures import (
    INVALID,
    ObstructedFailure,
    SftpFailure,
    require,
    require_extensions,
    require_rights,
)
from threefold.storage.stores.sftp.sftp_session import Exchange, Pending
from threefold.storage.stores.store import ABSENT, Gone, Trouble

ReadRequest = Callable[[int, int], SftpRequest]  # makes the request for a start and a length


async def read_object(
    exchange: Exchange, folder: RemoteFolder, key: str, start: int, length: int | None, *, must_sync: bool
) -> bytes | Gone:
    """Return up to ``length`` bytes from ``start``, or ABSENT.

    Without ``must_sync``, a server that cannot sync is read all the same, as a recovery from a read-only disk needs.
    """
    path = folder.path(key)
    can_sync = packets.FSYNC in exchange.session.extensions
    if must_sync and not can_sync:
        require_extensions(exchange.session.extensions)
    to_sync = folder.above(key) if can_sync and not key.startswith("beacons/") else []
    await _guard_against_blocking(exchange, folder, path)
    opened, by_path, *folders = await folder.while_marked(
        exchange, packets.open_existing(path), packets.lstat(path), *map(packets.open_folder, to_sync)
    )
    is_folder = by_path.ok and by_path.attributes().is_folder
    is_dangling = opened.is_missing and by_path.ok and by_path.attributes().is_link
    if is_dangling or (is_folder and has_key_form(key) and not leads_to_objects(key)):
        raise ObstructedFailure(path, Trouble.MISPLACED)  # it may have replaced the object
    if opened.is_missing or is_folder:
        return ABSENT
    require_rights(opened, path, Trouble.UNREADABLE)
    handle = require(opened, "open a file").value()
    syncs = [exchange.send(packets.fsync(each.value())) for each in folders if each.ok]
    read = partial(packets.read, handle)
    by_handle = exchange.send(packets.fstat(handle))

    def end_for(size: int) -> int:
        """Return where the wanted range ends in a file of ``size`` bytes."""
        return max(start, size if length is None else min(size, start + length))

    # The size by path is known a round trip earlier, but may be that of a file which has replaced the opened one.
    body = await read_range(exchange, read, start, end_for(by_path.attributes().size if by_path.ok else 0))
    attributes = require(await exchange.reply(by_handle), "read a file").attributes()
    end = end_for(attributes.size)
    body += await read_range(exchange, read, start + len(body), end)
    if not attributes.is_file or start + len(body) != end:
        raise SftpFailure("sent an incomplete response")
    synced = [await exchange.reply(each) for each in syncs]
    if must_sync:
        require_synced([each for each in folders if not each.is_missing] + synced)  # missing: deleted since the open
    return body


async def read_digest(exchange: Exchange, folder: RemoteFolder, key: str) -> bytes | Gone | None:
    """Return the SHA-256 that the server computes of an object, ABSENT, or None if the server cannot do that."""
    if packets.DIGEST not in exchange.session.extensions:
        return None
    path = folder.path(key)
    (reply,) = await folder.while_marked(exchange, packets.digest(path))
    if reply.is_missing:
        await folder.while_marked(exchange)  # the server may have looked for the file after the second marker
        return ABSENT
    require_rights(reply, path, Trouble.UNREADABLE)
    return require(reply, "read a file").value()


async def _guard_against_blocking(exchange: Exchange, folder: RemoteFolder, path: str) -> None:
    """Prepare to open a path that may be a FIFO, whose opening would block the server's process permanently.

    Waiting for the file's type would cost every read a round trip. So the first read of a FIFO ends the session, and
    only the later reads of that path wait. They raise ObstructedFailure.
    """

    def note_type(asked: Pending) -> None:
        reply = asked.result()
        if reply and _blocks(reply):
            folder.blocking.add(path)
            exchange.session.end(SftpFailure(ObstructedFailure(path, Trouble.MISPLACED).reason))

    if path not in folder.blocking:
        exchange.send(packets.stat(path)).add_done_callback(note_type)
    elif _blocks(await exchange.ask(packets.stat(path))):
        raise ObstructedFailure(path, Trouble.MISPLACED)


def _blocks(found: SftpReply) -> bool:
    """Decide by the reply to `packets.stat` whether an entry is neither a file nor a folder."""
    return found.ok and not (found.attributes().is_file or found.attributes().is_folder)


async def read_range(exchange: Exchange, read: ReadRequest, start: int, end: int) -> bytes:
    """Read the bytes from ``start`` to ``end``, or to the end of the file if that comes first."""
    chunks: list[bytes] = []
    reads: deque[tuple[Pending, int, int]] = deque()
    for at in range(start, end, CHUNK_BYTES):
        size = min(CHUNK_BYTES, end - at)
        send = partial(exchange.send, read(at, size))
        pending = send() if end - start <= CHUNK_BYTES else await exchange.session.downloads.send(send)
        reads.append((pending, at, size))
        is_last = at + size == end
        while reads and (is_last or reads[0][0].done()):
            chunks.append(await _whole_chunk(exchange, read, *reads.popleft()))
            if end - start > CHUNK_BYTES:
                CONNECTIONS.note_chunk(is_upload=False)
    return b"".join(chunks)


async def _whole_chunk(exchange: Exchange, read: ReadRequest, pending: Pending, at: int, size: int) -> bytes:
    """Return the bytes of one read. A server may send fewer than were asked for, and is then asked for the rest."""
    chunk = b""
    while (reply := await exchange.reply(pending)).status != Status.EOF:
        received = require(reply, "read a file").value()
        chunk += received
        if not received or len(chunk) > size:
            raise SftpFailure(INVALID)
        if len(chunk) == size:
            break
        pending = exchange.send(read(at + len(chunk), size - len(chunk)))
    return chunk
