"""Reads the values of ``--store``: a bucket's URL with the keys of [[store]] as its query, or a folder.

sftp.py reads the address of an SFTP server.

The short URL of a bucket leaves out the region at AWS, and the storage account at Azure. A service does not have the
shell's variables, so `init` writes these values into the settings.
"""

from __future__ import annotations

import os
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Final
from urllib.parse import unquote, urlsplit

from pydantic import ValidationError

from threefold.host.init.create import STORES
from threefold.host.init.for_database.dialogue import Dialogue
from threefold.host.init.for_database.sftp import names_sftp, refuse_unknown_keys, sftp_store
from threefold.kernel import local_files
from threefold.kernel.errors import BadInput
from threefold.kernel.parsing import text_file
from threefold.settings.sections.store_section import Store, has_private_address, problem_in
from threefold.storage.stores.address import StoreConfig, location_of, region_of, shares_objects
from threefold.storage.stores.redirect import REGION_NAME, bucket_region

_PROVIDERS: Final = {"s3": "aws", "gs": "google", "az": "azure"}
_CREDENTIALS: Final = {"access_key_id": "key", "secret_access_key": "secret"}  # and the ending of their files
_OPTIONS: Final = ("endpoint", "region", "provider", "ca_file", "allow_http", "at_site", *_CREDENTIALS)
_IDENTITY: Final = "[this machine's identity]"
_ANSWERS: Final = {"y": True, "yes": True, "n": False, "no": False}

GOOGLE_KEY_ADVICE: Final = (
    "Outside Google Cloud, the bucket needs a service account's key. Newer organisations must first allow such keys: "
    "docs/howto/stores/google.md"
)


@dataclass(frozen=True, slots=True)
class RemoteStoreChoice:
    """A store elsewhere. ``secrets``: the files to write into secrets/, by name."""

    store: Store
    secrets: dict[str, str] = field(repr=False)


@dataclass(frozen=True, slots=True)
class DiskStoreChoice:
    """A store that `threefold up` serves. ``folder``: None for the default, storage/NAME."""

    name: str
    folder: Path | None = None


def stores_of(given: Sequence[str], home: Path, dialogue: Dialogue) -> list[RemoteStoreChoice | DiskStoreChoice]:
    """Three stores. Raises BadInput."""
    if len(given) > len(STORES) or (0 < len(given) < len(STORES) and not dialogue.interactive):
        raise BadInput(
            f"three stores are needed, not {len(given)}",
            hint="give --store three times, or omit it for three storage servers on this machine",
        )
    if len(given) < len(STORES):
        dialogue.say(
            "A store is s3://BUCKET/PREFIX, gs://..., az://..., sftp://USER@HOST/PATH or a folder on this machine."
        )
    found: list[RemoteStoreChoice | DiskStoreChoice] = []
    for number, name in enumerate(STORES):
        if number >= len(given):
            found.append(_asked(name, found, home, dialogue))
        elif given[number].strip():
            found.append(store_of(name, given[number], found, home, dialogue))
        else:
            raise BadInput(f"store {name} is empty", hint="give a bucket's URL or a folder")
    return [placed(each, dialogue) for each in found]


def placed(chosen: RemoteStoreChoice | DiskStoreChoice, dialogue: Dialogue) -> RemoteStoreChoice | DiskStoreChoice:
    """Ask where a store is, unless its URL says so. A folder is always at the site."""
    if isinstance(chosen, DiskStoreChoice) or chosen.store.at_site is not None or not dialogue.interactive:
        return chosen
    store = chosen.store
    default, shown = ("y", "Y/n") if has_private_address(store) else ("n", "y/N")
    dialogue.say(f"{store.name} is {store.endpoint or store.url}")
    question = f"Is {store.name} at the database's site? [{shown}]"
    while (answer := dialogue.ask(question).lower() or default) not in _ANSWERS:
        dialogue.say("Answer y if one fire or theft could take both, or else n.")
    return replace(chosen, store=store.model_copy(update={"at_site": _ANSWERS[answer]}))


