"""The copy of threefold.toml in the stores: its content, its format, and how it is found and written.

    documents/configuration/{number}-{random}    JSON; a document like any other (storage/quorum/documents.py)

Each change is a new document with a higher number. The object key is authenticated with the content, so a store can
neither invent a document nor offer an old one under a new number. It can only hide documents. The reader therefore
asks every store for its newest authentic one, takes the newest of these, and names each store that lacks it.

The copy has the values of the file and the environment, without secrets. A holder of the master key and one store must
not gain the other two. So the copy has references, and never what they refer to. It has no comments. A value that
contains an access key all the same, such as a drill's command, is replaced by `WITHHELD`, and so is a value with a
password in a URL, and the address of a phone.
"""

from __future__ import annotations

import asyncio
import json
import os
import re
from base64 import b64encode, urlsafe_b64encode
from collections.abc import Collection, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final
from urllib.parse import unquote

import psycopg
from psycopg.conninfo import conninfo_to_dict, make_conninfo
from pydantic_settings import EnvSettingsSource

from threefold.kernel.clock import Clock
from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.errors import Damaged, ThreefoldError
from threefold.kernel.parsing.json_records import dump_record, load_record
from threefold.kernel.store_kinds import kind_of
from threefold.settings.sections.alerts_section import REFERENCE_PREFIXES
from threefold.settings.sections.sections import Settings
from threefold.settings.sections.toml_tables import Tables, with_keys_switched_on
from threefold.storage.quorum.documents import StoredDocuments, open_document
from threefold.storage.quorum.object_keys import DOCUMENTS
from threefold.storage.stores.store import ObjectStore, Unknown, Unreadable, list_keys
from threefold.storage.stores.time_limits import line_timeout

WITHHELD: Final = "(not stored: it contains a secret)"
_DSN_SECRETS: Final = ("password", "secret", "scram_")  # parts of the names of libpq's keywords
_SECRET_VARIABLES: Final = re.compile(r"THREEFOLD_PASSPHRASE|(AWS|AZURE|GOOGLE)_.*(KEY|KEY_ID|SECRET|TOKEN)")
_LOGIN_IN_URL: Final = re.compile(r"://[^/@\s]*:[^/@\s]*@")
_QUOTING: Final = re.compile(r"""[\s\\'"]""")
# A shorter key id is a name such as "backup", which other values contain by chance. It opens nothing by itself.
_MIN_KEY_ID: Final = 16
_MIN_SECRET: Final = 4

KIND: Final = "configuration"
_KEY: Final = re.compile(rf"{DOCUMENTS}/{KIND}/([0-9]{{10}})-[0-9a-f]{{8}}")
_MAX_TRIED: Final = 32  # for each store; one store can offer any number of forged objects
_TIMEOUT_S: Final = 20.0


def storable_tables(text: str, settings: Settings, secrets: Collection[str]) -> Tables:
    """The tables of the file's ``text`` with the environment's values, and without any of ``secrets``."""
    tables = _merged(with_keys_switched_on(text), EnvSettingsSource(Settings)())
    tables = json.loads(json.dumps({name: each for name, each in tables.items() if name != "folder"}, default=str))
    for files in tables.get("files", ()):
        if "://" not in (path := files.get("path", "")) and path:
            files["path"] = str(settings.path(Path(path)))  # the new folder is somewhere else
    spellings = {spelling for secret in secrets for spelling in _spellings(secret)}
    return dict(_without_secrets(tables, "", spellings))


def without_access_keys(text: str, settings: Settings) -> str:
    """Return the text, or `WITHHELD` if it contains an access key. Raises BadInput, Refused."""
    spellings = {spelling for secret in secrets_of(settings) for spelling in _spellings(secret)}
    return WITHHELD if _has_secret(text, spellings) else text


