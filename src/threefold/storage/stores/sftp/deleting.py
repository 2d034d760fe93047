"""Deletes objects durably, and with them the folders that become empty."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Final

from threefold.storage.stores.sftp import packets
from threefold.storage.stores.sftp.failures import require
from threefold.storage.stores.sftp.folder import Folder, require_synced
from threefold.storage.stores.sftp.packets import Reply
from threefold.storage.stores.sftp.session import Exchange, Session

_MAX_KEYS: Final = 500  # in one round trip
_MAX_FOLDERS: Final = 8  # open at a time


async def delete_objects(session: Session, folder: Folder, keys: Sequence[str]) -> None:
    """Delete the objects that exist. If one cannot be deleted, the others are tried before SftpFailure is raised."""
    refusals: list[tuple[str, Reply]] = []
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


async def _delete_batch(exchange: Exchange, folder: Folder, keys: Sequence[str]) -> list[tuple[str, Reply]]:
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