def _asked(
    name: str, earlier: Sequence[RemoteStoreChoice | DiskStoreChoice], home: Path, dialogue: Dialogue
) -> RemoteStoreChoice | DiskStoreChoice:
    """Asks until the answer is usable. The default always is."""
    while True:
        try:
            answer = dialogue.ask(f"Store {name} [{home / local_files.STORAGE / name}]")
            return store_of(name, answer, earlier, home, dialogue)
        except BadInput as error:
            dialogue.say("; ".join(filter(None, (error.message, error.hint))))


def store_of(
    name: str, text: str, earlier: Sequence[RemoteStoreChoice | DiskStoreChoice], home: Path, dialogue: Dialogue
) -> RemoteStoreChoice | DiskStoreChoice:
    """Read one store, which must differ from the ``earlier`` ones. Raises BadInput."""
    store: RemoteStoreChoice | DiskStoreChoice
    if names_sftp(text):
        store = RemoteStoreChoice(*sftp_store(name, text, dialogue))
    elif "://" in text:
        store = bucket_of(name, text.strip(), dialogue)
    else:
        store = _disk(name, text, home)
    for other in earlier:
        _refuse_shared(other, store)
    return store


def _disk(name: str, text: str, home: Path) -> DiskStoreChoice:
    if not text:
        return DiskStoreChoice(name)
    if text.partition(":")[0].lower() in _PROVIDERS:
        raise BadInput(f"invalid URL of store {name}", hint="write s3://BUCKET/PREFIX, gs://... or az://...")
    folder = Path(text).expanduser().resolve()
    if overlap(folder, home):
        raise BadInput(f"the folder of store {name} overlaps {home}", hint="name a folder outside of it")
    try:
        used = folder.exists() and any(each.name != "lost+found" for each in folder.iterdir())
    except OSError as error:
        raise text_file.cannot_read(folder, error, "a store needs a new or empty folder") from None
    if used:
        raise BadInput(f"{folder} is not empty", hint=f"store {name} needs a new or empty folder")
    parent = next(each for each in (folder, *folder.parents) if os.path.lexists(each))
    if not parent.is_dir() or not os.access(parent, os.W_OK | os.X_OK):
        reason = "cannot be written" if parent.is_dir() else "is not a folder"
        hint = "choose a folder where you may write"
        raise BadInput(f"cannot create a store in {folder}: {parent} {reason}", hint=hint)
    return DiskStoreChoice(name, folder)


def overlap(one: Path, other: Path) -> bool:
    """Whether one of two resolved paths is the other or contains it."""
    return one.is_relative_to(other) or other.is_relative_to(one)


def bucket_of(name: str, text: str, dialogue: Dialogue) -> RemoteStoreChoice:
    """Read a bucket's URL and its credentials. No error quotes the URL, which can contain a secret."""
    url, _, query = text.partition("?")
    scheme = url.partition(":")[0]
    keep_secret = f"set {name}_KEY and {name}_SECRET, or add secret_access_key=file:PATH or env:NAME to its query"
    if scheme not in _PROVIDERS:
        hint = (
            "write s3://BUCKET/PREFIX, gs://..., az://... or sftp://USER@HOST/PATH; for another server of S3 add "
            "?endpoint=https://HOST"
        )
        raise BadInput(f"invalid URL of store {name}", hint=hint)
    values = {key: unquote(value) for key, _, value in (each.partition("=") for each in query.split("&") if each)}
    if "@" in url + values.get("endpoint", "") or not _is_reference(values.get("secret_access_key", "env:")):
        raise BadInput(f"the URL of store {name} contains a secret", hint=keep_secret)
    refuse_unknown_keys(name, values, _OPTIONS)
    if scheme == "s3" and not values.keys() & {"endpoint", "region"}:
        values["endpoint"] = dialogue.ask(f"{name}: endpoint, such as https://HOST [AWS]")
        default = "us-east-1" if values["endpoint"] else "ask AWS"
        values["region"] = dialogue.ask(f"{name}: region [{default}]")
    secrets = _credentials(name, scheme, values, dialogue)
    if values.get("ca_file"):
        values["ca_file"] = str(Path(values["ca_file"]).expanduser().absolute())
    try:
        store = Store.model_validate({"name": name, "url": url} | {key: each for key, each in values.items() if each})
    except ValidationError as error:
        hint = "" if error.errors()[0]["loc"] else keep_secret
        raise BadInput(f"invalid store {name}: {problem_in(error)}", hint=hint) from None
    location_of(_config(store))
    if scheme == "s3" and not store.endpoint and not store.region:
        store = store.model_copy(update={"region": aws_region(_config(store))})
    provider = store.provider or urlsplit(store.endpoint or "").hostname or _PROVIDERS[scheme]
    return RemoteStoreChoice(store.model_copy(update={"provider": provider}), secrets)


