"""Reads the list of incoming messages, for the pages."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final
from uuid import UUID

from threefold.crm.request_context import Connection, Row

_DETAILS: Final = """
    SELECT coalesce(interaction_id, record_id) AS id, sender, sender_name, quoted, warning FROM crm.incoming_mail
    WHERE (interaction_id = ANY(%(ids)s) AND outcome IN ('answer', 'note'))
       OR (record_id = ANY(%(ids)s) AND outcome = 'issue')
"""


async def details_of(connection: Connection, ids: Iterable[UUID]) -> dict[UUID, Row]:
    """The sender, quoted text and warning of the messages that came by e-mail. Only employees may see them.

    ``ids``: of interactions, and of cases for their first message.
    """
    cursor = await connection.execute(_DETAILS, {"ids": list(ids)})
    return {row["id"]: row for row in await cursor.fetchall()}
