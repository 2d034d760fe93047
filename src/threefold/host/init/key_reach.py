"""Finds out what an access key can do: whether its store still accepts it, and which other systems it reaches."""

from __future__ import annotations

import asyncio
import posixpath
import struct
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from pathlib import PurePosixPath
from typing import Final

from threefold.kernel.clock import SystemClock
from threefold.recover.before.find_systems import search_store
from threefold.storage.quorum.object_keys import FORMAT
from threefold.storage.stores.address import StoreConfig, is_sftp, location_of
from threefold.storage.stores.clients import provider_client
from threefold.storage.stores.failures import failure_of
from threefold.storage.stores.sftp import packets
from threefold.storage.stores.sftp.remote_folder import RemoteFolder, is_part_of_key, read_entries
from threefold.storage.stores.sftp.sftp_address import sftp_address
from threefold.storage.stores.sftp.sftp_failures import LoginRefused, SftpFailure
from threefold.storage.stores.sftp.sftp_session import Exchange
from threefold.storage.stores.sftp.ssh_connection import acquire_link
from threefold.storage.stores.sftp.ssh_login import experience_of, login_of
from threefold.storage.stores.store import Unknown

_TIMEOUT_S: Final = 20.0
_MAX_FOLDERS: Final = 100  # that one search on an SFTP server looks into
_DEPTH: Final = 3


async def is_accepted(config: StoreConfig) -> bool | Unknown:
    """Ask whether a store accepts its key. This is one attempt, because servers ban an address after a few."""
    if is_sftp(config):
        try:
            async with _logged_in(config):
                return True
        except SftpFailure as error:
            is_refused = isinstance(experience_of(login_of(config), SystemClock()).failure, LoginRefused)
            return False if is_refused else error.answer(config.name)

    place = location_of(config)
    client = provider_client(config, place)
    try:
        async with asyncio.timeout(_TIMEOUT_S):
            await client.get_range_async(f"{place.prefix}/{FORMAT}", start=0, length=1)
    except Exception as error:  # noqa: BLE001 - the library has no common class, and `failure_of` reads them all
        failure = failure_of(error)
        if failure.status in {401, 403} and failure.code != "RequestTimeTooSkewed":
            return False
        if not (failure.absent or failure.past_the_end):
            return Unknown(f"{config.name} {failure.reason}")
    return True


def public_key_of(config: StoreConfig) -> str:
    """Return the public half of an SFTP store's key, without a comment; "" for any other login."""
    key = login_of(config).key if is_sftp(config) and config.secret_access_key else None
    return " ".join(key.export_public_key().decode().split()[:2]) if key else ""


async def other_system(config: StoreConfig) -> str:
    """Return the place of another system that the store's key can see; "" if the search has found none."""
    if is_sftp(config):
        with suppress(SftpFailure, struct.error):  # the test of the store reports it
            async with _logged_in(config) as exchange:
                return await _other_folder(exchange, sftp_address(config.name, config.url).folder)
        return ""

    place = location_of(config)
    for parent in PurePosixPath(place.prefix).parents:  # a key may be allowed to list only a part of the bucket
        url = f"{place.scheme}://{PurePosixPath(place.bucket, parent)}"
        for path in (await search_store(replace(config, url=url))).paths:
            if parent / path != PurePosixPath(place.prefix) and path.isprintable():
                return f"{url}/{path}"
    return ""


async def _other_folder(exchange: Exchange, own: str) -> str:
    """Search the user's home folder and the two folders above ``own``, the upper levels first, for a system's log."""
    starts = dict.fromkeys([".", *map(str, PurePosixPath(own).parents[:2])])
    waiting = [(folder, 0) for folder in starts if folder != "/"]
    for _ in range(_MAX_FOLDERS):
        if not waiting:
            break
        path, depth = waiting.pop(0)
        folder = RemoteFolder(path)
        marker, log = await exchange.in_order(packets.stat(folder.marker), packets.stat(folder.path(FORMAT)))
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
