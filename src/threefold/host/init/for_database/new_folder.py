"""Writes the folder: only the settings that differ from the defaults, and each secret in a private file."""

from __future__ import annotations

import json
import shutil
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from threefold.host.init.create import BUCKET, building, create_store, write_secret
from threefold.host.init.for_database.database_login import DatabaseLogin
from threefold.host.init.for_database.file_choice import ApplicationPath
from threefold.host.init.for_database.store_choice import DiskStoreChoice, RemoteStoreChoice
from threefold.host.init.unattended_choices import Unattended
from threefold.kernel import local_files
from threefold.kernel.errors import BadInput
from threefold.settings.sections.sections import Settings, load

HEAD: Final = """\
# Threefold: what is protected, in which stores, and with which key.
# Every key is described in docs/reference/configuration.md.
"""
KEYS: Final = {
    "master": local_files.reference(local_files.MASTER_KEY),
    "wrapped": local_files.reference(local_files.WRAPPED_KEY),
}


@dataclass(frozen=True, slots=True)
class Choices:
    """What goes into the settings. ``ports``: one for each store, used if it is a `DiskStoreChoice`."""

    name: str
    login: DatabaseLogin
    stores: Sequence[RemoteStoreChoice | DiskStoreChoice]
    ports: Sequence[int]
    parts: Sequence[ApplicationPath]
    unattended: Unattended = field(default_factory=Unattended)


@contextmanager
def creating_folder(folder: Path, choices: Choices, passphrase: str) -> Iterator[Settings]:
    """Create the folder and the stores' folders, or none of them. Raises BadInput.

    The block gets the draft's settings. If it is interrupted, no folder is left whose passphrase was never shown.
    """
    with ExitStack() as disks, building(folder, passphrase) as draft:
        if choices.login.password is not None:
            write_secret(draft / local_files.REPLICATION_PASSWORD, choices.login.password)
        for name, secret in choices.unattended.secrets().items():
            write_secret(draft / local_files.SECRETS / name, secret)
        create_stores(draft, choices.stores, disks, folder)
        (draft / local_files.SETTINGS).write_text(_settings(choices), encoding="utf-8")
        yield load(draft / local_files.SETTINGS)


def create_stores(
    draft: Path, stores: Sequence[RemoteStoreChoice | DiskStoreChoice], disks: ExitStack, folder: Path
) -> None:
    """Write the stores' keys into the draft of ``folder``, and create the local ones. A failure empties ``disks``."""
    for each in stores:
        if isinstance(each, RemoteStoreChoice):
            for name, secret in each.secrets.items():
                write_secret(draft / local_files.SECRETS / name, secret)
            continue
        if each.folder is not None:
            disks.enter_context(_store_folder(each.folder))
            (draft / local_files.STORAGE / each.name).symlink_to(each.folder)
        try:
            create_store(draft, each.name)
        except OSError as error:
            raise _unwritable(each.folder or folder, error) from None


def store_tables(
    stores: Sequence[RemoteStoreChoice | DiskStoreChoice], ports: Sequence[int]
) -> list[dict[str, object]]:
    """Return the [[store]] tables. ``ports`` has one for each store, which only a `DiskStoreChoice` uses."""
    return [
        each.store.model_dump(exclude_defaults=True)
        if isinstance(each, RemoteStoreChoice)
        else served_table(each, port)
        for each, port in zip(stores, ports, strict=True)
    ]


@contextmanager
def _store_folder(folder: Path) -> Iterator[None]:
    """A new or empty folder. If the block raises, it is empty again."""
    try:
        folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        before = set(folder.iterdir())
    except OSError as error:
        raise _unwritable(folder, error) from None
    try:
        yield
    except BaseException:
        for each in set(folder.iterdir()) - before:
            shutil.rmtree(each) if each.is_dir() else each.unlink()
        raise


def _unwritable(folder: Path, error: OSError) -> BadInput:
    reason = (error.strerror or "unknown reason").lower()
    return BadInput(f"cannot create a store in {folder}: {reason}", hint="choose a folder where you may write")


def _settings(choices: Choices) -> str:
    login = choices.login
    password = {} if login.password is None else {"password": local_files.reference(local_files.REPLICATION_PASSWORD)}
    system = _table("[system]", {"name": choices.name, "dsn": login.dsn, **password}) + choices.unattended.system_line()
    system += "log_between_copies = false  # keep a week of log, and older copies as single moments\n"
    tables = [HEAD, system, _table("[keys]", KEYS) + choices.unattended.alerts_table()]
    tables += [_table("[[store]]", values) for values in store_tables(choices.stores, choices.ports)]
    for part in sorted(choices.parts, key=lambda each: each.path is None):
        if part.path is not None:
            example = ["So that drills check the files, adapt these lines:", *part.example] if part.example else []
            comment = "".join(f"# {line}\n" for line in (*(f"The set {each}." for each in part.followed), *example))
            tables.append(_table("[[files]]", part.table.model_dump(exclude_defaults=True)) + comment)
        elif part.is_missing and part.preset is not None:
            template = _table("[[files]]", part.table.model_dump(exclude_defaults=True) | {"path": ""})
            lines = [f"NOT PROTECTED: {part.title}. Enter the path, and remove the # from each line below.", template]
            tables.append("".join(f"# {line}\n" for line in "\n".join(lines).splitlines()))
    return "\n".join(tables)


def served_table(disk: DiskStoreChoice, port: int) -> dict[str, object]:
    """Return the table of a store that `threefold up` serves at this port."""
    name = disk.name
    return {
        "name": name,
        "url": f"s3://{BUCKET}",
        "endpoint": f"http://127.0.0.1:{port}",
        "access_key_id": local_files.secret_reference(f"{name}.key"),
        "secret_access_key": local_files.secret_reference(f"{name}.secret"),
        "provider": f"own-{name}",
        "region": "this-machine",
        **({"folder": disk.folder} if disk.folder else {}),
    }


def _table(header: str, values: Mapping[str, object]) -> str:
    return "".join([f"{header}\n", *(f"{key} = {_value(value)}\n" for key, value in values.items())])


def _value(value: object) -> str:
    """JSON's strings, lists and booleans are valid TOML. A query keeps its lines."""
    if isinstance(value, str) and "\n" in value and "'''" not in value and value.replace("\n", "").isprintable():
        return f"'''\n{value}\n'''"
    return json.dumps(value, ensure_ascii=False, default=str).replace("\x7f", "\\u007f")
