"""The `ObjectStore` for a folder on an SFTP server. It chooses the sessions, and turns failures into answers."""

from __future__ import annotations

import asyncio
import struct
from collections.abc import Awaitable, Callable, Sequence
from contextlib import nullcontext
from datetime import datetime
from math import inf
from typing import Final, TypeVar

from threefold.kernel.clock import Clock
from threefold.storage.kinds import kind_of
from threefold.storage.line import carrier
from threefold.storage.room import Room
from threefold.storage.stores.address import StoreConfig, server_address
from threefold.storage.stores.sftp import packets
from threefold.storage.stores.sftp.object_reader import read_digest, read_object
from threefold.storage.stores.sftp.object_writer import ObjectWriter, delete_objects
from threefold.storage.stores.sftp.paged_listing import Lister
from threefold.storage.stores.sftp.remote_folder import ABANDONED_S, Inspection, RemoteFolder
from threefold.storage.stores.sftp.sftp_failures import INVALID, ObstructedFailure, SftpFailure, require
from threefold.storage.stores.sftp.sftp_session import Exchange, SftpSession
from threefold.storage.stores.sftp.ssh_connection import SshLink, acquire_link
from threefold.storage.stores.sftp.ssh_login import login_of
from threefold.storage.stores.store import CreateResult, Gone, NotLocked, Page, Unknown, UnusablePath

T = TypeVar("T")
_SMALL_BYTES: Final = 256 << 10
_FEW_KEYS: Final = 8
_FEW_ENTRIES: Final = 5000
_PAUSE_PER_ENTRY_S: Final = 0.2
_MAX_INSPECTION_PAUSE_S: Final = 6 * 3600.0
_AWAITED_BY_COMMITS: Final = ("log/", "files/journal/")
_SHOWS_ROOM: Final = "format"  # stores/reserve.py reads this object to learn the room


