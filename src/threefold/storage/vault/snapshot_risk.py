"""Describes the risk that a new snapshot lacks objects that it needs, because a prune has run at the same time.

`Vault.endangered` (chunk_store.py) makes the check, and delete_intents.py explains why it is sufficient.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Protocol

from threefold.kernel.majority import QUORUM, STORES
from threefold.storage.vault.presence import Presence


@dataclass(frozen=True, slots=True)
class SnapshotRisk:
    """A snapshot may lose objects that it needs.

    ``why``: the reason. ``known``: False if that is only possible, because too few stores answer.
    """

    why: str
    known: bool = True


class NeededLog(Protocol):
    """The log objects that a snapshot needs (snapshot/needed_log.py)."""

    def needs(self, key: str) -> bool: ...

    async def presence(self, *, enough: int) -> Mapping[str, Presence]: ...


def too_few_copies(presence: Mapping[str, Presence], what: str, *, needed: int) -> SnapshotRisk | None:
    """Check that objects are on two stores. The danger is certain if fewer than ``needed`` stores can have one."""
    few = {key: found for key, found in sorted(presence.items()) if len(found.on) < QUORUM}
    lost = [key for key, found in few.items() if len(found.absent) > STORES - needed]
    if lost:
        return SnapshotRisk(f"{len(lost)} of its {what} were deleted while it was taken (the first is {lost[0]})")
    if few:
        why = f"{len(few)} of its {what} may not be on two stores (the first is {next(iter(few))})"
        return SnapshotRisk(why, known=False)
    return None
