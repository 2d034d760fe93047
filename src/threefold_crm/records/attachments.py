"""Files attached to records, of at most 25 MiB each. They are stored in the database, so a recovery restores them too.

The content is untrusted, so it is served only as a download, or as a preview that was encoded anew (previews.py).

A file belongs to a record, and may also belong to one message (an interaction). A customer sees the files of their own
cases, except those of messages that they cannot see: internal notes, deleted messages, and the messages of an earlier
customer of the case.
"""

from __future__ import annotations

import hashlib
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, Final
from uuid import UUID

from threefold.kernel.errors import NotFound
from threefold_crm.model import permissions
from threefold_crm.model.crm_errors import Invalid
from threefold_crm.model.list_query import PagePosition, cut, page_request
from threefold_crm.model.permissions import Actor
from threefold_crm.model.record_types import CASES, LINKABLE, RECORD_TYPES, RecordType
from threefold_crm.model.safe_file_names import safe_name, safe_type
from threefold_crm.records import company_settings
from threefold_crm.records import service as records
from threefold_crm.request_context import Connection, RecordChange, Row, Tx
from threefold_crm.sql import repository

MAX_SIZE: Final = 25 * 2**20
_BULKY_SIZE: Final = 2**20
_COLUMNS: Final = (
    "id, record_kind, record_id, name, media_type, size, encode(sha256, 'hex') AS sha256,"
    " version, created_at, created_by, interaction_id"
)
# Whether the customer of the case sees the file `a`.
_CUSTOMER_SEES: Final = f"""(a.record_kind IN ('queries', 'requests') AND (a.interaction_id IS NULL OR EXISTS (
    SELECT FROM crm.interactions i WHERE i.id = a.interaction_id AND i.deleted_at IS NULL
        AND a.record_id IN (i.query_id, i.request_id) AND {repository.PUBLIC_MESSAGE})))"""
_VISIBLE_FILES: Final = (
    f"SELECT {_COLUMNS}, {_CUSTOMER_SEES} AS customer_sees FROM crm.attachments a"  # noqa: S608 - constants
    f" WHERE deleted_at IS NULL AND (NOT %(customer)s OR {_CUSTOMER_SEES})"
)
# The files that came with the first message of a case were saved in the transaction that created the case.
_OF_MESSAGES: Final = """
    AND id IN (SELECT id FROM crm.attachments WHERE interaction_id = ANY(%(ids)s)
        UNION ALL SELECT f.id FROM crm.attachments f JOIN (
            SELECT id, created_at FROM crm.queries WHERE id = ANY(%(ids)s)
            UNION ALL SELECT id, created_at FROM crm.requests WHERE id = ANY(%(ids)s)
        ) c ON f.record_id = c.id AND f.created_at = c.created_at WHERE f.interaction_id IS NULL)
    AND (NOT %(customer)s OR EXISTS (
        SELECT FROM crm.queries WHERE id = a.record_id AND contact_id = %(contact)s AND deleted_at IS NULL
        UNION ALL SELECT FROM crm.requests WHERE id = a.record_id AND contact_id = %(contact)s AND deleted_at IS NULL))
    ORDER BY created_at, id
"""
# Files that were deleted before the column deleted_by existed: the last user who changed the row deleted the file (or
# merged its record).
_DELETED_FILES: Final = (
    "a.id, a.record_kind, a.record_id, a.name, a.media_type, a.size, encode(a.sha256, 'hex') AS sha256, a.version,"
    " a.created_at, a.created_by, a.interaction_id, a.deleted_at,"
    " coalesce(a.deleted_by, a.updated_by) AS deleted_by, u.full_name AS who"
    " FROM crm.attachments a LEFT JOIN crm.users u ON u.id = coalesce(a.deleted_by, a.updated_by)"
)
_DELETED_SORT: Final = "-deleted_at"


@dataclass(frozen=True, slots=True)
class NewFile:
    """A file as its sender named and declared it."""

    name: str
    media_type: str
    data: bytes


