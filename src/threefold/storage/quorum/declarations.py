"""Lists, reads and writes the declarations of reduced durability (degraded.py)."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass
from typing import Final

from threefold.kernel.clock import Clock
from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.crypto.sealed_document import nonce_from
from threefold.kernel.errors import Damaged, Unavailable, UnknownMasterKey
from threefold.kernel.majority import QUORUM
from threefold.kernel.output.notes import Doubt
from threefold.storage.quorum import degraded
from threefold.storage.quorum.degraded import Declaration
from threefold.storage.quorum.period_keys import PERIODS
from threefold.storage.stores.fan_out import TIMEOUT_S, answers_before_deadline
from threefold.storage.stores.store import CreateResult, ObjectStore, Unreadable, list_keys
from threefold.storage.stores.strays import is_stray

_LIST_TIMEOUT_S: Final = 2.0
_PATIENT_S: Final = 15.0


@dataclass(frozen=True, slots=True)
class Declared:
    """The declarations of reduced durability that the stores have listed.

    ``holders`` names, for each object key, the stores that list it. ``complete`` says whether a quorum has answered.
    """

    stores: Mapping[str, ObjectStore]
    keyring: Keyring
    holders: Mapping[str, Collection[str]]
    complete: bool

    def active(self, prefix: str = "") -> list[str]:
        """Return the keys that begin with ``prefix`` of the declarations that are in force: whose end is not listed."""
        return [key for key in degraded.active_declarations(self.holders) if key.startswith(prefix)]

    @property
    def limited(self) -> bool:
        """Return whether the wait of commits has a limit, so that a guard may confirm commits that the stores lack."""
        return bool(self.active(degraded.LIMITS))

    @property
    def had_guard(self) -> bool:
        """Return whether the wait of commits has ever had a limit, or a guard has ever stood in."""
        return any(key.startswith((degraded.LIMITS, PERIODS)) for key in self.holders)

    async def completed(self) -> Declared:
        """Return this listing if a quorum has answered, and otherwise list the declarations again with more time.

        The result may still be incomplete.
        """
        return self if self.complete else await list_declarations(self.stores, self.keyring, timeout_s=_PATIENT_S)

    async def read(self, key: str) -> Declaration:
        """Return the declaration with this key, from the first intact copy. Raises Unavailable or Damaged."""
        failure: Exception = Unavailable("no store has returned it")
        for name in self.holders.get(key, ()):
            body = await self.stores[name].read(key)
            try:
                if isinstance(body, bytes):
                    return degraded.decode(body, key, self.keyring)
                failure = Unavailable(f"{name} did not return it")
            except Damaged:
                failure = Damaged(f"is damaged on {name}")
        raise failure

    async def sentences(self, system: int, timeline: int) -> dict[str, str]:
        """Return a warning for each declaration in force that may mean missing changes, by the declaration's key.

        ``system`` and ``timeline`` are the system identifier and the timeline at the end of the log. A declaration that
        cannot be read gets a warning, too.
        """
        found: dict[str, str] = {}
        for key in (each for each in self.active() if degraded.concerns(each, system, timeline)):
            try:
                found[key] = (await self.read(key)).sentence
            except (Unavailable, Damaged) as error:
                found[key] = Doubt(f"changes may be missing: {key} declares it, but {error.message}").because(
                    "the stores have a record of unprotected work, which cannot be read"
                )
        return found


async def list_declarations(
    stores: Mapping[str, ObjectStore],
    keyring: Keyring,
    *,
    wait_for_all: bool = False,
    timeout_s: float = _LIST_TIMEOUT_S,
) -> Declared:
    """List the declarations of all stores that answer in time."""
    listings = await answers_before_deadline(
        stores, lambda store: list_keys(store, degraded.DEGRADED), timeout_s, wait_for_all=wait_for_all
    )
    holders: dict[str, list[str]] = {}
    for name, keys in listings.items():
        for key in keys or ():
            holders.setdefault(key, []).append(name)
    answers = sum(keys is not None for keys in listings.values())
    declared = Declared(stores, keyring, holders, complete=answers > len(stores) // 2)
    for key in [key for key, names in holders.items() if len(names) == 1 and answers > QUORUM]:
        (holder,) = holders[key]
        if await _is_no_declaration(stores[holder], key, keyring, timeout_s) and await is_stray(stores.values(), key):
            del holders[key]  # its name alone would begin or end a declaration
    return declared


async def _is_no_declaration(store: ObjectStore, key: str, keyring: Keyring, timeout_s: float) -> bool:
    """Find out whether the only copy of a key may be ignored.

    One store is enough to declare unprotected work, so a beginning counts unless its bytes prove to be foreign. An end
    takes a warning away, so one that the store cannot read does not count either.
    """
    answers = await answers_before_deadline({store.name: store}, lambda each: each.read(key), timeout_s)
    body = answers.get(store.name)
    if not isinstance(body, bytes):
        return isinstance(body, Unreadable) and key.endswith(degraded.DRAINED)
    try:
        degraded.decode(body, key, keyring)
    except Damaged as damage:
        return not isinstance(damage, UnknownMasterKey)
    return False


async def declare(
    declaration: Declaration,
    stores: Mapping[str, ObjectStore],
    keyring: Keyring,
    clock: Clock,
    within: float = TIMEOUT_S,
) -> set[str]:
    """Create the declaration on these stores, and return the names of the stores that have it afterwards."""
    body = degraded.encode(declaration, keyring, nonce_from(clock.new_id()))
    answers = await answers_before_deadline(
        stores, lambda store: store.create(declaration.key, body), within, wait_for_all=True
    )
    return {name for name, answer in answers.items() if isinstance(answer, CreateResult)}
