"""Keeps a message from making a second contact for a sender who is in the recycle bin.

The message is set aside. Only an employee restores the contact, because a sender's address can be forged.
"""

from __future__ import annotations

from typing import Final
from uuid import UUID

from threefold_crm.mail_in import senders
from threefold_crm.mail_out import copies
from threefold_crm.mail_out.compose import spellings
from threefold_crm.model.record_types import RECORD_TYPES
from threefold_crm.records import service as records
from threefold_crm.request_context import Tx

REASON: Final = "The customer was in the recycle bin when this message arrived. Filing it restores the contact."

# A contact that was merged into another one counts as deleted too, but must not be restored.
_DELETED: Final = f"""
    {copies.WITH_OTHER_ADDRESS}
    SELECT id FROM crm.contacts c
    WHERE deleted_at IS NOT NULL AND (lower(email) = ANY(%(spellings)s) OR id = ANY(ARRAY(TABLE found)))
      AND NOT EXISTS (SELECT FROM crm.merges WHERE dropped_id = c.id AND undone_at IS NULL)
      AND NOT EXISTS (SELECT FROM crm.erasures WHERE contact_id = c.id)
    ORDER BY deleted_at DESC, id LIMIT 1 FOR KEY SHARE OF c
"""  # noqa: S608 - constants


async def contact_of(tx: Tx, address: str) -> UUID | None:
    """Find the deleted contact with this address. None if another contact or an employee has the address."""
    if not address or await senders.contacts_of(tx, address) or await senders.employee_name(tx.connection, address):
        return None
    row = await (await tx.connection.execute(_DELETED, {"spellings": spellings(address)})).fetchone()
    return row["id"] if row else None


async def restore(tx: Tx, address: str) -> None:
    """Restore the deleted contact with this address, if there is one."""
    if contact := await contact_of(tx, address):
        await records.restore(tx, RECORD_TYPES["contacts"], contact)
