"""Finds the stores that have joined a system after the time as of which its folder reads the stores.

They have the stolen key too, and one of them may have replaced a lost store. An attacker can also have added them, so
they are only recorded and shown. None is contacted until a person has said that it is theirs.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from datetime import timedelta
from pathlib import Path
from typing import Final

from threefold.host.init.from_stores.members import Member
from threefold.host.init.from_stores.newer_stores import ADDRESS_KEYS
from threefold.host.init.from_stores.stored_system import StoredSystem, read_settings
from threefold.kernel import local_files
from threefold.kernel.errors import BadInput
from threefold.kernel.store_kinds import kind_of
from threefold.recover.attack.attack_traces import Sign, Trace
from threefold.settings.sections.store_section import Store
from threefold.settings.sections.toml_tables import Tables

_ARRIVAL: Final = timedelta(seconds=5)  # between the first and the last copy of a version of the settings


async def find_later_stores(
    members: Sequence[Member], reading: StoredSystem, additions: Sequence[Trace]
) -> list[Tables]:
    """Return the address of each store that only the last stored settings name, with the one that it ``replaces``."""
    changed = max((each.at for each in additions if each.sign is Sign.SETTINGS_CHANGED), default=None)
    read = [each.given for each in members if each.given and each.answers]
    as_of = read[0].as_of
    if not (as_of and changed and changed >= as_of):
        return []
    later = await read_settings([replace(each, as_of=changed + _ARRIVAL) for each in read], reading)
    tables = later.tables.get("store", ()) if later else ()
    with suppress(TypeError, AttributeError, KeyError):  # an attacker may have written them
        staying = {each["name"] for each in tables} - {each.get("replaces") for each in tables}
        names = [each.name for each in members]
        joined = [each for each in tables if each["name"] not in names]
        left = [name for name in names if name not in staying]
        return [
            {key: table[key] for key in ADDRESS_KEYS if key in table} | {"replaces": name}
            for table, name in zip(joined, left, strict=False)
        ]
    return []


def later_stores(folder: Path) -> list[Store]:
    """Return the stores that `find_later_stores` has found for a folder. Their references lead to no key."""
    found = []
    with suppress(OSError, ValueError, KeyError, BadInput):
        for table in json.loads((folder / local_files.LATER_STORES).read_text()):
            login = {"private_key": "file:none"} if kind_of(str(table["url"])).has_keeper else {}
            if all(str(each).isprintable() for each in table.values()):
                found.append(Store.model_validate(table | login))
    return found
