"""Decides about a primary that is another database system than the newest part of the log, as after pg_upgrade."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.errors import Refused, Unavailable
from threefold.protect.leader.continuity import NewPart, other_system
from threefold.storage.quorum.upgrade_notice import read_notice
from threefold.storage.stores.store import ObjectStore


class FormerSystem(Refused, kind="Refused"):
    """The primary is the database system of an earlier part of the log, such as a clone from before an upgrade."""


async def part_for_successor(
    stores: Mapping[str, ObjectStore], keyring: Keyring, *, part: int, systems: Sequence[int], primary: int
) -> NewPart:
    """Decide that a new part of the log follows ``part``, if an operator has accepted another database system.

    ``primary`` is the system identifier of that system, and ``systems`` has those of the log's parts. Without the
    acceptance, raises Unavailable during an upgrade, so that the DRaaS server waits, and Refused at any other time.
    """
    notice = await read_notice(stores, keyring)
    if notice.successor and notice.accepts(primary, after_part=part):
        return NewPart(notice.successor.reason, lacks=False, successor=primary)
    if notice.in_progress:
        raise Unavailable(
            f"the primary is database system {primary}, which is not accepted yet", hint="threefold upgrade accept"
        )
    refusal = other_system(systems[-1], primary)
    raise FormerSystem(refusal.message, hint=refusal.hint) if primary in systems else refusal