def size_problem(size: int) -> str:
    """Why a file of this size is refused, or an empty text."""
    if size > MAX_SIZE:
        return f"is larger than {MAX_SIZE // 2**20} MiB"
    return "" if size else "is empty"


async def put(
    tx: Tx, kind: RecordType, id_: UUID, name: str, media_type: str, data: bytes, *, interaction: UUID | None = None
) -> Row:
    """Attach a file to a record. Customers can attach files to their own cases only.

    ``interaction``: the id of the message that the file belongs to. The file of a merged case goes to the case that
    remains.
    """
    return await _put(tx, kind, id_, NewFile(name, media_type, data), interaction, tx.new_id())


async def _put(tx: Tx, kind: RecordType, id_: UUID, file: NewFile, interaction: UUID | None, file_id: UUID) -> Row:
    data = file.data
    if interaction is not None and kind.name in CASES:
        message = await repository.one(
            tx.connection, tx.actor, RECORD_TYPES["interactions"], interaction, deleted=False
        )
        id_ = message[f"{kind.one}_id"] or id_
    record = await _check(tx.connection, tx.actor, kind, id_)
    if record.get("merged_into_id") and interaction is None:
        return await _put(tx, kind, record["merged_into_id"], file, None, file_id)
    if problem := size_problem(len(data)):
        raise Invalid(f"the file {problem}", {"file": problem}, hint="send a smaller file, or a link to it")
    if tx.actor.is_customer:  # the lock serialises uploads, so that concurrent ones cannot exceed the limits together
        await tx.connection.execute("SELECT FROM crm.users WHERE id = %s FOR NO KEY UPDATE", [tx.actor.user])
        await check_quota(tx, [file], with_name=False)
    tx.bulky = tx.bulky or len(data) > _BULKY_SIZE
    sha256 = hashlib.sha256(data).digest()
    await tx.connection.execute(
        "INSERT INTO crm.blobs (sha256, size, bytes) VALUES (%s, %s, %b) ON CONFLICT DO NOTHING",
        [sha256, len(data), data],
    )
    cursor = await tx.connection.execute(
        "INSERT INTO crm.attachments AS a (id, record_kind, record_id, name, media_type, size, sha256, interaction_id)"  # noqa: S608 - constants
        f" VALUES (%s, %s, %s, %s, %s, %s, %s, %s) RETURNING {_COLUMNS}, {_CUSTOMER_SEES} AS customer_sees",
        [file_id, kind.name, id_, safe_name(file.name), safe_type(file.media_type), len(data), sha256, interaction],
    )
    row = (await cursor.fetchall())[0]
    await _note_change(tx, row)
    return row


async def put_all(
    tx: Tx, kind: RecordType, id_: UUID, files: Sequence[NewFile], *, interaction: UUID | None = None
) -> list[Row]:
    """Attach several files. They are listed in this order, because their ids ascend."""
    ids = sorted(tx.new_id() for _ in files)
    return [await _put(tx, kind, id_, file, interaction, file_id) for file, file_id in zip(files, ids, strict=True)]


async def of(connection: Connection, actor: Actor, kind: RecordType, id_: UUID, *, deleted: bool = False) -> list[Row]:
    """The files of one record that the actor may see, oldest first, without their content.

    ``deleted``: also if the record itself is in the recycle bin.
    """
    await _check(connection, actor, kind, id_, deleted=deleted)
    cursor = await connection.execute(
        f"{_VISIBLE_FILES} AND record_id = %(id)s ORDER BY created_at, id LIMIT 500",
        {"id": id_, "customer": actor.is_customer},
    )
    return await cursor.fetchall()


