"""The texts that employees reuse in answers: saved replies, which they share, and each employee's signature."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final
from uuid import UUID

from threefold.kernel.errors import NotFound
from threefold_crm.model.crm_errors import Invalid, Stale
from threefold_crm.model.field_validation import validate_value
from threefold_crm.model.record_types import Field, FieldType
from threefold_crm.request_context import Connection, Row, Tx

MAX_REPLIES: Final = 500
_NAME: Final = Field("name", FieldType.TEXT, required=True, maximum=80)
_BODY: Final = Field("body", FieldType.LONG, required=True, maximum=10_000)
_SIGNATURE: Final = Field("signature", FieldType.LONG, maximum=1000)


async def names(connection: Connection) -> list[Row]:
    return await (await connection.execute("SELECT id, name FROM crm.saved_replies ORDER BY lower(name)")).fetchall()


async def get(connection: Connection, id_: UUID) -> Row:
    row = await (await connection.execute("SELECT * FROM crm.saved_replies WHERE id = %s", [id_])).fetchone()
    if row is None:
        raise NotFound("saved reply not found", hint="a colleague may have deleted it")
    return row


async def save(tx: Tx, texts: Mapping[str, str], id_: UUID | None = None, version: int = 0) -> None:
    """Create a reply from ``name`` and ``body``, or change the given version of one. Raises Invalid and Stale."""
    name, body = _valid(_NAME, texts), _valid(_BODY, texts)
    await _lock(tx, id_, version)
    others = [row["name"].lower() for row in await names(tx.connection) if row["id"] != id_]
    if name.lower() in others:
        raise Invalid("invalid fields", {"name": "another saved reply has this name"})
    if len(others) >= MAX_REPLIES:
        raise Invalid(f"at most {MAX_REPLIES} replies can be saved", hint="delete one first")
    await tx.connection.execute(
        "INSERT INTO crm.saved_replies AS r (id, name, body) VALUES (%s, %s, %s)"
        " ON CONFLICT (id) DO UPDATE SET name = excluded.name, body = excluded.body, version = r.version + 1",
        [id_ or tx.new_id(), name, body],
    )


async def delete(tx: Tx, id_: UUID, version: int) -> None:
    await _lock(tx, id_, version)
    await tx.connection.execute("DELETE FROM crm.saved_replies WHERE id = %s", [id_])


async def signature_of(connection: Connection, user: UUID | None) -> str:
    row = await (await connection.execute("SELECT body FROM crm.signatures WHERE user_id = %s", [user])).fetchone()
    return row["body"] if row else ""


async def set_signature(tx: Tx, texts: Mapping[str, str]) -> None:
    await tx.connection.execute(
        "INSERT INTO crm.signatures VALUES (%s, %s) ON CONFLICT (user_id) DO UPDATE SET body = excluded.body",
        [tx.actor.user, _valid(_SIGNATURE, texts)],
    )


async def _lock(tx: Tx, id_: UUID | None, version: int) -> None:
    """Wait for other changes of saved replies. Raises Stale if this one has another version."""
    await tx.connection.execute("LOCK crm.saved_replies IN SHARE ROW EXCLUSIVE MODE")
    if id_ is not None and (await get(tx.connection, id_))["version"] != version:
        raise Stale("this saved reply was changed meanwhile", hint="copy your text, then open the reply again")


def _valid(field: Field, texts: Mapping[str, str]) -> str:
    try:
        return str(validate_value(field, texts.get(field.name, "").strip()))
    except ValueError as error:
        raise Invalid("invalid fields", {field.name: str(error)}) from None
