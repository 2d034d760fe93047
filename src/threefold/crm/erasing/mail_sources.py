"""Removes an erased person from the stored sources of other people's e-mail.

A source is encoded, so a name cannot be replaced in it. The source of a filed message is deleted; its text and files
stay. A message that is set aside has no other copy, so it only loses the person in its headers.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Final
from uuid import UUID

from threefold.crm.mail_in import mime
from threefold.crm.request_context import Tx

_ERASED: Final = b"erased@invalid.example"
# The source of a forward also has the text of the employee's note.
_DELETE: Final = """
    UPDATE crm.incoming_mail SET raw = NULL, addresses = '{}', html_digest = NULL
    WHERE outcome IN ('issue', 'answer', 'note') AND raw IS NOT NULL AND (
        addresses && %(words)s::text[] OR id = ANY(%(naming)s) OR coalesce(interaction_id, record_id) = ANY(%(naming)s)
        OR forwarded_by <> '' AND record_id IN (SELECT query_id FROM crm.interactions WHERE id = ANY(%(naming)s)))
"""
_SET_ASIDE: Final = """
    SELECT id FROM crm.incoming_mail
    WHERE outcome IN ('set aside', 'dismissed') AND raw IS NOT NULL AND (cc || reply_to || mailer) && %s::text[]
"""
_REPLACE: Final = """
    UPDATE crm.incoming_mail SET raw = %(raw)b,
        list_name = CASE WHEN list_name <> ALL(%(words)s) THEN list_name ELSE '' END,
        addresses = ARRAY(SELECT a FROM unnest(addresses) a WHERE a <> ALL(%(words)s) OR strpos(lower(preview), a) > 0)
    WHERE id = %(id)s
"""


async def erase(tx: Tx, words: Sequence[str], naming: Sequence[UUID]) -> None:
    """Delete the sources that have an address of the person, and those of the records that have lost the name."""
    await tx.connection.execute(_DELETE, {"words": words, "naming": naming})


async def erase_recipient(tx: Tx, words: Sequence[str]) -> None:
    """Replace the person in the headers of messages that are set aside. Call it while their rows list the person."""
    addresses = b"|".join(re.escape(each.encode()) for each in words if "@" in each)
    entry = re.compile(
        rb'(?:"[^"]{0,200}"\s?|[^,:;<>"]{0,200})<(?:%b)>|(?<![\w.+-])(?:%b)(?![\w.-])' % (addresses, addresses),
        re.IGNORECASE,
    )
    for row in await (await tx.connection.execute(_SET_ASIDE, [words])).fetchall() if addresses else ():
        cursor = await tx.connection.execute(
            "SELECT raw FROM crm.incoming_mail WHERE id = %s", [row["id"]], binary=True
        )
        headers, body = mime.split((await cursor.fetchall())[0]["raw"])
        raw = entry.sub(b" " + _ERASED, headers) + b"\n" + body
        await tx.connection.execute(_REPLACE, {"id": row["id"], "raw": raw, "words": words})
