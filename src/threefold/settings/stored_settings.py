"""The copy of threefold.toml in the stores: its format, and how the newest one is found and the next one is written.

    documents/configuration/{number}-{random}    JSON; a document like any other (storage/quorum/documents.py)

Each change is a new document with a higher number. The object key is authenticated with the content, so a store can
neither invent a document nor offer an old one under a new number. It can only hide documents. The reader therefore
asks every store for its newest authentic one, takes the newest of these, and names each store that lacks it.
"""

from __future__ import annotations

import asyncio
import json
import re
from collections.abc import Mapping
from dataclasses import asdict, dataclass, field, fields, replace
from typing import Any, Final

from threefold.kernel.clock import Clock
from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.errors import Damaged
from threefold.storage.quorum.documents import StoredDocuments, open_document
from threefold.storage.quorum.object_keys import DOCUMENTS
from threefold.storage.stores.patience import line_timeout
from threefold.storage.stores.store import ObjectStore, Unknown, Unreadable, list_keys

KIND: Final = "configuration"
_KEY: Final = re.compile(rf"{DOCUMENTS}/{KIND}/([0-9]{{10}})-[0-9a-f]{{8}}")
_MAX_TRIED: Final = 32  # for each store; one store can offer any number of forged objects
_TIMEOUT_S: Final = 20.0


@dataclass(frozen=True, slots=True)
class StoredSettings:
    """One version of the settings. Fields that a reader does not know are ignored."""

    system: str
    tables: dict[str, Any]
    certificates: dict[str, str] = field(default_factory=dict)  # by store: the content of its ca_file
    incarnations: dict[str, str] = field(default_factory=dict)  # by store; they identify one at a new address
    # By file name: the passwords of the included CRM's own database, which listens only on its machine.
    own_secrets: dict[str, str] = field(default_factory=dict, repr=False)
    superuser: str = ""  # the role that initdb has created
    key_id: str = ""  # the master key in force; after a rotation the settings are stored again
    number: int = field(default=0, compare=False)
    at: str = field(default="", compare=False)
    host: str = field(default="", compare=False)


@dataclass(frozen=True, slots=True)
class NewestSettings:
    """What the stores have. A store that is in none of the lists has ``settings``, or no store has any."""

    settings: StoredSettings | None
    silent: tuple[str, ...]
    behind: tuple[str, ...]  # they answer, and have an older version or none
    damaged: tuple[str, ...]  # they list a newer version that does not open


@dataclass(frozen=True, slots=True)
class _OfStore:
    settings: StoredSettings | None = None
    damaged: int = 0  # the highest number that did not open


async def read_newest(stores: Mapping[str, ObjectStore], keyring: Keyring, system: str) -> NewestSettings:
    """Ask each store for its newest settings of this system."""
    answers = await asyncio.gather(*(_newest_of(store, keyring, system) for store in stores.values()))
    known = {name: each for name, each in zip(stores, answers, strict=True) if each is not None}
    found = [each.settings for each in known.values() if each.settings]
    newest = max(found, key=lambda each: (each.number, each.at), default=None)
    number = newest.number if newest else 0
    return NewestSettings(
        newest,
        silent=tuple(name for name in stores if name not in known),
        behind=tuple(name for name, each in known.items() if (each.settings.number if each.settings else 0) < number),
        damaged=tuple(name for name, each in known.items() if each.damaged > number),
    )


async def _newest_of(store: ObjectStore, keyring: Keyring, system: str) -> _OfStore | None:
    """Read from the highest number down, until a document opens. None: the store does not answer."""
    try:
        async with line_timeout(_TIMEOUT_S, requests=2):
            if (keys := await list_keys(store, f"{DOCUMENTS}/{KIND}")) is None:
                return None
            damaged = 0
            for key in sorted(filter(_KEY.fullmatch, keys), reverse=True)[:_MAX_TRIED]:
                body = await store.read(key)
                if isinstance(body, Unknown) and not isinstance(body, Unreadable):
                    return None
                if isinstance(body, bytes) and (settings := _opened(key, body, keyring)) and settings.system == system:
                    return _OfStore(settings, damaged)
                damaged = max(damaged, _number(key))
            return _OfStore(None, damaged)
    except TimeoutError:
        return None


def _opened(key: str, body: bytes, keyring: Keyring) -> StoredSettings | None:
    try:
        record = json.loads(open_document(key, keyring, body))
        known = {each.name: record[each.name] for each in fields(StoredSettings) if each.name in record}
        return replace(StoredSettings(**known), number=_number(key))
    except (Damaged, ValueError, TypeError):
        return None


def _number(key: str) -> int:
    return int(key.rpartition("/")[2].partition("-")[0])


async def put_settings(
    stores: Mapping[str, ObjectStore], keyring: Keyring, clock: Clock, settings: StoredSettings
) -> None:
    """Store a version on two stores or three. Raises Unavailable, StoreReplacedError."""
    name = f"{settings.number:010d}-{clock.new_id()[-8:]}"  # a store cannot occupy it in advance
    await StoredDocuments(stores, keyring, clock, KIND).put(name, json.dumps(asdict(settings), indent=1).encode())
