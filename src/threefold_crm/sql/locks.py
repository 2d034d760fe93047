"""Row locks on several records, always taken in one order: by record type (`ORDER`), then by id. This avoids deadlocks.

A change to one record locks it when it writes it. An operation on several records (a merge, a batch, a bulk request, a
deletion with dependent records, and the undo of each) first finds the records without locking them, then locks all of
them here, and only then writes. Referenced records are locked before the records that refer to them. For example, a
change that assigns a record to an account first takes a shared lock on the account, then locks the record. A merge of
the account also locks the account first.

The rows that describe such operations (in crm.merges, crm.batches and crm.deletions) are locked after all records.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any, Final
from uuid import UUID

from psycopg import sql

from threefold_crm.model.record_types import CASES, MERGEABLE, RECORD_TYPES, RecordType
from threefold_crm.request_context import Tx

# The lock order of record types: referenced records come before the records that refer to them.
ORDER: Final = (
    "accounts",
    "contacts",
    "products",
    "teams",
    "tags",
    "policies",
    "queries",
    "requests",
    "interactions",
    "affiliations",
    "notes",
    "deals",
    "users",
    "tasks",
    "attachments",
    "prices",
    "taggings",
)
RANK: Final[Mapping[str, int]] = {name: number for number, name in enumerate(ORDER)}
# The columns of an interaction that refer to its case. A new interaction changes the case.
_CASE_COLUMNS: Final = {"query_id": "queries", "request_id": "requests"}
RecordRef = tuple[str, UUID]


async def take(tx: Tx, wanted: Iterable[RecordRef], shared: Iterable[RecordRef] = ()) -> None:
    """Lock records until the transaction ends.

    ``wanted``: records that the transaction changes. ``shared``: records that it refers to; the lock prevents that they
    are merged or physically deleted. Records that no longer exist are skipped. If a record type is in both, all its
    records get the stronger lock in one statement, because two statements would break the lock order.
    """
    changed, kept = _by_kind(wanted), _by_kind(shared)
    for name in ORDER:
        ids = changed.get(name, set()) | kept.get(name, set())
        if not ids:
            continue
        strength = "KEY SHARE" if name not in changed else "UPDATE" if name in CASES else "NO KEY UPDATE"
        statement = sql.SQL("SELECT id FROM {} WHERE id = ANY(%s) ORDER BY id FOR {}").format(
            sql.Identifier("crm", name), sql.SQL(strength)
        )
        await tx.connection.execute(statement, [sorted(ids)])


def referenced_records(kind: str, values: Mapping[str, Any]) -> list[RecordRef]:
    """The records that ``values`` refer to and that a concurrent merge could remove; pass them to `take` as shared."""
    of: RecordType | None = RECORD_TYPES.get(kind)
    found: list[RecordRef] = []
    for field in of.fields if of is not None else ():
        id_ = id_of(values.get(field.name))
        if field.refers in MERGEABLE and id_ is not None:
            found.append((field.refers, id_))
    about, record = values.get("record_kind"), id_of(values.get("record_id"))
    if about in MERGEABLE and record is not None:
        found.append((about, record))
    return found


def changed_cases(kind: str, values: Mapping[str, Any]) -> list[RecordRef]:
    """The cases that a new record of this type changes; pass them to `take` as wanted."""
    if kind != "interactions":
        return []
    return [(name, id_) for column, name in _CASE_COLUMNS.items() if (id_ := id_of(values.get(column))) is not None]


def id_of(value: Any) -> UUID | None:
    """Convert a value to an id; None if it is not a valid id. Validation reports the error later."""
    if isinstance(value, UUID):
        return value
    try:
        return UUID(value) if isinstance(value, str) else None
    except ValueError:
        return None


def _by_kind(records: Iterable[RecordRef]) -> dict[str, set[UUID]]:
    found: dict[str, set[UUID]] = {}
    for name, id_ in records:
        found.setdefault(name, set()).add(id_)
    return found