class SftpStore:
    """An ObjectStore whose objects are files. It has no retention locks; kept.py reads its versions."""

    def __init__(self, config: StoreConfig, clock: Clock) -> None:
        """Set up the store without connecting. Raises BadInput for invalid settings."""
        self._name = config.name
        self._clock = clock
        self._login = login_of(config)
        self._folder = RemoteFolder(server_address(config.name, config.url).folder)
        self._writer = ObjectWriter(self._folder, clock)
        self._lister = Lister(self._folder, clock)
        self.reconnections = 0  # how many connections this store has used
        self._link: SshLink | None = None
        self._first_session: SftpSession | None = None  # that of the newest connection
        self._counts_copies = False  # a process that creates objects may count one that it reads as stored
        self._sweep: asyncio.Task[None | Unknown] | None = None
        self._swept_at = -inf
        self._inspect_at = -inf

    @property
    def name(self) -> str:
        return self._name

    @property
    def room(self) -> Room | None:
        """Return the room that the server has last reported."""
        return self._folder.room

    async def create(self, key: str, body: bytes) -> CreateResult | Unknown:
        """Create the object unless it exists. After CREATED and after EXISTS, the object is durable."""
        self._counts_copies = True
        is_paced = carrier.is_watched()
        is_urgent = not is_paced and (len(body) <= _SMALL_BYTES or key.startswith(_AWAITED_BY_COMMITS))
        return await self._perform(
            lambda session: self._writer.create(session, key, body, is_urgent=is_urgent),
            is_bulk=not is_urgent,
            is_paced=is_paced,
        )

    async def write(self, key: str, body: bytes) -> None | Unknown:
        """Create or overwrite the object. A reader gets either the old or the new bytes."""
        answer = await self._perform(
            lambda session: self._writer.overwrite(session, key, body), is_bulk=len(body) > _SMALL_BYTES
        )
        self._sweep_if_due()
        return answer

    async def read(self, key: str, *, start: int = 0, length: int | None = None) -> bytes | Gone | Unknown:
        """Read the object, or up to ``length`` bytes from ``start``."""
        folder = self._folder

        async def read(session: SftpSession) -> bytes | Gone:
            """Read the object, and with one of them the disk's room."""
            with Exchange(session) as exchange:
                room = [exchange.send(each) for each in folder.room_requests(exchange) if key == _SHOWS_ROOM]
                body = await read_object(exchange, folder, key, start, length, must_sync=self._counts_copies)
                folder.note_room([await exchange.reply(each) for each in room])
                return body

        return await self._perform(read, is_bulk=kind_of(key).is_large)

    async def digest(self, key: str) -> bytes | Gone | Unknown | None:
        """Return the SHA-256 of the object as threefold-sftp computes it, or None from any other server."""

        async def ask(session: SftpSession) -> bytes | Gone | None:
            with Exchange(session) as exchange:
                return await read_digest(exchange, self._folder, key)

        return await self._perform(ask, is_bulk=kind_of(key).is_large)

    async def list(self, prefix: str, *, after: str = "", limit: int = 1000) -> Page | Unknown:
        """Return one page of the objects under ``prefix`` whose keys follow ``after``."""
        return await self._perform(
            lambda session: self._lister.page(session, prefix, after, limit), is_bulk=kind_of(prefix).is_large
        )

    async def obstacles(self) -> Sequence[UnusablePath] | Unknown:
        """Return the entries that the store cannot use. A large store that had none is inspected less often."""

        async def inspect(session: SftpSession) -> Sequence[UnusablePath]:
            inspection = Inspection(session, self._folder)
            found = await inspection.run()
            pause_s = 0 if found else (inspection.entries - _FEW_ENTRIES) * _PAUSE_PER_ENTRY_S
            self._inspect_at = self._clock.monotonic() + min(pause_s, _MAX_INSPECTION_PAUSE_S)
            return found

        return await self._perform(inspect, is_bulk=True) if self._clock.monotonic() >= self._inspect_at else ()

    async def delete(self, keys: Sequence[str]) -> None | Unknown:
        """Delete the objects, and ignore those that are missing."""
        if not keys:
            return None
        is_bulk = len(keys) > _FEW_KEYS or kind_of(keys[0]).is_large
        return await self._perform(lambda session: delete_objects(session, self._folder, keys), is_bulk=is_bulk)

    async def erase(self, key: str) -> None | Unknown:
        """Delete the object, which has no other versions."""
        return await self.delete([key])

    async def create_locked(self, key: str, body: bytes, until: datetime) -> NotLocked:  # noqa: ARG002
        """Refuse to create an object with a retention lock."""
        return await self.lock(key, until)

    async def lock(self, key: str, until: datetime) -> NotLocked:  # noqa: ARG002
        """Refuse a retention lock: a user who may write a folder may also delete in it."""
        return NotLocked(
            f"{self._name} is an SFTP store, which has no retention locks",
            "let its server keep what is deleted (docs/howto/survive-an-attack.md)",
        )

    async def locked_until(self, key: str) -> None:  # noqa: ARG002
        """Return None, because no object has a retention lock."""
        return

    async def close(self) -> None:
        """Remove the files that were opened ahead, and release the connection."""
        link = self._link
        self._link = None
        if link and link.loop is asyncio.get_running_loop():
            if self._sweep:
                self._sweep.cancel()
            self._writer.spares.discard()
            await link.release()

    async def _perform(
        self, operation: Callable[[SftpSession], Awaitable[T]], *, is_bulk: bool, is_paced: bool = False
    ) -> T | Unknown:
        """Run an operation once, and return its result or the reason why it has none."""
        if self._link is None or self._link.loop is not asyncio.get_running_loop():
            self._link = acquire_link(self._login, self._clock)
            self._writer = ObjectWriter(self._folder, self._clock)
        try:
            link = self._link
            session = await link.session(is_bulk=False)
            if session is not self._first_session:
                self._first_session = session
                self.reconnections += 1
            if is_bulk and not is_paced:
                session = await link.session(is_bulk=True)
            chosen = link.paced_session() if is_paced else nullcontext(session)
            async with chosen as session, session.places:
                return await operation(session)
        except SftpFailure as failure:
            if isinstance(failure, ObstructedFailure):
                self._inspect_at = -inf
            return failure.answer(self._name)
        except struct.error:
            return SftpFailure(INVALID).answer(self._name)

    def _sweep_if_due(self) -> None:
        """Remove, in the background, the temporary files that interrupted clients have left beside the marker."""

        async def sweep(session: SftpSession) -> None:
            """Learn the server's time from the folder, which even a write to a full disk changes, and clean it."""
            folder = self._folder
            with Exchange(session) as exchange:
                (found,) = await folder.while_marked(exchange, packets.stat(folder.own))
                folder.written_at = require(found, "find a folder").attributes().modified
                await folder.entries(exchange, folder.own)

        now = self._clock.monotonic()
        if self._link and now - self._swept_at >= ABANDONED_S:
            self._swept_at = now
            self._sweep = asyncio.create_task(self._perform(sweep, is_bulk=False))
