"""Adds the rules for the application's files to the filling of a store: which seals to copy, and how to fence agents.

Every object under ``files/`` but a seal is copied from any store. For an entry, that has the effect of a delayed
request of its writer. A seal on one store may share its slot with a confirmed entry on the other two, and a second copy
of the seal would hide that entry. So it is copied if two sources hold a seal, or if all have answered and none has the
entry. In the second case, a joining store gets it with the last pass, when the old stores can confirm no more entries.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from contextlib import suppress

from threefold.kernel.clock import Clock
from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.errors import Fenced
from threefold.storage.files import set_keys
from threefold.storage.files.journal_writer import fence
from threefold.storage.files.set_objects import is_seal
from threefold.storage.files.set_stores import SetStores, stored_sets
from threefold.storage.quorum.constants import QUORUM
from threefold.storage.stores.store import Gone, ObjectStore, Unknown

JOURNAL = f"{set_keys.PREFIX}/{set_keys.JOURNAL}/"


async def slot_copy(
    key: str, source: ObjectStore, sources: Sequence[ObjectStore], keyring: Keyring, *, settled_only: bool
) -> bytes | Gone | Unknown | None:
    """Return the entry or seal that the filled store should get for a slot of the files' journal.

    ``source`` lists the slot. If it holds a seal, the other ``sources`` decide, as the module's docstring explains.
    Returns None if the seal has to wait for the last pass, and Unknown if too few stores answer. Raises Damaged for a
    damaged object.
    """
    body = await source.read(key)
    if not isinstance(body, bytes) or not is_seal(key, body, keyring):
        return body
    others = await asyncio.gather(*(each.read(key) for each in sources if each is not source))
    copies = [each for each in others if isinstance(each, bytes)]
    if any(len(each) == len(body) for each in copies):  # all seals have one size, and entries are longer
        return body
    if copies:
        return copies[0]  # the entry, which the caller verifies
    if len(others) < QUORUM - 1 or any(isinstance(each, Unknown) for each in others):
        return Unknown("a store does not answer")
    return None if settled_only else body


async def fence_sets(staying: Mapping[str, ObjectStore], keyring: Keyring, clock: Clock) -> None:
    """Fence the journal of every set of files, so that the files agents learn of the replacement of a store.

    This ends every run that began before the replacement was announced. An agent checks the membership once for each
    run. So afterwards each confirmed entry and its packs are either on a store that stays already, where the last pass
    finds them, or are written to both of them. Raises Unavailable or Damaged.
    """
    for name in await stored_sets(staying):
        with suppress(Fenced):  # by a run that began after the announcement
            await fence(SetStores(staying, keyring, clock, name))
