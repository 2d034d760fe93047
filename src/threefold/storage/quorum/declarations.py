"""Lists, reads and writes the declarations of reduced durability (degraded.py)."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass
from typing import Final

from threefold.kernel.clock import Clock
from threefold.kernel.errors import Damaged, Unavailable
from threefold.kernel.keys import Keyring
from threefold.kernel.sealed_document import nonce_from
from threefold.storage.quorum import degraded
from threefold.storage.quorum.degraded import Declaration
from threefold.storage.quorum.period_keys import PERIODS
from threefold.storage.stores.fan_out import TIMEOUT_S, answers_before_deadline
from threefold.storage.stores.store import CreateResult, ObjectStore, list_keys

_LIST_TIMEOUT_S: Final = 2.0
_PATIENT_S: Final = 15.0


@dataclass(frozen=True, slots=True)
class Declared:
    """The declarations that the stores have listed. ``holders``: by key. ``complete``: a quorum has answered."""

    stores: Mapping[str, ObjectStore]
    keyring: Keyring
    holders: Mapping[str, Collection[str]]
    complete: bool

    def active(self, prefix: str = "") -> list[str]:
        """The keys of those that are in force."""
        return [key for key in degraded.active_declarations(self.holders) if key.startswith(prefix)]

    @property
    def limited(self) -> bool:
        """Whether a guard may let commits return that the stores do not have."""
        return bool(self.active(degraded.LIMITS))

    @property
    def had_guard(self) -> bool:
        """Whether the wait has ever had a limit, or a guard has ever stood in."""
        return any(key.startswith((degraded.LIMITS, PERIODS)) for key in self.holders)

    async def completed(self) -> Declared:
        """List again, with more time, if too few stores have answered. The result may still be incomplete."""
        return self if self.complete else await list_declarations(self.stores, self.keyring, timeout_s=_PATIENT_S)

    async def read(self, key: str) -> Declaration:
        """Read the first intact copy. Raises Unavailable, Damaged."""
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
        """Say, by key, what a log that ends on this timeline may lack."""
        found = {}
        for key in (each for each in self.active() if degraded.concerns(each, system, timeline)):
            try:
                found[key] = (await self.read(key)).sentence
            except (Unavailable, Damaged) as error:
                found[key] = f"changes may be missing: {key} declares it, but {error.message}"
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
    return Declared(stores, keyring, holders, complete=answers > len(stores) // 2)


async def declare(
    declaration: Declaration,
    stores: Mapping[str, ObjectStore],
    keyring: Keyring,
    clock: Clock,
    within: float = TIMEOUT_S,
) -> set[str]:
    """Create the declaration on these stores. Returns those that have it now."""
    body = degraded.encode(declaration, keyring, nonce_from(clock.new_id()))
    answers = await answers_before_deadline(
        stores, lambda store: store.create(declaration.key, body), within, wait_for_all=True
    )
    return {name for name, answer in answers.items() if isinstance(answer, CreateResult)}
