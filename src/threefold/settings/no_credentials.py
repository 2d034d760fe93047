"""A store whose access key was not given: `init --from-stores` leaves the files of its key empty.

Such a store gets no request, also none with the machine's own identity. Every answer is "unknown" (invariant 7).
"""

from __future__ import annotations

import os
import re
import shlex
from contextlib import suppress
from pathlib import Path
from typing import Final
from urllib.parse import quote

from threefold.kernel import local_files
from threefold.kernel.errors import ThreefoldError
from threefold.kernel.output.notes import StoreAway
from threefold.kernel.output.remedy import Command
from threefold.kernel.store_kinds import Credential, kind_of
from threefold.settings.sections.sections import Settings
from threefold.settings.sections.store_section import Store
from threefold.storage.quorum.store_status import NO_CREDENTIALS
from threefold.storage.stores.address import StoreConfig
from threefold.storage.stores.environment import EXPECTED_IDENTITY, identity_of
from threefold.storage.stores.store import RefusingStore, Unknown

UNKNOWN_BUCKET: Final = "s3://address-unknown"  # the url of a store that the log of an earlier release does not name


def lacks_credentials(settings: Settings, store: Store) -> bool:
    """Decide whether the file of a store's secret is empty, or was deleted at the end of the store's replacement."""
    reference = store.secret or ""
    if not reference.startswith("file:"):
        return False
    if any(each.replaces == store.name for each in settings.store) and _is_unset(settings, reference):
        return True
    with suppress(ThreefoldError):  # a missing file is an error of its own
        return not settings.secret_bytes(reference).strip()
    return False


def keys_to_enter(settings: Settings, store: Store) -> dict[str, str]:
    """Return the references of a replacing store that lead to nothing yet, for which `store replace` asks."""
    if not store.replaces or store.is_served_here:
        return {}
    return {key: reference for key, reference in store.references.items() if _is_unset(settings, reference)}


def _is_unset(settings: Settings, reference: str) -> bool:
    kind, _, name = reference.partition(":")
    if kind == "env":
        return name not in os.environ
    with suppress(OSError):  # this user may not look, which is reported where the secret is read
        return bool(re.fullmatch(rf"{local_files.SECRETS}/[\w.-]+", name)) and not (settings.folder / name).exists()
    return False


def key_variables(url: str, key_id: str | None, secret: str | None, passphrase: str | None = None) -> set[str]:
    """Return the environment variables that can hold the key of a store with these settings."""
    named = {each.removeprefix("env:") for each in (key_id, secret, passphrase) if each and each.startswith("env:")}
    return named if secret else named.union(kind_of(url).identity_variables)


def missing_identity(config: StoreConfig) -> str:
    """Return a hint if a client would ask a cloud's metadata service only because its key is missing, or else "".

    That is so in a service that was installed with a key. An endpoint is no such sign: it can be a gateway to AWS.
    """
    if config.secret_access_key is not None or identity_of(config.kind):
        return ""
    if expected := sorted(config.kind.identity_variables.intersection(os.environ.get(EXPECTED_IDENTITY, "").split())):
        return f"write {' and '.join(expected)} into threefold.env, or run `threefold service install` again"
    return ""


def variables_of(name: str) -> tuple[str, str]:
    """The environment variables from which `threefold init` reads the key of the store with this name."""
    prefix = name.upper().replace("-", "_")
    return f"{prefix}_KEY", f"{prefix}_SECRET"


def variable_of(name: str, credential: Credential) -> str:
    """Return the one of `variables_of` that holds this part of the login."""
    key, secret = variables_of(name)
    return key if credential.variable == "KEY" else secret


def store_argument(store: Store, *, ca_file: str = "") -> str:
    """The value of ``--store`` for this store. It has no secret."""
    values = {"name": store.name, "endpoint": store.endpoint, "region": store.region, "ca_file": ca_file}
    values |= {"allow_http": "true" if store.allow_http else "", "host_key": store.host_key}
    query = "&".join(f"{key}={quote(value, safe=':/[]+,')}" for key, value in values.items() if value)
    return f"{store.url}?{query}"


def how_to_give(settings: Settings, store: Store) -> str:
    """The command that adds the credentials to the folder."""
    if keys_to_enter(settings, store):
        return f"threefold store replace {store.replaces} --dry-run"
    address = f"URL?name={store.name}" if store.url.startswith(UNKNOWN_BUCKET) else store_argument(store)
    folder = Path(settings.folder).absolute()
    return shlex.join(["threefold", "init", str(folder), "--from-stores", "--store", address])


def replace_command(name: str, url: str = "URL") -> Command:
    """Return the command that replaces a store. By default, the reader has to fill in the new store's address."""
    return Command("store replace", name, url)


def credential_hint(settings: Settings, store: Store) -> str:
    """Say what to do about a store without credentials, which after a recovery is usually lost."""
    if any(each.replaces == store.name for each in settings.store):
        return f"to follow its replacement: threefold store replace {store.name}"
    return f"if it is lost, run `{replace_command(store.name)}`. Else give its key: {how_to_give(settings, store)}"


def stores_without_key(settings: Settings) -> list[Store]:
    """Return the stores that lack credentials, and have no successor in the settings."""
    replaced = {store.replaces for store in settings.store}
    return [store for store in settings.store if store.name not in replaced and lacks_credentials(settings, store)]


def credential_warnings(settings: Settings) -> list[str]:
    return [
        StoreAway(
            f"{store.name} has no credentials, and is not used. To give them: {how_to_give(settings, store)}"
        ).about(store.name)
        for store in stores_without_key(settings)
    ]


def credential_remedies(settings: Settings) -> list[str]:
    """Say only what to do about each missing key, for a command whose report names the fault."""
    return [
        f"If {store.name} is lost, run `{replace_command(store.name)}`. "
        f"Else give its key:  {how_to_give(settings, store)}"
        for store in stores_without_key(settings)
    ]


def store_without_credentials(name: str, hint: str) -> RefusingStore:
    """Return a store that sends nothing, and answers with the hint."""
    return RefusingStore(name, Unknown(f"{name} {NO_CREDENTIALS}", hint))
