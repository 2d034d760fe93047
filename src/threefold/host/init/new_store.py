"""Reads the store that `threefold store replace S2 URL` puts in the place of another.

The new store gets a name that the log has never had, so that a process with outdated settings notices the change.
"""

from __future__ import annotations

import os
import re
import secrets
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass, field, replace
from itertools import count
from pathlib import Path
from typing import Final
from urllib.parse import unquote, urlsplit

from threefold.host.init.dialogue import Dialogue
from threefold.host.init.for_database.new_folder import served_table
from threefold.host.init.for_database.sftp import names_sftp, sftp_url
from threefold.host.init.for_database.store_choice import DiskStoreChoice, RemoteStoreChoice, placed, store_of
from threefold.host.init.ports import port_problem
from threefold.host.init.settings_change import secret_path
from threefold.kernel import local_files
from threefold.kernel.errors import BadInput
from threefold.settings.home import Home
from threefold.settings.no_credentials import variables_of
from threefold.settings.opened_stores import config_without_login
from threefold.settings.sections.sections import Settings
from threefold.settings.sections.store_section import SECRET_FILES, Store
from threefold.settings.sections.toml_tables import Tables
from threefold.storage.stores.address import StoreConfig
from threefold.storage.stores.sftp.host_keys import fingerprints_of

_FIRST_PORT: Final = 9401
_NEW_SSH_KEY: Final = "ssh-keygen -q -t ed25519 -N '' -C threefold -f store-key"


@dataclass(frozen=True, slots=True)
class NewStore:
    """A store that is not in the settings yet. ``login`` has the secrets that still need a file, by their keys."""

    store: Store
    login: dict[str, str] = field(repr=False)

    def config(self, settings: Settings) -> StoreConfig:
        """Return what opens the store. Raises BadInput, Refused."""
        store = self.store
        login = {key: self.login.get(key) or settings.secret(reference) for key, reference in store.references.items()}
        return replace(
            config_without_login(store, settings.system.name),
            access_key_id=login.get("access_key_id"),
            secret_access_key=login.get(store.kind.secret_key(login)),
            key_passphrase=login.get("key_passphrase"),
            provider=store.provider,
        )

    def written(self, config: Path, settings: Settings, name: str, old: str) -> tuple[Tables, dict[str, str]]:
        """Return its table as the successor ``name`` of ``old``, and its secrets by their paths in the folder."""
        store = self.store
        paths = {key: secret_path(config, f"{name}.{SECRET_FILES[key]}") for key in self.login}
        table = store.model_dump(mode="json", exclude_defaults=True) | {"name": name}
        table |= {key: local_files.reference(path) for key, path in paths.items()}
        if store.folder:
            table["provider"] = f"own-{name}"
        if settings.locks.period and store.kind.is_bucket and not (store.kind.speaks_s3 and store.access_key_id):
            table["lock"] = False
        return table | {"replaces": old}, {paths[key]: secret for key, secret in self.login.items()}


def next_name(used: Iterable[str]) -> str:
    """Return the name that follows the ``used`` ones, such as S4 after S3."""
    numbers = [int(name[1:]) for name in used if re.fullmatch(r"[Ss][0-9]+", name)]
    return f"S{max([3, *numbers]) + 1}"


def is_address_of(store: Store, text: str) -> bool:
    """Decide whether a value of ``--store`` names this store, without asking for anything that it leaves out."""
    address, _, query = text.strip().partition("?")
    values = {key: unquote(value) for key, _, value in (each.partition("=") for each in query.split("&"))}
    if names_sftp(text):
        is_same_key = fingerprints_of(values.get("host_key", store.host_key)) == fingerprints_of(store.host_key)
        with suppress(BadInput):
            return is_same_key and sftp_url(store.name, address) == store.url
    if "://" in text:
        return address.rstrip("/") == store.url.rstrip("/") and values.get("endpoint", store.endpoint) == store.endpoint
    return Path(text).expanduser().resolve() == store.folder


def read_new_store(settings: Settings, old: str, name: str, text: str, dialogue: Dialogue) -> NewStore:
    """Read the store as `init` does, with its questions. Raises BadInput."""
    if not text.strip():
        raise BadInput(
            "the new store's address is empty", hint="give the URL of an SFTP server or a bucket, or a folder"
        )
    if not dialogue.interactive and not any(map(os.environ.get, variables_of(name))):
        # A script knows the name of the old store, but not always that of the new one.
        for own, given in zip(variables_of(name), variables_of(old), strict=True):
            os.environ[own] = os.environ.get(given, "")
    if dialogue.interactive and names_sftp(text):
        dialogue.say(_key_advice(settings, old))
    home = Home(settings.folder, settings)
    disks = [DiskStoreChoice(each.name, home.disk(each)) for each in home.local_stores if each.name not in {old, name}]
    choice = placed(store_of(name, text, disks, settings.folder, dialogue), dialogue)
    return _remote(settings, choice) if isinstance(choice, RemoteStoreChoice) else _served(home, choice)


def _key_advice(settings: Settings, old: str) -> str:
    """Say where to get an SSH key: after a recovery, the only ones are in the folder of the settings."""
    lines = ["The new server must accept an SSH key or a password. To make a key:", f"  {_NEW_SSH_KEY}"]
    lines += ["Then prepare that server with the line in store-key.pub, as on the manual's page Install."]
    for store in settings.store:
        if store.name != old and store.private_key and store.private_key.startswith("file:"):
            file = settings.path(Path(store.private_key.removeprefix("file:"))).absolute()
            lines += [f"If the server accepts the key of {store.name}, its file is", f"  {file}"]
    return "\n".join(lines)


def _remote(settings: Settings, choice: RemoteStoreChoice) -> NewStore:
    """Collect the secrets that get a file. That includes each variable, because running processes lack it."""
    files = {local_files.secret_reference(file): secret for file, secret in choice.secrets.items()}
    references = choice.store.references
    login = {key: files[reference] for key, reference in references.items() if reference in files}
    login |= {key: settings.secret(reference) for key, reference in references.items() if reference.startswith("env:")}
    return NewStore(choice.store, login)


def _served(home: Home, choice: DiskStoreChoice) -> NewStore:
    """Choose a port and an access key for the storage server of a folder."""
    used = [urlsplit(each.endpoint or "").port or 0 for each in home.local_stores]
    port = next(each for each in count(max(used, default=_FIRST_PORT - 1) + 1) if not port_problem("127.0.0.1", each))
    login = {"access_key_id": secrets.token_hex(10), "secret_access_key": secrets.token_urlsafe(32)}
    return NewStore(Store.model_validate(served_table(choice, port)), login)
