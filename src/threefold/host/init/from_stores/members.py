"""Decides which of the system's stores each given address is, so that their order does not matter.

A store is recognised by its address, or at a new address by the random id in its format object. A store that the stored
settings name and the user did not give stays in the settings, without credentials.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from itertools import combinations

from threefold.host.init.create import STORES
from threefold.host.init.from_stores.given import GivenStore
from threefold.host.init.from_stores.stored_system import StoredSystem
from threefold.kernel.errors import BadInput, Refused
from threefold.settings.no_credentials import UNKNOWN_BUCKET
from threefold.settings.sections.toml_tables import Tables
from threefold.storage.quorum.membership import Membership
from threefold.storage.quorum.store_status import Format
from threefold.storage.stores.address import StoreConfig, location_of


@dataclass(frozen=True, slots=True)
class Member:
    """A store of the system. ``table``: its stored [[store]]. ``given``: None if the user did not give it."""

    table: Tables
    given: GivenStore | None = None
    answers: bool = False

    @property
    def name(self) -> str:
        return str(self.table["name"])

    @property
    def is_usable(self) -> bool:
        """Whether it gets credentials. The machine's identity counts only if it has worked, or was used before."""
        if self.given is None or self.given.lacks_key:
            return False
        return self.answers or self.given.secret is not None or "secret_access_key" not in self.table


def members_of(given: Sequence[GivenStore], reading: StoredSystem) -> list[Member]:
    """List the system's stores. A given store that is not among them is left out. Raises BadInput, Refused."""
    _check_formats(given, reading.formats)
    tables, incarnations = _tables(given, reading), reading.settings.incarnations

    def has_its_id(each: GivenStore, table: Tables) -> bool:
        found = reading.formats.get(each.name)
        return found is not None and found.incarnation == incarnations.get(table["name"])

    def may_be(each: GivenStore, table: Tables) -> bool:
        """Whether nothing speaks against it: its address is unknown, or the store answers and its id is unknown."""
        is_open = each.name in reading.answering and table["name"] not in incarnations
        return not each.is_named and (is_open or str(table.get("url")).startswith(UNKNOWN_BUCKET))

    rules: list[Callable[[GivenStore, Tables], bool]] = [
        lambda each, table: each.is_named and each.name == table["name"],
        is_at,
        has_its_id,
        lambda each, table: each.store.folder is not None and each.store.folder.name == table["name"],
        lambda each, table: each.name == table["name"] and may_be(each, table),
        may_be,
    ]
    chosen: dict[str, GivenStore] = {}
    for rule in rules:
        for each in given:
            free = [table["name"] for table in tables if table["name"] not in chosen and rule(each, table)]
            if free and each not in chosen.values():
                chosen[free[0]] = each
    if not any(each.name in reading.answering for each in chosen.values()):
        raise Refused(
            f"no store that answers is among the system's ({', '.join(table['name'] for table in tables)}); they may "
            "have been replaced",
            hint="give those of the newest recovery sheet; for a store at a new address, add its name: URL&name=S2",
        )
    answering = {name for name, each in chosen.items() if each.name in reading.answering}
    return [Member(table, chosen.get(table["name"]), table["name"] in answering) for table in tables]


def voters_among(members: Sequence[Member], now: Membership) -> list[GivenStore]:
    """List the given stores that answer and vote. During a replacement, the new and the old store may not."""
    names = now.stores or [each.name for each in members if "replaces" not in each.table]
    return [each.given for each in members if each.given and each.answers and each.name in names]


def is_at(given: GivenStore, table: Tables) -> bool:
    """Whether the table has the address of the given store."""
    if given.store.folder is not None:
        return str(given.store.folder) == table.get("folder")
    with suppress(BadInput):
        stored = StoreConfig(table["name"], str(table.get("url")), table.get("endpoint"), given.key_id)
        return location_of(stored) == location_of(given.config())
    return False


def _check_formats(given: Sequence[GivenStore], formats: Mapping[str, Format]) -> None:
    for one, other in combinations([each for each in given if each.name in formats], 2):
        if formats[one.name].incarnation == formats[other.name].incarnation:
            raise BadInput(
                f"{one.address} and {other.address} are the same store, or copies of one",
                hint="give each store once: two different ones are needed",
            )
        if formats[one.name].log != formats[other.name].log:
            raise Refused(
                f"{one.address} and {other.address} hold different systems of the same name",
                hint="leave out the one that does not belong to the system; the recovery sheet lists its stores",
            )


def _tables(given: Sequence[GivenStore], reading: StoredSystem) -> list[Tables]:
    """The stored [[store]] tables, or tables with only a name where the settings are missing or older than the log."""
    stored = {each["name"]: each for each in reading.settings.tables.get("store", ())}
    now = reading.membership
    if now.generation and not now.is_joint:  # a replacement is complete, and the file may still describe it
        stored.pop(now.leaving, None)
        stored |= {
            name: {k: v for k, v in stored[name].items() if k != "replaces"} for name in stored.keys() & now.stores
        }
    if stored and stored.keys() >= set(now.stores):
        return list(stored.values())
    if now.generation:
        names = [*now.stores, *([now.joining] if now.is_joint else [])]
    else:
        named = [each.name for each in given if each.is_named]
        names = sorted([*named, *(name for name in STORES if name not in named)][: len(STORES)])
    joining = {now.joining: {"replaces": now.leaving}} if now.is_joint else {}
    return [
        stored.get(name) or {"name": name, "url": f"{UNKNOWN_BUCKET}/{name}"} | joining.get(name, {}) for name in names
    ]
