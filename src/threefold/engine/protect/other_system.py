"""Decides about a primary that is another database system than the newest part of the log, as after pg_upgrade."""

from __future__ import annotations

from collections.abc import Mapping

from threefold.engine.protect.continuity import NewPart, other_system
from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.errors import Unavailable
from threefold.storage.quorum.upgrade_notice import read_notice
from threefold.storage.stores.store import ObjectStore


async def part_for_successor(
    stores: Mapping[str, ObjectStore], keyring: Keyring, *, part: int, protected: int, primary: int
) -> NewPart:
    """Decide that a new part of the log follows ``part``, if an operator has accepted another database system.

    ``primary`` is the system identifier of that system, and ``protected`` the log's. Without the acceptance, raises
    Unavailable during an upgrade, so that the DRaaS server waits, and Refused at any other time.
    """
    notice = await read_notice(stores, keyring)
    successor = notice.successor
    if successor is not None and (successor.after_part, successor.system_identifier) == (part, primary):
        return NewPart(successor.reason, lacks=False, successor=primary)
    if notice.in_progress:
        raise Unavailable(
            f"the primary is database system {primary}, which is not accepted yet", hint="threefold upgrade accept"
        )
    raise other_system(protected, primary)
