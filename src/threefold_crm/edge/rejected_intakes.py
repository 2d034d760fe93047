"""Keeps the text and the files of a deferred request that could not be filed, so that nothing accepted is lost."""

from __future__ import annotations

from typing import Any
from uuid import UUID, uuid5

from psycopg.types.json import Jsonb

from threefold.kernel.errors import NotFound
from threefold_crm.edge.deferrable import Envelope, content_of
from threefold_crm.model.permissions import Actor
from threefold_crm.request_context import Connection, Row, Tx


async def keep(tx: Tx, envelope: Envelope, problem: dict[str, Any], *, with_content: bool) -> None:
    """Record the rejection, unless the request is already filed or rejected."""
    content = content_of(envelope.target, envelope.media_type, envelope.body)
    files = {uuid5(envelope.id, str(number)): file for number, file in enumerate(content.files) if file.size}
    sent = {
        "method": envelope.method,
        "target": envelope.target,
        "type": content.media_type,
        "body": content.text,
        "files": [
            {"name": file.name, "size": file.size, "link": f"/intake/files/{id_}"} for id_, file in files.items()
        ],
    }
    cursor = await tx.connection.execute(
        """INSERT INTO edge.intake (id, user_id, device_id, state, title, taken_at, problem, sent)
           VALUES (%s, %s, %s, 'rejected', %s, %s, %s, %s) ON CONFLICT DO NOTHING""",
        (
            envelope.id,
            envelope.user,
            envelope.device,
            envelope.title.replace("\0", "") if with_content else "",
            envelope.taken,
            Jsonb(problem),
            Jsonb(sent) if with_content else None,
        ),
    )
    if not cursor.rowcount or not with_content:
        return
    for id_, file in files.items():
        tx.bulky = True
        await tx.connection.execute(
            "INSERT INTO edge.intake_files (id, intake_id, name, media_type, bytes) VALUES (%s, %s, %s, %s, %b)",
            (id_, envelope.id, file.name, file.media_type, b"".join(file.pieces)),
        )


async def file(connection: Connection, actor: Actor, id_: UUID) -> Row:
    """One file with its ``bytes``. Raises NotFound unless the actor is its sender or an employee."""
    cursor = await connection.execute(
        """SELECT f.name, f.media_type, f.bytes FROM edge.intake_files f JOIN edge.intake i ON i.id = f.intake_id
           WHERE f.id = %s AND (%s OR i.user_id = %s)""",
        (id_, not actor.is_customer, actor.user),
        binary=True,
    )
    row = await cursor.fetchone()
    if row is None:
        raise NotFound("file not found")
    return row
