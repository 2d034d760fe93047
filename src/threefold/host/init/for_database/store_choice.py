"""Reads the values of ``--store``: a store's URL with the keys of [[store]] as its query, or a folder.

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
from urllib.parse import unquote

from pydantic import ValidationError

from threefold.host.init.create import STORES
from threefold.host.init.dialogue import Dialogue
from threefold.host.init.for_database.sftp import absolute_reference, names_sftp, refuse_unknown_keys, sftp_store
from threefold.kernel import local_files
from threefold.kernel.errors import BadInput
from threefold.kernel.parsing import text_file
from threefold.kernel.store_kinds import BUCKET_SCHEMES, STORE_KINDS, Credential, StoreKind, option_forms
from threefold.settings.no_credentials import variable_of
from threefold.settings.opened_stores import config_without_login
from threefold.settings.sections.alerts_section import REFERENCE_PREFIXES
from threefold.settings.sections.store_section import Store, has_private_address, problem_in
from threefold.storage.stores.address import StoreConfig, location_of, region_of, shares_objects
from threefold.storage.stores.redirect import REGION_NAME, bucket_region

_ANSWERS: Final = {"y": True, "yes": True, "n": False, "no": False}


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
        dialogue.say(f"A store is {option_forms('a folder on this machine')}.")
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
    store = remote_store(name, text, dialogue) or _disk(name, text, home)
    for other in earlier:
        _refuse_shared(other, store)
    return store


def remote_store(name: str, text: str, dialogue: Dialogue, *, needs_login: bool = True) -> RemoteStoreChoice | None:
    """Read a store elsewhere, or return None if the text names a folder. Raises BadInput.

    Without ``needs_login``, an SFTP store without a key or password is accepted.
    """
    if names_sftp(text):
        return RemoteStoreChoice(*sftp_store(name, text, dialogue, needs_login=needs_login))
    if "://" in text:
        return store_at_url(name, text.strip(), dialogue)
    if text.partition(":")[0].lower() in BUCKET_SCHEMES:
        raise BadInput(f"invalid URL of store {name}", hint=f"write {option_forms(only_buckets=True)}")
    return None


def _disk(name: str, text: str, home: Path) -> DiskStoreChoice:
    if not text:
        return DiskStoreChoice(name)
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


def store_at_url(name: str, text: str, dialogue: Dialogue) -> RemoteStoreChoice:
    """Read a store's URL, and the credentials that its kind lists. No error quotes the URL, which can have a secret."""
    url, _, query = text.partition("?")
    kind = STORE_KINDS.get(url.partition(":")[0])
    if kind is None:
        hint = f"write {option_forms()}; for another server of S3 add ?endpoint=https://HOST"
        raise BadInput(f"invalid URL of store {name}", hint=hint)

    values = {key: unquote(value) for key, _, value in (each.partition("=") for each in query.split("&") if each)}
    keep_secret = f"set {name}_KEY and {name}_SECRET, or add {kind.secret_key(())}=file:PATH or env:NAME to its query"
    given_secrets = [values[each.key] for each in kind.credentials if each.role != "id" and each.key in values]
    has_login = "@" in values.get("endpoint", "") or (kind.is_bucket and "@" in url)
    if has_login or not all(each.startswith(REFERENCE_PREFIXES) for each in given_secrets):
        raise BadInput(f"the URL of store {name} contains a secret", hint=keep_secret)
    refuse_unknown_keys(name, values, kind.query_keys)

    if kind.speaks_s3 and not values.keys() & {"endpoint", "region"}:
        values["endpoint"] = dialogue.ask(f"{name}: endpoint, such as https://HOST [AWS]")
        default = "us-east-1" if values["endpoint"] else "ask AWS"
        values["region"] = dialogue.ask(f"{name}: region [{default}]")
    secrets = _credentials(name, kind, values, dialogue)
    if values.get("ca_file"):
        values["ca_file"] = str(Path(values["ca_file"]).expanduser().absolute())
    try:
        store = Store.model_validate({"name": name, "url": url} | {key: each for key, each in values.items() if each})
    except ValidationError as error:
        hint = "" if error.errors()[0]["loc"] else keep_secret
        raise BadInput(f"invalid store {name}: {problem_in(error)}", hint=hint) from None

    config = config_without_login(store)
    location_of(config)
    if kind.speaks_s3 and not store.endpoint and not store.region:
        store = store.model_copy(update={"region": aws_region(replace(config, ca_file=None))})
    provider = store.provider or store.host or kind.provider
    return RemoteStoreChoice(store.model_copy(update={"provider": provider}), secrets)


def _credentials(name: str, kind: StoreKind, values: dict[str, str], dialogue: Dialogue) -> dict[str, str]:
    """Make the credentials in ``values`` references, and return the new files that these name."""
    secrets = {}
    first = kind.credentials[0]
    for credential in kind.credentials:
        key = credential.key
        value = values.get(key, "")
        if value.startswith(REFERENCE_PREFIXES):
            values[key] = absolute_reference(value)
            continue
        value = value or os.environ.get(variable_of(name, credential), "")
        # Without the first part of the login, the store is opened with the machine's identity.
        if not value and (credential is first or values.get(first.key)):
            value = asked_credential(name, credential, dialogue)
        if value:
            file = f"{name}.{credential.file_ending}"
            secrets[file] = value.strip()
            values[key] = local_files.secret_reference(file)
    return secrets


def asked_credential(name: str, credential: Credential, dialogue: Dialogue) -> str:
    """Ask for one part of a login. A required one is "" only without a terminal."""
    default = next(filter(None, map(os.environ.get, credential.default_variables)), "")
    question = f"{name}: {credential.question}" + (f" [{default}]" if default else "")
    is_hidden = credential.role != "id" and not credential.is_file
    if credential.advice:
        dialogue.say(credential.advice)
    while not (answer := dialogue.ask(question, secret=is_hidden) or default):
        if not (credential.if_missing and dialogue.interactive):
            return ""
        dialogue.say(credential.if_missing)
    return text_file.read_text(Path(answer).expanduser()) if credential.is_file else answer


def _refuse_shared(one: RemoteStoreChoice | DiskStoreChoice, other: RemoteStoreChoice | DiskStoreChoice) -> None:
    if isinstance(one, RemoteStoreChoice) and isinstance(other, RemoteStoreChoice):
        a, b = config_without_login(one.store), config_without_login(other.store)
        # At Azure, the account is a part of the location, and it is known only by reference.
        names, shared = (a.name, b.name), not a.kind.has_account and shares_objects(a, b)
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
