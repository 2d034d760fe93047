"""The driver of SFTP stores: opens a store, and finds out what its login can do."""

from __future__ import annotations

import posixpath
import struct
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, suppress
from pathlib import PurePosixPath
from typing import Final

from threefold.kernel.clock import SystemClock
from threefold.storage.stores.address import StoreConfig, server_address
from threefold.storage.stores.open_store import ServerDriver
from threefold.storage.stores.sftp import admin, packets
from threefold.storage.stores.sftp.remote_folder import RemoteFolder, is_part_of_key, read_entries
from threefold.storage.stores.sftp.sftp_failures import LoginRefused, SftpFailure
from threefold.storage.stores.sftp.sftp_session import Exchange
from threefold.storage.stores.sftp.sftp_store import SftpStore
from threefold.storage.stores.sftp.ssh_connection import acquire_link, await_turn
from threefold.storage.stores.sftp.ssh_login import experience_of, login_of
from threefold.storage.stores.store import Unknown

_MAX_FOLDERS: Final = 100  # that one search on an SFTP server looks into
_DEPTH: Final = 3


class SftpDriver(ServerDriver):
    def open(self, config: StoreConfig) -> SftpStore:
        return SftpStore(config, SystemClock())

    async def await_turn(self, config: StoreConfig) -> None:
        await await_turn(config, SystemClock())

    async def is_accepted(self, config: StoreConfig) -> bool | Unknown:
        try:
            async with _logged_in(config):
                return True
        except SftpFailure as error:
            is_refused = isinstance(experience_of(login_of(config), SystemClock()).failure, LoginRefused)
            return False if is_refused else error.answer(config.name)

    async def other_system(self, config: StoreConfig) -> str:
        with suppress(SftpFailure, struct.error):  # the test of the store reports it
            async with _logged_in(config) as exchange:
                return await _other_folder(exchange, server_address(config.name, config.url).folder)
        return ""

    async def declare_empty(self, config: StoreConfig) -> bool:
        return await admin.declare_empty(config)


async def _other_folder(exchange: Exchange, own: str) -> str:
    """Search the user's home folder and the two folders above ``own``, the upper levels first, for a system's log."""
    starts = dict.fromkeys([".", *map(str, PurePosixPath(own).parents[:2])])
    waiting = [(folder, 0) for folder in starts if folder != "/"]
    for _ in range(_MAX_FOLDERS):
        if not waiting:
            break
        path, depth = waiting.pop(0)
        folder = RemoteFolder(path)
        marker, log = await exchange.in_order(packets.stat(folder.marker), packets.stat(folder.path("format")))
        if marker.ok and log.ok and path != own:
            return path
        if marker.ok or depth == _DEPTH:
            continue
        opened = await exchange.ask(packets.opendir(path))
        entries = await read_entries(opened, exchange.in_order) if opened.ok else {}
        waiting += [(posixpath.normpath(f"{path}/{name}"), depth + 1) for name in _folders_among(entries)]
    return ""


def _folders_among(entries: dict[str, packets.FileAttributes]) -> Iterator[str]:
    return (name for name in sorted(entries) if entries[name].is_folder and is_part_of_key(name))


@asynccontextmanager
async def _logged_in(config: StoreConfig) -> AsyncIterator[Exchange]:
    """Log in to an SFTP server. Raises SftpFailure."""
    link = acquire_link(login_of(config), SystemClock())
    try:
        with Exchange(await link.session(is_bulk=False)) as exchange:
            yield exchange
    finally:
        await link.release()
