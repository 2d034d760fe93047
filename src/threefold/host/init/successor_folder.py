"""Writes the folder of the system that follows an attack: the old folder's settings, and none of its secrets.

Settings that need a secret are switched off, as in a folder of `init --from-stores`, so `threefold up` asks for it.
"""

from __future__ import annotations

import os
import secrets
import shlex
import shutil
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import reduce
from operator import getitem
from pathlib import Path
from typing import Any, Final

from threefold.host.init.create import building, write_secret
from threefold.host.init.for_database.folder import HEAD, KEYS, create_stores, store_tables
from threefold.host.init.for_database.stores import Bucket, Disk
from threefold.host.init.from_stores import successor
from threefold.host.init.from_stores.missing_secrets import is_asked_for
from threefold.host.init.from_stores.review import leaves_of, review
from threefold.host.init.unattended import URL_KEYS
from threefold.kernel import local_files
from threefold.kernel.errors import Refused
from threefold.kernel.parsing import text_file
from threefold.protect.files.later.record import read_state
from threefold.protect.files.restoring.hold import hold_file, read_hold
from threefold.settings.deployment_reader import ownership_of
from threefold.settings.sections.sections import Settings, load
from threefold.settings.sections.storable import WITHHELD, secrets_of, storable_tables
from threefold.settings.sections.toml_tables import OFF, KeyPath, off_paths, to_text

# The new stores have no past, and their journal counts the switches from 1 again.
_OF_THE_OLD_STORES: Final = ("as_of", "after_switch")
_OFF_LINES: Final = f"# A line that begins with {OFF}is not in use. `threefold up` asks for the secret that it needs.\n"


def require_recovered(old: Settings, *, names_server: bool) -> None:
    """Raise Refused unless the database and its files are back. ``names_server``: a person has given its address."""
    if not (names_server or successor.is_recovered(old) or successor.may_lack_password(old)):
        config = shlex.quote(str(old.folder / local_files.SETTINGS))
        raise Refused(
            f"no server was recovered and started with {old.folder}, so its dsn may name the attacked one",
            hint=f"first run: threefold recover --config {config} --into DIR --start --production\n"
            "If the recovered server runs already, add --database 'host=HOST port=PORT'",
        )
    for each in (each for each in old.files if not each.is_bucket):
        file = hold_file(old.folder, old.system.name, each.name)
        hold = read_hold(file)
        if read_state(old.path(Path(each.path))) is not None:  # the new stores would lack the files that are to come
            raise Refused(f"the files of {each.name} are still being restored", hint="let `threefold recover` finish")
        if hold is not None and not (hold.aside or hold.follows):
            raise hold.refusal(file)


@contextmanager
def creating_successor(
    folder: Path, old: Settings, dsn: str, stores: Sequence[Bucket | Disk], ports: Sequence[int], passphrase: str
) -> Iterator[Settings]:
    """Create the folder and its stores' folders, or none of them. The block gets its settings. Raises BadInput."""
    text = text_file.read_text(old.folder / local_files.SETTINGS)
    tables = storable_tables(text, old, secrets_of(old)) | {"keys": KEYS, "store": store_tables(stores, ports)}
    system = {key: value for key, value in tables["system"].items() if key not in _OF_THE_OLD_STORES}
    if ownership_of(old).is_declared:  # the data folder stays where it is, so `up` protects an existing database
        del system["data_dir"]
    tables["system"] = system
    system.pop("password", None)
    system["dsn"] = dsn
    for files in tables.get("files", ()):
        if Path(files["path"]).is_absolute():  # a path such as OLD/../uploads must outlast the old folder
            files["path"] = os.path.normpath(files["path"])
    off = off_paths(text).union(_with_secrets(tables, folder))
    system["password"] = local_files.reference(local_files.REPLICATION_PASSWORD)

    with ExitStack() as disks, building(folder, passphrase) as draft:
        write_secret(draft / local_files.REPLICATION_PASSWORD, secrets.token_urlsafe(24))
        create_stores(draft, stores, disks, folder)
        holds = [hold_file(old.folder, old.system.name, each.name) for each in old.files]
        for file in filter(Path.exists, [old.folder / local_files.SUPERUSER, *holds]):
            shutil.copy(file, draft)
        (draft / local_files.FROM_STORES).write_text(successor.AFTER_ATTACK_TEXT)
        head = HEAD + _OFF_LINES if off else HEAD
        (draft / local_files.SETTINGS).write_text(f"{head}\n{to_text(tables, off)}", encoding="utf-8")
        yield load(draft / local_files.SETTINGS)


def _with_secrets(tables: Any, folder: Path) -> Iterator[KeyPath]:
    """Yield the keys that have or refer to a secret, and those that are valid only with them."""
    for held in review(tables, folder, {}):
        leaves = [leaf for path in held.paths for leaf in leaves_of(path, reduce(getitem, path, tables))]
        if any(is_asked_for(path, value) or path[-1] in URL_KEYS or value == WITHHELD for path, value in leaves):
            yield from held.paths
