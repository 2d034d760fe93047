"""Exports the stored documents of one store as plain files: ``documents/{kind}/{name}``, decrypted."""

from __future__ import annotations

import asyncio
from pathlib import Path

from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.disk.atomic_file import replace_file
from threefold.kernel.errors import Damaged, Unavailable
from threefold.kernel.output.progress import Progress
from threefold.recover.folder.writing import disk_errors
from threefold.storage.quorum.documents import is_document_key, open_document
from threefold.storage.quorum.object_keys import DOCUMENTS
from threefold.storage.stores.store import ObjectStore, Unknown, list_keys


async def export_documents(
    store: ObjectStore, keyring: Keyring, to: Path, progress: Progress
) -> tuple[int, dict[str, str]]:
    """Write the store's documents, decrypted, into the folder ``to``, unless they are there already.

    Returns how many of them the folder has, and by key why others were skipped. Raises Unavailable if the store does
    not list them.
    """
    listed = await list_keys(store, DOCUMENTS)
    if listed is None:
        raise Unavailable(f"{store.name} does not list its documents", hint="run the command again to continue")
    keys, exported, skipped = sorted(filter(is_document_key, listed)), 0, {}
    if keys:
        progress.step("eject-documents", "writing the documents", total=len(keys), unit="objects")
    for key in keys:
        if await asyncio.to_thread((to / key).is_file):  # a document never changes
            exported += 1
        elif isinstance(stored := await store.read(key), Unknown):
            skipped[key] = stored.reason
        elif isinstance(stored, bytes):
            try:
                with disk_errors(to):
                    await asyncio.to_thread(_write, to / key, open_document(key, keyring, stored))
                exported += 1
            except Damaged as damage:
                skipped[key] = damage.message
        progress.advance(1)
    return exported, skipped


def _write(path: Path, body: bytes) -> None:
    """Write an exported document atomically, and create its folder if necessary."""
    path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    replace_file(path, body)
