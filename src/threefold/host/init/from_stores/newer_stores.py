"""Finds the stores that an outdated sheet or recovery file does not know, and gets their keys.

A store that has replaced a lost one is in the stored settings. With it, two stores can be read where the sheet leads to
only one, and a recovery from one store can lose commits.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

from threefold.host.init.dialogue import Dialogue
from threefold.host.init.from_stores.from_file import trusting
from threefold.host.init.from_stores.given import GivenStore, given_stores
from threefold.host.init.from_stores.members import Member, is_at
from threefold.host.init.from_stores.stored_system import StoredSystem, unreadable
from threefold.kernel.errors import BadInput
from threefold.recover.before.find_systems import has_system
from threefold.settings.no_credentials import UNKNOWN_BUCKET, store_argument
from threefold.settings.sections.store_section import Store
from threefold.storage.stores.sftp.host_keys import fingerprints_of
from threefold.storage.stores.store import Unknown

ADDRESS_KEYS: Final = ("name", "url", "endpoint", "region", "allow_http", "host_key")
_KEY_ATTEMPTS: Final = 3


@dataclass(frozen=True, slots=True)
class NewerStore:
    """A store as the stored settings name it. ``replaces`` is the store whose place it has taken, if that is known."""

    store: Store
    certificate: str
    replaces: str

    @property
    def news(self) -> str:
        """Tell the user of this store, without a full stop."""
        if self.replaces:
            return f"{self.store.name}, {self.store.address}, has replaced {self.replaces}"
        return f"the stored settings also name {self.store.name}, {self.store.address}"

    @property
    def argument(self) -> str:
        """Return its value for ``--store``."""
        return store_argument(self.store)


def newer_stores(members: Sequence[Member], reading: StoredSystem) -> list[NewerStore]:
    """List the system's stores that were not read, and that the user may not know of. The newest is first.

    Until a store has been replaced, one that was not given is one that the user has left out as lost.
    """
    now = reading.membership
    found = []
    for member in members:
        table = member.table
        is_remote = "folder" not in table and table.get("provider") != f"own-{member.name}"
        if member.answers or not is_remote or str(table.get("url", UNKNOWN_BUCKET)).startswith(UNKNOWN_BUCKET):
            continue
        store = Store.model_construct(**{key: table[key] for key in ADDRESS_KEYS if key in table})
        if _differs(member.given, store) if member.given else now.generation:
            replaces = now.leaving if now.joining == member.name else ""
            found.append(NewerStore(store, reading.settings.certificates.get(member.name, ""), replaces))
    return sorted(found, key=lambda each: not each.replaces)


def _differs(given: GivenStore, stored: Store) -> bool:
    """Decide whether the stored settings have another address or host key for a given store."""
    has_same_key = fingerprints_of(given.store.host_key) == fingerprints_of(stored.host_key)
    return not (has_same_key and is_at(given, stored.model_dump()))


async def with_known_key(newer: NewerStore, known: Sequence[GivenStore], system: str) -> GivenStore | None:
    """Open a new SFTP store with the SSH key of another store, or return None.

    Rented servers often share one key, and a login reveals nothing of it. A password or a bucket's key is never tried.
    """
    with_keys = {each.secret: each for each in known if each.store.private_key and each.secret}
    for other in with_keys.values() if newer.store.host_key else ():
        given = replace(other.changed(**newer.store.model_dump(include=set(ADDRESS_KEYS))), is_named=True)
        if await has_system(given.config(), system) is True:
            return given
    return None


async def with_asked_key(newer: NewerStore, system: str, scratch: Path, dialogue: Dialogue) -> GivenStore | None:
    """Offer a new store to the person at the terminal, and return it with a key that works; or None."""
    if not dialogue.interactive:
        return None
    dialogue.say(f"Only one store was read, and it may lack the last saves. But {newer.news}.")
    for _ in range(_KEY_ATTEMPTS):
        if dialogue.ask(f"Do you have the key of {newer.store.name}? [Y/n]").lower() not in {"", "y", "yes"}:
            break
        try:
            (given,) = given_stores([newer.argument], dialogue)
            given = trusting(given, newer.certificate, scratch)
            answer = not given.lacks_key and await has_system(given.config(), system)
        except BadInput as error:
            dialogue.say(error.message)
            continue
        if answer is True:
            return given
        if isinstance(answer, Unknown):
            dialogue.say(unreadable(given, answer))
    return None
