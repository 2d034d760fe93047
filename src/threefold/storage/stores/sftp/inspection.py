"""Finds the files and folders of a store that its user cannot use, because root or another program has changed them.

The entries of a listing show their owner and mode. Only those that look wrong are tried, so a healthy store costs one
listing. Foreign names beside the store's top folders are not examined: the disk may have other uses.
"""

from __future__ import annotations

import os
import posixpath
import stat
from typing import Final

from threefold.storage.kinds import has_key_form, leads_to_objects
from threefold.storage.stores.sftp import packets
from threefold.storage.stores.sftp.failures import ObstructedFailure, require
from threefold.storage.stores.sftp.folder import TEMPORARY, Folder, is_ignored
from threefold.storage.stores.sftp.packets import Attributes, Request, Status
from threefold.storage.stores.sftp.session import Exchange, Session
from threefold.storage.stores.store import Obstacle, Trouble

_MAX_OBSTACLES: Final = 100


class Inspection:
    """One walk through a store's folder. ``entries`` counts what it has seen."""

    def __init__(self, session: Session, folder: Folder) -> None:
        self._session = session
        self._folder = folder
        self._owner = 0
        self._found: list[Obstacle] = []
        self.entries = 0

    async def run(self) -> list[Obstacle]:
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
            self._found.append(Obstacle(path, failure.trouble))
            return
        self.entries += len(entries)
        if "." in entries and not self._is_ours(entries["."], stat.S_IRWXU) and await self._refuses_entries(path):
            self._found.append(Obstacle(path, Trouble.UNWRITABLE))
        for name, attributes in sorted(entries.items()):
            key = posixpath.join(prefix, name)
            if len(self._found) >= _MAX_OBSTACLES:
                return
            if is_ignored(name):
                continue
            if leads_to_objects(key) and not (attributes.is_file and has_key_form(key)):
                await self._visit(key)
            elif (prefix or has_key_form(key)) and (trouble := await self._trouble_of(key, attributes)):
                self._found.append(Obstacle(posixpath.join(self._folder.root, key), trouble))

    async def _trouble_of(self, key: str, attributes: Attributes) -> Trouble | None:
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

    def _is_ours(self, attributes: Attributes, rights: int) -> bool:
        """Decide whether an entry belongs to the store's user, and gives that user these rights."""
        return attributes.owner == self._owner and attributes.mode & rights == rights

    async def _refuses_entries(self, path: str) -> bool:
        """Find out whether nothing can be created or deleted in a folder."""
        trial = posixpath.join(path, TEMPORARY + os.urandom(12).hex())
        return await self._refuses(packets.mkdir(trial), packets.rmdir(trial))

    async def _refuses(self, *requests: Request) -> bool:
        """Perform the requests, and return whether the server denies the first one."""
        with Exchange(self._session) as exchange:
            first, *_ = await self._folder.while_marked(exchange, *requests)
        return first.status == Status.PERMISSION_DENIED