async def of_messages(connection: Connection, actor: Actor, interaction_ids: Sequence[UUID]) -> dict[UUID, list[Row]]:
    """The files that the actor may see, by message. A message without files is left out.

    The id of a case stands for its first message.
    """
    cursor = await connection.execute(
        _VISIBLE_FILES + _OF_MESSAGES,
        {"ids": list(interaction_ids), "customer": actor.is_customer, "contact": actor.contact},
    )
    found: dict[UUID, list[Row]] = {}
    for row in await cursor.fetchall():
        found.setdefault(row["interaction_id"] or row["record_id"], []).append(row)
    return found


async def deleted_of(connection: Connection, actor: Actor, kind: RecordType, id_: UUID) -> list[Row]:
    """The deleted files of one record, last deleted first, with the time and the user of each deletion."""
    _check_employee(actor)
    await records.get(connection, actor, kind, id_, deleted=True)
    cursor = await connection.execute(
        f"SELECT {_DELETED_FILES} WHERE a.record_id = %s AND a.deleted_at IS NOT NULL"
        " ORDER BY a.deleted_at DESC, a.id DESC LIMIT 500",
        [id_],
    )
    return await cursor.fetchall()


async def deleted(
    connection: Connection, actor: Actor, after: str | None = None, before: str | None = None, limit: int = 50
) -> tuple[list[Row], str | None, str | None]:
    """One page of all deleted files, last deleted first, and the cursors of the previous and the next page."""
    _check_employee(actor)
    turned = page_request(after, before, _DELETED_SORT)
    direction, operator = turned.walk(_DELETED_SORT)
    cursor = await connection.execute(
        f"SELECT {_DELETED_FILES} WHERE a.deleted_at IS NOT NULL"
        f" AND (%(at)s::timestamptz IS NULL OR (a.deleted_at, a.id) {operator} (%(at)s::timestamptz, %(id)s))"
        f" ORDER BY a.deleted_at {direction}, a.id {direction} LIMIT %(limit)s",
        {
            "at": turned.place.value if turned.place else None,
            "id": turned.place.id if turned.place else None,
            "limit": limit + 1,
        },
    )
    rows = await cursor.fetchall()
    return cut(rows, limit, turned, lambda row: PagePosition(_DELETED_SORT, row["deleted_at"].isoformat(), row["id"]))


async def find(connection: Connection, actor: Actor, attachment: UUID) -> Row:
    """One file without its content.

    Raises the same NotFound if the file does not exist and if the actor may not see it. Actors who may see the recycle
    bin also get the files of deleted records.
    """
    cursor = await connection.execute(
        f"{_VISIBLE_FILES} AND id = %(id)s", {"id": attachment, "customer": actor.is_customer}
    )
    row = await cursor.fetchone()
    if row is None:
        raise NotFound("file not found")
    try:
        await _check(connection, actor, RECORD_TYPES[row["record_kind"]], row["record_id"], deleted=True)
    except NotFound:
        raise NotFound("file not found") from None
    return row


async def content(connection: Connection, file: Row) -> bytes:
    """The content of a file that `find`, `of` or `of_messages` returned.

    It arrives in pieces, because libpq keeps a buffer of the largest row for as long as the connection lives.
    """
    cursor = await connection.execute(
        "SELECT substring(bytes FROM start FOR %(piece)s) AS piece"
        " FROM crm.blobs, generate_series(1, size, %(piece)s::integer) start"
        " WHERE sha256 = decode(%(sha256)s, 'hex') ORDER BY start",
        {"sha256": file["sha256"], "piece": _BULKY_SIZE},
        binary=True,
    )
    pieces = [row["piece"] for row in await cursor.fetchall()]
    if not pieces:
        raise NotFound("the content of this file has been erased")
    return b"".join(pieces)


async def get(connection: Connection, actor: Actor, attachment: UUID) -> tuple[Row, bytes]:
    """One file and its content. Raises NotFound like `find`."""
    row = await find(connection, actor, attachment)
    return row, await content(connection, row)


async def delete(tx: Tx, attachment: UUID) -> None:
    """Mark a file as deleted; `restore` undoes it. Only the erasure of a person removes the content."""
    await _set_deleted(tx, attachment, deleted=True)


