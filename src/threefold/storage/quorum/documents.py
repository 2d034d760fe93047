"""Stored documents: drill reports, the plan, the timelines of incidents and the log of call switches.

    documents/{kind}/{name}    created once, on two stores or three: a Zstandard frame, encrypted (purpose "document")

The object key is the associated data, so a copy under another name is rejected. document_procedures.py has the safety
argument. Scrub, repair, filling and the replacement of a store treat documents like the log. Prune removes only
outdated settings of the primary (upkeep/prune/replay_needs.py).
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from functools import partial
from typing import Final

import zstandard

from threefold.kernel.clock import Clock
from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.crypto.sealed_document import nonce_from, open_object, seal_object
from threefold.kernel.errors import BadInput, Damaged
from threefold.storage.quorum.constants import QUORUM
from threefold.storage.quorum.document_procedures import create_document, list_documents, read_document
from threefold.storage.quorum.driver import Driver
from threefold.storage.quorum.object_keys import DOCUMENTS
from threefold.storage.stores.fan_out import answers_before_deadline
from threefold.storage.stores.store import ObjectStore

MAX_BODY_BYTES: Final = 64 * 1024 * 1024
_PURPOSE: Final = "document"
_TIMEOUT_S: Final = 30.0
_MAX_NAME_LENGTH: Final = 200
_PART: Final = r"[A-Za-z0-9_][A-Za-z0-9_.:+-]*"
_NAME: Final = re.compile(rf"{_PART}(/{_PART})*")


class StoredDocuments:
    """Stores, lists, reads and removes the documents of one kind, such as "drills".

    A document's name has letters, digits, ``_.:+-``, and ``/`` between its parts.
    """

    def __init__(self, stores: Mapping[str, ObjectStore], keyring: Keyring, clock: Clock, kind: str) -> None:
        """Prepare access to the documents under the key prefix of ``kind``, without sending a request."""
        self._stores = stores
        self._names = tuple(stores)
        self._keyring = keyring
        self._clock = clock
        self._prefix = f"{DOCUMENTS}/{kind}"
        self._driver = Driver(stores, clock)

    async def put(self, name: str, body: bytes, *, for_all_key_files: bool = False) -> bytes:
        """Store a document on two stores, and return the body that the name has: another writer's if that was first.

        With ``for_all_key_files``, it is encrypted with the first master key, which an outdated key file has too.

        Raises Unavailable if the outcome is unknown: the document may still appear, and a retry is safe. Raises
        StoreReplacedError if the stores must be opened again, Damaged if damaged copies occupy the name.
        """
        if len(body) > MAX_BODY_BYTES:
            raise BadInput(f"the document {name} is larger than {MAX_BODY_BYTES >> 20} MiB")
        key = self._key(name)
        keyring = Keyring(self._keyring.masters()[0]) if for_all_key_files else self._keyring
        sealed = seal_object(zstandard.compress(body), _PURPOSE, key, keyring, nonce_from(self._clock.new_id()))
        procedure = create_document(self._names, key, sealed, partial(open_document, key, self._keyring), self._keyring)
        return await self._driver.run(procedure, timeout_s=_TIMEOUT_S)

    async def names(self, *, at_least: int = QUORUM) -> list[str]:
        """Return the names of the documents that any store lists, sorted.

        If two stores answer, the names include every document that `put` confirmed. Raises Unavailable if fewer than
        ``at_least`` stores answer, and StoreReplacedError if the stores must be opened again.
        """
        procedure = list_documents(self._names, self._prefix, at_least, self._keyring)
        keys = await self._driver.run(procedure, timeout_s=_TIMEOUT_S)
        return sorted(name for key in keys if _is_name(name := key.removeprefix(f"{self._prefix}/")))

    async def read(self, name: str, *, hurried: bool = False) -> bytes | None:
        """Return the body of a document, for which one intact copy is enough.

        Returns None if two stores do not have the document and none shows it. Raises Unavailable if that is unknown,
        and Damaged if there are only damaged copies. With ``hurried``, a third store that hangs is not waited for.
        """
        key = self._key(name)
        procedure = read_document(self._names, key, partial(open_document, key, self._keyring), hurried=hurried)
        return await self._driver.run(procedure, timeout_s=_TIMEOUT_S)

    async def remove(self, *names: str) -> bool:
        """Delete documents, and return whether every store did so. Never use a removed name for another body.

        A store keeps its copy if it is away, has a retention lock on it, or the credentials may not delete. The name is
        then still listed and can be read, and the caller removes it again later.
        """
        keys = [self._key(name) for name in names]
        if not keys:
            return True
        answers = await answers_before_deadline(self._stores, lambda store: store.delete(keys), _TIMEOUT_S)
        return len(answers) == len(self._stores) and all(answer is None for answer in answers.values())

    def _key(self, name: str) -> str:
        """Return the object key of the document with this name. Raises BadInput for an invalid name."""
        if not _is_name(name):
            raise BadInput(f"invalid name of a document: {name[:_MAX_NAME_LENGTH]!r}")
        return f"{self._prefix}/{name}"


def is_document_key(key: str) -> bool:
    """Decide whether `StoredDocuments` can have written this key. Such a key is also safe as a relative path."""
    prefix, _, rest = key.partition("/")
    return prefix == DOCUMENTS and _is_name(rest.partition("/")[0]) and _is_name(rest.partition("/")[2])


def _is_name(name: str) -> bool:
    """Decide whether ``name`` has the characters and the length that a document's name may have."""
    return len(name) <= _MAX_NAME_LENGTH and _NAME.fullmatch(name) is not None


def open_document(key: str, keyring: Keyring, stored: bytes) -> bytes:
    """Decrypt and decompress the stored object ``key``, and return the document's body.

    Raises Damaged, also if the object belongs to another key.
    """
    try:
        return zstandard.decompress(open_object(stored, _PURPOSE, key, keyring))
    except zstandard.ZstdError as error:
        raise Damaged(f"{key} is invalid", hint="another version of threefold may have written it") from error