def _credentials(name: str, scheme: str, values: dict[str, str], dialogue: Dialogue) -> dict[str, str]:
    """Make the credentials in ``values`` references, and return the new files that these name."""
    secrets = {}
    for key in ("secret_access_key",) if scheme == "gs" else _CREDENTIALS:
        ending = _CREDENTIALS[key]
        value = values.get(key, "")
        if _is_reference(value):
            values[key] = f"file:{Path(value[5:]).expanduser().absolute()}" if value.startswith("file:") else value
            continue
        value = value or os.environ.get(f"{name}_{ending}".upper().replace("-", "_"), "")
        if not value and key == "access_key_id":
            value = _asked_key_id(name, scheme, dialogue)
        elif not value and (scheme == "gs" or values.get("access_key_id")):
            value = _asked_secret(name, scheme, dialogue)
        if value:
            secrets[f"{name}.{ending}"], values[key] = value.strip(), local_files.secret_reference(f"{name}.{ending}")
    return secrets


def _asked_key_id(name: str, scheme: str, dialogue: Dialogue) -> str:
    return azure_account(name, dialogue) if scheme == "az" else dialogue.ask(f"{name}: access key id {_IDENTITY}")


def _asked_secret(name: str, scheme: str, dialogue: Dialogue) -> str:
    if scheme == "gs":
        dialogue.say(GOOGLE_KEY_ADVICE)
        file = dialogue.ask(f"{name}: file with the service account's key {_IDENTITY}")
        return file and text_file.read_text(Path(file).expanduser())
    question = f"account key {_IDENTITY}" if scheme == "az" else "secret access key"
    return dialogue.ask(f"{name}: {question}", secret=True)


def _is_reference(text: str) -> bool:
    return text.startswith(("env:", "file:"))


def _config(store: Store) -> StoreConfig:
    return StoreConfig(name=store.name, url=store.url, endpoint=store.endpoint, region=store.region)


def _refuse_shared(one: RemoteStoreChoice | DiskStoreChoice, other: RemoteStoreChoice | DiskStoreChoice) -> None:
    if isinstance(one, RemoteStoreChoice) and isinstance(other, RemoteStoreChoice):
        a, b = _config(one.store), _config(other.store)
        # At Azure, the account is a part of the location, and it is known only by reference.
        names, shared = (a.name, b.name), not a.url.startswith("az:") and shares_objects(a, b)
    elif isinstance(one, DiskStoreChoice) and isinstance(other, DiskStoreChoice) and one.folder and other.folder:
        names, shared = (one.name, other.name), overlap(one.folder, other.folder)
    else:
        return
    if shared:
        raise BadInput(
            f"stores {' and '.join(names)} have the same location, which would hold both copies",
            hint="give each store its own bucket or disk",
        )


def aws_region(config: StoreConfig) -> str:
    """Ask AWS for the bucket's region. Without an answer, return that of the environment, or else us-east-1."""
    named = (os.environ.get(name, "").strip() for name in ("AWS_REGION", "AWS_DEFAULT_REGION"))
    guess = replace(config, region=next(filter(REGION_NAME.fullmatch, named), ""))
    return bucket_region(guess) or region_of(guess)


def azure_account(name: str, dialogue: Dialogue) -> str:
    """Return the storage account, which also a managed identity needs. It is "" only without a terminal."""
    default = os.environ.get("AZURE_STORAGE_ACCOUNT_NAME") or os.environ.get("AZURE_STORAGE_ACCOUNT", "")
    question = f"{name}: storage account" + (f" [{default}]" if default else "")
    while True:
        account = dialogue.ask(question) or default
        if account or not dialogue.interactive:
            return account
        dialogue.say("The account is required. It begins the container's address: ACCOUNT.blob.core.windows.net")