async def restore(tx: Tx, attachment: UUID) -> None:
    await _set_deleted(tx, attachment, deleted=False)


async def check_quota(tx: Tx, files: Sequence[NewFile], *, with_name: bool = True) -> None:
    """Raise Invalid if these files exceed the limits of a customer.

    A form calls this before its first write, so that it is refused at once also while the database is away.
    """
    if not files or not tx.actor.is_customer:
        return
    cursor = await tx.connection.execute(
        "SELECT count(*) AS files, coalesce(sum(size), 0)::bigint AS bytes FROM crm.attachments"
        " WHERE created_by = %s AND deleted_at IS NULL",
        [tx.actor.user],
    )
    used = (await cursor.fetchall())[0]
    limits = await company_settings.read(tx.connection)
    hint = "send a link to the file, or ask us to delete files that are no longer needed"
    left = max(limits.mib_per_customer * 2**20 - used["bytes"], 0)
    for count, file in enumerate(files, used["files"] + 1):
        if count > limits.files_per_customer:
            problem = f"exceeds your limit of {limits.files_per_customer} files"
        elif len(file.data) > left:
            problem = f"exceeds your storage limit of {limits.mib_per_customer} MiB; {left // 2**10} KiB are left"
        else:
            left -= len(file.data)
            continue
        raise (
            refusal(file.name, problem, hint)
            if with_name
            else Invalid(f"the file {problem}", {"file": problem}, hint=hint)
        )


def refusal(name: str, problem: str, hint: str) -> Invalid:
    """The error for a file that is refused, under a form's field ``file``."""
    named = f"“{safe_name(name)}” {problem}"
    return Invalid(f"the file {named}", {"file": named}, hint=hint)


def _check_employee(actor: Actor) -> None:
    if actor.is_customer:
        raise NotFound("not found")
    permissions.check(actor, permissions.Permission.ATTACH)


async def _check(connection: Connection, actor: Actor, kind: RecordType, id_: UUID, *, deleted: bool = False) -> Row:
    if actor.is_customer and kind.name not in CASES:
        raise NotFound("not found")
    if not actor.is_customer:
        permissions.check(actor, permissions.Permission.READ, kind.name)
    if kind.name not in LINKABLE:
        raise Invalid(f"{kind.name} cannot have files", {"kind": f"must be one of {', '.join(LINKABLE)}"})
    return await records.get(connection, actor, kind, id_, deleted=deleted)


async def _set_deleted(tx: Tx, attachment: UUID, *, deleted: bool) -> None:
    if tx.actor.is_customer:
        raise NotFound("file not found")
    permissions.check(tx.actor, permissions.Permission.ATTACH)
    cursor = await tx.connection.execute(
        "UPDATE crm.attachments a SET deleted_at = CASE WHEN %(deleted)s THEN now() END,"  # noqa: S608 - constants
        " deleted_by = CASE WHEN %(deleted)s THEN crm.acting('user') END"
        " WHERE id = %(id)s AND (deleted_at IS NULL) = %(deleted)s"
        f" RETURNING record_kind, record_id, {_CUSTOMER_SEES} AS customer_sees",
        {"deleted": deleted, "id": attachment},
    )
    row: dict[str, Any] | None = await cursor.fetchone()
    if row is None:
        raise NotFound("file not found" if deleted else "file not found in the recycle bin")
    permissions.check(tx.actor, permissions.Permission.ATTACH, row["record_kind"])
    await _note_change(tx, row)


async def _note_change(tx: Tx, file: Row) -> None:
    """Update the open pages of the file's record. The customer's pages learn only of files that the customer sees."""
    kind = RECORD_TYPES[file["record_kind"]]
    if file["customer_sees"]:
        repository.note(tx, kind, await repository.one(tx.connection, tx.actor, kind, file["record_id"], deleted=True))
    else:
        tx.changed.add(RecordChange(kind.name, file["record_id"]))
