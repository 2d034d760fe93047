"""The folder of a store on its server: the paths of its objects, its marker, its room and its permissions.

An unmounted disk shows an empty folder. Without the marker, a missing file therefore proves nothing, and a write would
go to the wrong disk. Every operation looks for the marker by its path, because an open handle outlives the mount.

An inspection finds the files and folders that the store's user cannot use, because root or another program has changed
them. The entries of a listing show their owner and mode. Only those that look wrong are tried, so a healthy store costs
one listing. Foreign names beside the store's top folders are not examined: the disk may have other uses.
"""

from __future__ import annotations

import os
import posixpath
import stat
from collections.abc import Awaitable, Callable, Sequence
from typing import Final

from threefold.storage.kinds import has_key_form, leads_to_objects
from threefold.storage.room import Room
from threefold.storage.stores.sftp import packets
from threefold.storage.stores.sftp.packets import FileAttributes, SftpReply, SftpRequest, Status
from threefold.storage.stores.sftp.sftp_failures import (
    OTHER_SERVER_HINT,
    UNMARKED_HINT,
    ObstructedFailure,
    SftpFailure,
    require,
    require_rights,
)
from threefold.storage.stores.sftp.sftp_session import Exchange, SftpSession
from threefold.storage.stores.store import Trouble, Unmarked, UnusablePath

TEMPORARY: Final = ".tmp-"  # the beginning of a temporary file's name
ABANDONED_S: Final = 600  # a temporary file or an empty folder that has not changed for this long is removed
_MAX_READDIRS: Final = 16  # in one round trip; OpenSSH answers each with 100 entries

_MAX_OBSTACLES: Final = 100


class RemoteFolder:
    """What one client knows about the store's folder."""

    def __init__(self, root: str) -> None:
        self.root = root
        self.own = posixpath.join(root, ".threefold")  # has the marker and new temporary files
        self.marker = f"{self.own}/marker"
        self.room: Room | None = None
        self.written_at = 0  # the server's time of this client's last write; 0 for a reader, which removes nothing
        self.blocking: set[str] = set()  # the paths at which a FIFO or a device was met
        self._find_marker = packets.stat(self.marker)

    def path(self, key: str) -> str:
        """Return the path of an object, or of the folder of a prefix."""
        if key and not all(map(is_part_of_key, key.split("/"))):
            raise SftpFailure(f"cannot have an object with the key {key!r}")
        return posixpath.join(self.root, key) if key else self.root

    def key_of(self, path: str) -> str:
        """Return the key or the prefix that has this path."""
        return posixpath.relpath(path, self.root)

    def above(self, key: str) -> list[str]:
        """Return the folders that lead to an object, from the store's own to the one that contains the object."""
        folders = [self.root]
        for part in key.split("/")[:-1]:
            folders.append(posixpath.join(folders[-1], part))
        return folders

    async def while_marked(self, exchange: Exchange, *requests: SftpRequest) -> list[SftpReply]:
        """Perform requests in order, and return their replies only if the marker was there before and after them."""
        before, *replies, after = await exchange.in_order(self._find_marker, *requests, self._find_marker)
        for found in (before, after):
            if found.is_missing:
                raise self.unmarked()
            require(found, f"open {self.root}")
        return replies

    def unmarked(self) -> SftpFailure:
        """Return the failure for a missing marker, and forget the room, which may be that of another disk."""
        self.room = None
        return SftpFailure(f"has no marker in {self.root}: its disk may be unmounted", UNMARKED_HINT, Unmarked)

    def room_requests(self, exchange: Exchange) -> list[SftpRequest]:
        """Return the request for the disk's room, or none if the server does not know it."""
        return [packets.statvfs(self.own)] if packets.STATVFS in exchange.session.extensions else []

    def note_room(self, replies: Sequence[SftpReply]) -> None:
        """Record the answer to `room_requests`."""
        for reply in replies:
            self.room = reply.room() if reply.ok else None

    async def entries(self, exchange: Exchange, path: str) -> dict[str, FileAttributes]:
        """Return all that is in a folder of the store, and remove what interrupted clients have left there."""

        async def while_searchable(*requests: SftpRequest) -> list[SftpReply]:
            """OpenSSH silently omits each entry that it cannot examine: on an unmounted disk, or without the right."""
            *replies, searched = await self.while_marked(exchange, *requests, packets.stat(f"{path}/."))
            require_rights(searched, path, Trouble.UNREADABLE)
            if not searched.is_missing:
                require(searched, "list a folder")
            return replies

        opened, entry = await self.while_marked(exchange, packets.opendir(path), packets.lstat(path))
        if opened.is_missing:
            is_object = entry.ok and entry.attributes().is_file and not leads_to_objects(self.key_of(path))
            if entry.ok and not entry.attributes().is_folder and not is_object:
                raise ObstructedFailure(path, Trouble.MISPLACED)
            return {}
        require_rights(opened, path, Trouble.UNREADABLE)
        found = await read_entries(opened, while_searchable)
        for name, attributes in found.items():
            if name.startswith(TEMPORARY) and self._is_abandoned(attributes):
                exchange.send(packets.remove(posixpath.join(path, name)))
        is_empty = found.keys() == {".", ".."}
        if is_empty and self._is_abandoned(found["."]):
            exchange.send(packets.rmdir(path))
        return found

    def _is_abandoned(self, attributes: FileAttributes) -> bool:
        """Decide by the server's own clock. If that errs, a create fails and is repeated; no object is harmed."""
        return attributes.modified < self.written_at - ABANDONED_S