def secrets_of(settings: Settings) -> set[str]:
    """Read the access keys of the stores and buckets, and those of the environment. Raises BadInput, Refused."""
    found = {value for name, value in os.environ.items() if _SECRET_VARIABLES.fullmatch(name)}
    for store in settings.store:
        found |= _keys(settings, store.url, store.access_key_id, store.secret)
        found |= _keys(settings, store.url, None, store.key_passphrase)
    for files in settings.files:
        with suppress(ThreefoldError):  # only the host of its agent needs them
            found |= _keys(settings, files.path, files.access_key_id, files.secret_access_key)
    return {each for each in found if len(each) >= _MIN_SECRET}


def _keys(settings: Settings, url: str, key_id: str | None, secret: str | None) -> set[str]:
    if secret is None or not settings.secret_bytes(secret).strip():
        return set()
    found = {text := settings.secret(secret)}
    with suppress(ValueError, TypeError, KeyError, AttributeError):  # a service account of Google
        found |= {line for line in json.loads(text)["private_key"].splitlines() if len(line) >= _MIN_KEY_ID}
    # At Azure, the id is the storage account, which is a part of the address.
    if key_id and not kind_of(url).has_account and len(text := settings.secret(key_id)) >= _MIN_KEY_ID:
        found.add(text)
    return found


def _spellings(secret: str) -> Iterator[str]:
    """The secret as it is, in hexadecimal, and as a part of base64 text, such as an Authorization header."""
    data = secret.encode(errors="replace")
    yield from filter(None, (_QUOTING.sub("", secret), data.hex(), data.hex().upper()))
    for start in range(3):
        whole_groups = data[start:][: (len(data) - start) // 3 * 3]
        if len(whole_groups) >= 2 * 3:
            yield from (b64encode(whole_groups).decode(), urlsafe_b64encode(whole_groups).decode())


def _without_secrets(value: Any, key: str, spellings: Collection[str]) -> Any:
    if isinstance(value, dict):
        kept = {name: each for name, each in value.items() if each is not None and not _has_secret(name, spellings)}
        return {name: _without_secrets(each, name, spellings) for name, each in kept.items()}
    if isinstance(value, list):
        return [_without_secrets(each, key, spellings) for each in value]
    if not isinstance(value, str):
        return value
    if key == "phone" and not value.startswith(REFERENCE_PREFIXES):
        return WITHHELD
    text = _without_dsn_secrets(value) if key == "dsn" else value
    return WITHHELD if _has_secret(text, spellings) or _LOGIN_IN_URL.search(text) else text


def _has_secret(text: str, spellings: Collection[str]) -> bool:
    forms = {_QUOTING.sub("", each) for each in (text, unquote(text), unquote(unquote(text)))}
    return any(spelling in form for spelling in spellings for form in forms)


def _without_dsn_secrets(dsn: str) -> str:
    try:
        parameters = conninfo_to_dict(dsn)
    except psycopg.Error:
        return WITHHELD
    kept = {name: each for name, each in parameters.items() if not any(part in name for part in _DSN_SECRETS)}
    return dsn if kept == parameters else make_conninfo("", **kept)


def _merged(tables: Tables, overrides: Tables) -> Tables:
    merged = dict(tables)
    for key, value in overrides.items():
        both_tables = isinstance(value, dict) and isinstance(merged.get(key), dict)
        merged[key] = _merged(merged[key], value) if both_tables else value
    return merged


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
        return load_record(StoredSettings, open_document(key, keyring, body), number=_number(key))
    except (Damaged, ValueError):
        return None


def _number(key: str) -> int:
    return int(key.rpartition("/")[2].partition("-")[0])


async def put_settings(
    stores: Mapping[str, ObjectStore], keyring: Keyring, clock: Clock, settings: StoredSettings
) -> None:
    """Store a version on two stores or three. Raises Unavailable, StoreReplacedError."""
    name = f"{settings.number:010d}-{clock.new_id()[-8:]}"  # a store cannot occupy it in advance
    await StoredDocuments(stores, keyring, clock, KIND).put(name, dump_record(settings, indent=1))
