"""Remembers what the printed sheet says, and finds the changes that outdate it.

The printed sheet is the last one that a command has asked the user to print. A file beside the settings has its
essentials: the facts without which a step of the sheet fails. A new minor version, locale or extension is none of
them, because a recovery names those itself. Neither is a new master key or access key: the sheet has no secret.
"""

from __future__ import annotations

import json
import os
from collections.abc import Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Final

from threefold.kernel import local_files
from threefold.kernel.disk.atomic_file import replace_file
from threefold.kernel.errors import ThreefoldError
from threefold.recover.sheet.machine_steps import database_service, has_database_service, port_of
from threefold.recover.sheet.reaching_stores import argument_of, certificates_of, checksum, login_of, stores_on_sheet
from threefold.recover.sheet.release import other_standbys
from threefold.recover.sheet.server_facts import ServerFacts
from threefold.settings.no_credentials import lacks_credentials
from threefold.settings.sections.sections import Settings
from threefold.settings.sections.store_section import Store
from threefold.storage.stores.sftp.host_keys import fingerprints_of

Essentials = Mapping[str, str]  # by the words for the fact, which are stored; an unknown fact is absent

_VERSION: Final = "PostgreSQL's version"
_DESK: Final = "the emergency desk"
_AUTHORITY: Final = "the certificate authority of {}"
_HOST_KEY: Final = "the host key of "
_RELEASE: Final = "the way to free commits"
# Clearer words for messages. The stored ones stay, so that the records of earlier releases are still compared.
_SHOWN_AS: Final = {_RELEASE: "PostgreSQL's list of synchronous standbys or its cluster manager"}
_READABLE_BY_ALL: Final = 0o644


def file_sets(settings: Settings) -> tuple[tuple[str, str], ...]:
    """Return the name and the path of each set of files."""
    return tuple(
        (each.name, each.path if each.is_bucket else str(settings.path(Path(each.path)))) for each in settings.files
    )


def essentials_of(settings: Settings, facts: ServerFacts) -> Essentials:
    """Collect the facts on which the steps of the sheet depend."""
    stores = stores_on_sheet(settings)
    found = {
        "the database's port": port_of(settings),
        "the list of stores": ", ".join(sorted(each.name for each in stores)),
        "the protected folders": ", ".join(sorted(path for _, path in file_sets(settings))),
        _DESK: settings.desk.url or "",
    }
    for store in stores:
        found.update(_of_store(settings, store))
    if facts.major:
        found.update(_of_server(settings, facts))
    return found


def _of_store(settings: Settings, store: Store) -> Iterator[tuple[str, str]]:
    yield f"the address of {store.name}", argument_of(settings, store.model_copy(update={"host_key": ""}))
    yield _HOST_KEY + store.name, store.host_key
    if not lacks_credentials(settings, store):
        yield f"the login of {store.name}", login_of(settings, store)
    with suppress(ThreefoldError):
        yield _AUTHORITY.format(store.name), checksum(certificates_of(settings, store))


def _of_server(settings: Settings, facts: ServerFacts) -> Iterator[tuple[str, str]]:
    yield _VERSION, str(facts.major)
    yield "the database's superuser", facts.superuser
    # The members of a cluster change with each fail-over.
    yield _RELEASE, str(facts.manager or sorted(other_standbys(facts)))
    if has_database_service(settings):
        yield "the database's folder", facts.folder_in_container
        yield "the database's service", database_service(settings)


def changes(printed: Essentials, now: Essentials) -> list[str]:
    """Name the facts that the printed sheet has wrong. A fact that is unknown now counts as unchanged."""
    printed = {_VERSION: "", _DESK: "", **printed}  # a sheet is incomplete without them
    return [_SHOWN_AS.get(name, name) for name, value in now.items() if _differs(name, printed.get(name, value), value)]


def _differs(name: str, printed: str, now: str) -> bool:
    """Decide whether a fact has changed. A host key has several notations."""
    if name.startswith(_HOST_KEY):
        return fingerprints_of(str(printed)) != fingerprints_of(now)
    return printed != now


def read_printed(settings: Settings) -> Essentials | None:
    """Return the essentials of the printed sheet, or None if this folder has no readable record of one."""
    with suppress(OSError, ValueError):
        found = json.loads(_record_file(settings).read_bytes())
        if isinstance(found, dict):
            return found
    return None


def record_printed(settings: Settings, facts: ServerFacts) -> None:
    """Record that the sheet with these facts is now the printed one. Raises OSError."""
    file = _record_file(settings)
    # A sheet that lacks an authority is outdated as soon as its file can be read.
    lacking = {_AUTHORITY.format(each.name): "" for each in stores_on_sheet(settings)}
    text = json.dumps({**lacking, **essentials_of(settings, facts)}, indent=1)
    replace_file(file, text, mode=_READABLE_BY_ALL, draft_name=f"{file.name}.{os.getpid()}")


def _record_file(settings: Settings) -> Path:
    return settings.folder / local_files.sheet_record(settings.system.name)