def is_part_of_key(name: str) -> bool:
    """Decide whether a name can be part of a key."""
    return not is_ignored(name) and "/" not in name and name.isprintable()


def is_ignored(name: str) -> bool:
    """Decide whether a name is one such as "..", a temporary file, or a NAS's "@eaDir" and "#recycle"."""
    return name in {"", "lost+found"} or name[0] in ".@#"


async def read_entries(
    opened: SftpReply, in_order: Callable[..., Awaitable[list[SftpReply]]]
) -> dict[str, FileAttributes]:
    """Return all entries of the folder that `packets.opendir` has opened. ``in_order`` performs requests."""
    request = packets.readdir(require(opened, "list a folder").value())
    found: dict[str, FileAttributes] = {}
    count = 2
    while True:
        for reply in await in_order(*[request] * count):
            if reply.status == Status.EOF:
                return found
            found.update(require(reply, "list a folder").names())
        count = min(2 * count, _MAX_READDIRS)


def sync_requests(opened: Sequence[SftpReply]) -> list[SftpRequest]:
    """Return the requests that sync folders, from the replies to opening them. The last folder is synced first."""
    require_synced(opened)
    return [packets.fsync(each.value()) for each in reversed(opened)]


def require_synced(replies: Sequence[SftpReply]) -> None:
    """Raise SftpFailure if the server has failed to open or to sync a folder."""
    for reply in replies:
        if not reply.ok:
            raise SftpFailure(f"cannot sync a folder to its disk: {reply.message()}", OTHER_SERVER_HINT)


class Inspection:
    """One walk through a store's folder. ``entries`` counts what it has seen."""

    def __init__(self, session: SftpSession, folder: RemoteFolder) -> None:
        self._session = session
        self._folder = folder
        self._owner = 0
        self._found: list[UnusablePath] = []
        self.entries = 0

    async def run(self) -> list[UnusablePath]:
        """Return the obstacles, in the order of their paths. Raises SftpFailure if the store does not answer."""
        with Exchange(self._session) as exchange:
            (own,) = await self._folder.while_marked(exchange, packets.stat(self._folder.own))
        self._owner = require(own, "find a folder").attributes().owner
        await self._visit("")
        return self._found

    async def _visit(self, prefix: str) -> None:
        """Inspect the entries of the folder with this key, and the folders below it that hold objects."""
        path = self._folder.path(prefix)
        try:
            with Exchange(self._session) as exchange:
                entries = await self._folder.entries(exchange, path)
        except ObstructedFailure as failure:
            self._found.append(UnusablePath(path, failure.trouble))
            return
        self.entries += len(entries)
        if "." in entries and not self._is_ours(entries["."], stat.S_IRWXU) and await self._refuses_entries(path):
            self._found.append(UnusablePath(path, Trouble.UNWRITABLE))
        for name, attributes in sorted(entries.items()):
            key = posixpath.join(prefix, name)
            if len(self._found) >= _MAX_OBSTACLES:
                return
            if is_ignored(name):
                continue
            if leads_to_objects(key) and not (attributes.is_file and has_key_form(key)):
                await self._visit(key)
            elif (prefix or has_key_form(key)) and (trouble := await self._trouble_of(key, attributes)):
                self._found.append(UnusablePath(posixpath.join(self._folder.root, key), trouble))

    async def _trouble_of(self, key: str, attributes: FileAttributes) -> Trouble | None:
        """Find out what is wrong with an entry that is no folder of objects."""
        path = posixpath.join(self._folder.root, key)
        if not attributes.is_file:
            return Trouble.MISPLACED if has_key_form(key) else None
        is_readable = self._is_ours(attributes, stat.S_IRUSR) or attributes.mode & stat.S_IROTH
        if not is_readable and await self._refuses(packets.open_existing(path)):
            return Trouble.UNREADABLE
        # Only beacons are replaced. A file that refuses its owner despite its mode is immutable.
        is_replaced = key.startswith("beacons/") and has_key_form(key) and self._is_ours(attributes, stat.S_IWUSR)
        if is_replaced and await self._refuses(packets.open_for_writing(path)):
            return Trouble.IMMUTABLE
        return None

    def _is_ours(self, attributes: FileAttributes, rights: int) -> bool:
        """Decide whether an entry belongs to the store's user, and gives that user these rights."""
        return attributes.owner == self._owner and attributes.mode & rights == rights

    async def _refuses_entries(self, path: str) -> bool:
        """Find out whether nothing can be created or deleted in a folder."""
        trial = posixpath.join(path, TEMPORARY + os.urandom(12).hex())
        return await self._refuses(packets.mkdir(trial), packets.rmdir(trial))

    async def _refuses(self, *requests: SftpRequest) -> bool:
        """Perform the requests, and return whether the server denies the first one."""
        with Exchange(self._session) as exchange:
            first, *_ = await self._folder.while_marked(exchange, *requests)
        return first.status == Status.PERMISSION_DENIED
