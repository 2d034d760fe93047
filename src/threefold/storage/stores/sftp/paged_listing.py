"""Lists objects in the order of their keys, page by page.

SFTP returns a folder only as a whole, and in no order. Reading it for each page would take quadratic time, so a listing
keeps the large folders in which a page has ended. Only the request for the next page uses them. The end of a folder is
always read again, because new objects usually sort last. A listing so has every object that existed at its beginning.
"""

from __future__ import annotations

import asyncio
from bisect import bisect_right
from collections import Counter
from dataclasses import dataclass, field
from typing import Final

from threefold.kernel.clock import Clock
from threefold.storage.kinds import leads_to_objects
from threefold.storage.stores.sftp.remote_folder import RemoteFolder, is_part_of_key
from threefold.storage.stores.sftp.sftp_failures import ObstructedFailure
from threefold.storage.stores.sftp.sftp_session import Exchange, SftpSession
from threefold.storage.stores.store import ListedObject, Page

_KEEP_S: Final = 60.0  # a listing that pauses for longer reads its folder again
_FOLDERS_AT_ONCE: Final = 16


@dataclass(frozen=True, slots=True)
class _Content:
    """The sorted entries of a folder. The key of a folder in it ends with a slash, and so sorts as its objects do."""

    entries: list[ListedObject]
    asked_at: float

    def first_after(self, after: str) -> int:
        """Return the index of the first entry that is, or may contain, an object with a key after ``after``."""
        index = bisect_right(self.entries, after, key=lambda entry: entry.key)
        if index and _is_folder(self.entries[index - 1]) and after.startswith(self.entries[index - 1].key):
            return index - 1
        return index


@dataclass(slots=True)
class _Unfinished:
    """The listings of one prefix that have more pages: the last key of each, and the folders around those keys."""

    used_at: float = 0.0
    last_keys: Counter[str] = field(default_factory=Counter)
    folders: dict[str, _Content] = field(default_factory=dict)

    def keep(self, last_key: str, folders: dict[str, _Content]) -> None:
        """Note where a page has ended. Of two readings of a folder, the newer one is good for both listings."""
        self.last_keys[last_key] += 1
        oldest_first = sorted([*self.folders.items(), *folders.items()], key=lambda item: item[1].asked_at)
        self.folders = {
            prefix: content for prefix, content in oldest_first if any(key.startswith(prefix) for key in self.last_keys)
        }

    def resume(self, after: str) -> dict[str, _Content]:
        """Return the folders around ``after`` if a page has ended there."""
        if after not in self.last_keys:
            return {}
        self.last_keys -= Counter([after])
        return {prefix: content for prefix, content in self.folders.items() if after.startswith(prefix)}


class Lister:
    """Lists the objects of one store."""

    def __init__(self, folder: RemoteFolder, clock: Clock) -> None:
        self._folder = folder
        self._clock = clock
        self._unfinished: dict[str, _Unfinished] = {}

    async def page(self, session: SftpSession, prefix: str, after: str, limit: int) -> Page:
        """Return the first ``limit`` objects under ``prefix`` whose keys follow ``after``."""
        prefix = f"{prefix.rstrip('/')}/".lstrip("/")
        oldest = self._clock.monotonic() - _KEEP_S
        self._unfinished = {name: each for name, each in self._unfinished.items() if each.used_at > oldest}
        walk = _Walk(session, self._folder, self._clock, after, limit + 1)  # one more shows whether this is the end
        for name, content in self._unfinished.get(prefix, _Unfinished()).resume(after).items():
            if len(content.entries) - content.first_after(after) > limit:
                walk.folders[name] = content
        if walk.folders:  # the page may need no other request
            with Exchange(session) as exchange:
                await self._folder.while_marked(exchange)
        await walk.read(prefix)
        await walk.visit(prefix)
        page = Page(tuple(walk.found[:limit]), last=len(walk.found) <= limit)
        if not page.last and limit > 1:  # with a limit of 1, callers only ask whether an object exists
            unfinished = self._unfinished.setdefault(prefix, _Unfinished())
            unfinished.used_at = self._clock.monotonic()
            unfinished.keep(page.objects[-1].key, walk.folders)
        return page


@dataclass(slots=True)
class _Walk:
    """Collects the first ``wanted`` objects after ``after`` in ``found``. ``folders`` has those that were read."""

    session: SftpSession
    folder: RemoteFolder
    clock: Clock
    after: str
    wanted: int
    found: list[ListedObject] = field(default_factory=list)
    folders: dict[str, _Content] = field(default_factory=dict)

    async def visit(self, prefix: str) -> None:
        """Add the objects in and below one folder, until there are enough."""
        await self._read_below(prefix)
        content = self.folders[prefix]
        at_once = 1  # grows while the folders turn out to be small
        for index in range(content.first_after(self.after), len(content.entries)):
            if len(self.found) == self.wanted:
                return
            entry = content.entries[index]
            if not _is_folder(entry):
                self.found.append(entry)
                continue
            if entry.key not in self.folders:
                following = filter(_is_folder, content.entries[index : index + at_once])
                await asyncio.gather(*(self._read_below(each.key) for each in following))
                at_once = min(4 * at_once, _FOLDERS_AT_ONCE)
            await self.visit(entry.key)

    async def _read_below(self, prefix: str) -> None:
        """Read a folder that the walk has found. One that cannot be read is left out, unless objects belong there."""
        try:
            await self.read(prefix)
        except ObstructedFailure:
            if leads_to_objects(prefix.rstrip("/")):
                raise
            self.folders[prefix] = _Content([], self.clock.monotonic())

    async def read(self, prefix: str) -> None:
        """Read a folder into ``folders``, unless it is there."""
        if prefix in self.folders:
            return
        asked_at = self.clock.monotonic()
        with Exchange(self.session) as exchange:
            found = await self.folder.entries(exchange, self.folder.path(prefix.rstrip("/")))
        entries = [
            ListedObject(f"{prefix}{name}" if attributes.is_file else f"{prefix}{name}/", attributes.size)
            for name, attributes in found.items()
            if is_part_of_key(name) and (attributes.is_file or attributes.is_folder or leads_to_objects(prefix + name))
        ]
        self.folders[prefix] = _Content(sorted(entries, key=lambda entry: entry.key), asked_at)


def _is_folder(entry: ListedObject) -> bool:
    """Return whether an entry of `_Content` stands for a folder."""
    return entry.key.endswith("/")
