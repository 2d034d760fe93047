"""Removes an erased person from the stored sources of other people's e-mail.

A source is encoded, so a name cannot be replaced in it. The source of a filed message is deleted; its text and files
stay. A message that is set aside has no other copy, so it only loses the person in its headers. An employee's forward
that is set aside is erased only if the person is the sole author of its messages; otherwise the erasure lists it.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Sequence
from typing import Final
from uuid import UUID

from threefold_crm.mail_in import forwards, mime, parser, stored
from threefold_crm.request_context import Tx

_ERASED: Final = b"erased@invalid.example"
# The source of a forward also has the text of the employee's note.
_DELETE: Final = """
    UPDATE crm.incoming_mail SET raw = NULL, addresses = '{}', html_digest = NULL
    WHERE outcome IN ('issue', 'answer', 'note') AND raw IS NOT NULL AND (
        addresses && %(addresses)s::text[] OR id = ANY(%(naming)s)
        OR coalesce(interaction_id, record_id) = ANY(%(naming)s)
        OR forwarded_by <> '' AND record_id IN (SELECT query_id FROM crm.interactions WHERE id = ANY(%(naming)s)))
"""
_STAFF: Final = "SELECT lower(email) AS email FROM crm.users WHERE role <> 'customer'"
_FORWARDS: Final = """
    SELECT id FROM crm.incoming_mail
    WHERE category = 'employee' AND outcome IN ('set aside', 'dismissed') AND raw IS NOT NULL AND EXISTS (
        SELECT FROM unnest(%s::text[]) word WHERE word LIKE '%%@%%' AND (
            word = sender OR word = ANY(addresses) OR position(word IN lower(preview)) > 0
            OR addresses = '{}' AND position(convert_to('<' || word || '>', 'UTF8') IN raw) > 0))
"""
_NAMES: Final = (
    "UPDATE crm.incoming_mail SET addresses = ARRAY(SELECT DISTINCT unnest(addresses || %s::text[])) WHERE id = %s"
)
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
    """Delete the sources that have an address of the person, and those of the records that have lost the name.

    An employee's address does not count: it is in all mail that this employee received or forwarded.
    """
    await tx.connection.execute(_DELETE, {"addresses": list(set(words) - await _staff(tx)), "naming": naming})


async def waiting_forwards(tx: Tx, words: Sequence[str]) -> list[UUID]:
    """The employees' messages that are set aside and have an address of the person."""
    return [row["id"] for row in await (await tx.connection.execute(_FORWARDS, [words])).fetchall()]


async def only_of_person(tx: Tx, ids: Sequence[UUID], words: Sequence[str]) -> list[UUID]:
    """The forwards whose sole author is the person. The others keep the address, by which the erasure lists them."""
    colleagues, found = await _staff(tx) - set(words), []
    for id_ in ids:
        mail = await asyncio.to_thread(parser.parse, await stored.source_of(tx.connection, id_))
        authors = await asyncio.to_thread(forwards.authors, mail) - colleagues or {mail.sender}
        if authors <= set(words):
            found.append(id_)
        else:
            await tx.connection.execute(_NAMES, [[each for each in mail.addresses if each in words], id_])
    return found


async def _staff(tx: Tx) -> set[str]:
    return {row["email"] for row in await (await tx.connection.execute(_STAFF)).fetchall()}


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
