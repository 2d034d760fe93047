"""Lets a recovery file answer what `init --from-stores` and the first `up` would ask.

The file gives the stores with their keys. It also vouches for the settings of its time. An attacker with the master key
can have changed the stored settings since, so a setting is used unseen, and gets its secret, only if it is unchanged.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import reduce
from itertools import count
from operator import getitem
from pathlib import Path
from typing import Any
from urllib.parse import quote

from pydantic import ValidationError

from threefold.host.init.dialogue import Dialogue
from threefold.host.init.from_stores.given import GivenStore, given_stores
from threefold.host.init.from_stores.members import is_at
from threefold.host.init.from_stores.waiting_settings import give, waiting_settings
from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.crypto.wrapped_keys import Opener
from threefold.kernel.errors import BadInput
from threefold.recover.sheet.file_format import RecoveryFile, StoreEntry
from threefold.settings.no_credentials import store_argument
from threefold.settings.sections.store_section import Store, problem_in
from threefold.settings.sections.toml_tables import KeyPath, Tables, dotted


@dataclass(frozen=True, slots=True)
class UnlockedFile:
    """A recovery file, with the ``opener`` that has opened it and the master keys of its time."""

    content: RecoveryFile
    keyring: Keyring = field(repr=False)
    opener: Opener = field(repr=False)


def stores_of_file(file: RecoveryFile, texts: Sequence[str], scratch: Path, dialogue: Dialogue) -> list[GivenStore]:
    """Return the file's stores, and those of ``--store``. Each of the latter replaces one of its name or address.

    ``scratch`` is a folder for the certificates. A terminal is asked for a key that the file cannot have, because the
    old machine used its own identity. Raises BadInput.
    """
    typed = given_stores(texts, dialogue) if texts else []
    stores = []
    disks = []
    for access in file.stores:
        name = access.table["name"]
        if meant := next((each for each in typed if _is_meant(each, access.table)), None):
            typed.remove(meant)
            stores.append(_named(meant, name))
        elif "url" in access.table:
            stores.append(trusting(_remote(access, dialogue), access.certificate, scratch))
        else:
            disks.append(access.table)
    if disks:  # in one call, so that each gets its own port
        served = given_stores([each["folder"] for each in disks], dialogue)
        stores += [_named(given, table["name"]) for given, table in zip(served, disks, strict=True)]
    further_names = (f"given-{number}" for number in count(1))  # a name by position would be one of the file's
    return [*stores, *(each if each.is_named else each.changed(name=next(further_names)) for each in typed)]


def _is_meant(given: GivenStore, table: Tables) -> bool:
    return given.name == table["name"] if given.is_named else is_at(given, table)


def _named(given: GivenStore, name: str) -> GivenStore:
    return replace(given.changed(name=name), is_named=True)


def _remote(access: StoreEntry, dialogue: Dialogue) -> GivenStore:
    """Return a store elsewhere, with its key. Raises BadInput."""
    try:
        store = Store.model_validate(access.table)
    except ValidationError as error:
        problem = f"this release cannot read a store in the recovery file: {problem_in(error)}"
        raise BadInput(problem, hint="install the newest release of Threefold") from None
    key_id = access.login.get("access_key_id")
    if store.secret is None:
        account = f"&access_key_id={quote(key_id)}" if key_id else ""
        return given_stores([store_argument(store) + account], dialogue)[0]
    secret = access.login.get(store.kind.secret_key(store.references))
    return GivenStore(
        store.model_copy(update={"at_site": None}),  # the stored settings are newer
        is_named=True,
        key_id=key_id,
        secret=secret or None,
        lacks_key=not secret,
        key_passphrase=access.login.get("key_passphrase"),
    )


def trusting(given: GivenStore, certificate: str, scratch: Path) -> GivenStore:
    """Return the store with a file in ``scratch`` that has these certificates, if there are any."""
    if not certificate:
        return given
    ca_file = scratch / f"{given.name}.pem"
    ca_file.write_text(certificate)
    return given.changed(ca_file=ca_file)


def vouches_for(file: RecoveryFile, tables: Tables, paths: Sequence[KeyPath]) -> bool:
    """Decide whether the file has the same values as ``tables`` at all these paths."""
    with suppress(LookupError, TypeError):
        return all(_value_at(path, tables) == _value_at(path, file.tables) for path in paths)
    return False


def _value_at(path: KeyPath, tables: Any) -> Any:
    return reduce(getitem, path, tables)


def give_secrets(file: RecoveryFile, config: Path, stored: Tables) -> None:
    """Switch on the settings that wait for a secret which the file has. ``stored``: the settings in the stores.

    `threefold up` asks for the others.
    """
    for waiting in waiting_settings(config):
        contents = {each: file.secrets.get(dotted(each.path), "") for each in waiting.secrets}
        if contents and all(contents.values()) and vouches_for(file, stored, waiting.off):
            with suppress(BadInput):
                give(config, waiting, contents)
