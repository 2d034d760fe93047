"""Finds duplicates, merges two records into one, and undoes merges.

A merge moves all references from the dropped record to the kept one, fills empty fields of the kept record from the
dropped one, and moves the dropped record to the recycle bin. All changed values are stored as edits, so an undo
restores both records. References that are added after the merge stay with the kept record. The references of deleted
records are moved too, so that a record that is restored later refers to the kept one.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Final
from uuid import UUID

from psycopg import sql
from psycopg.types.json import Jsonb

from threefold.kernel.errors import NotFound
from threefold_crm.clocks import case_clocks, case_states
from threefold_crm.model import opt_outs, permissions, phone_numbers
from threefold_crm.model.crm_errors import Conflict, Invalid
from threefold_crm.model.record_types import MERGEABLE, OTHER_PHONES, RECORD_TYPES, FieldType, RecordType
from threefold_crm.notifications import unread
from threefold_crm.records import edits
from threefold_crm.records.edits import Edit
from threefold_crm.request_context import Connection, RecordChange, Row, Tx
from threefold_crm.sql import locks, repository

_LINK_COLUMNS: Final = (("tasks", "record_id"), ("attachments", "record_id"), ("taggings", "record_id"))
# The columns that refer to each record type. `record_id` can refer to several record types; its values are UUIDs, so
# they match the records of one type only.
REFERENCES: Final[Mapping[str, tuple[tuple[str, str], ...]]] = {
    "contacts": (
        ("queries", "contact_id"),
        ("requests", "contact_id"),
        ("interactions", "contact_id"),
        ("affiliations", "contact_id"),
        ("deals", "contact_id"),
        ("users", "contact_id"),
        *_LINK_COLUMNS,
    ),
    "accounts": (
        ("contacts", "account_id"),
        ("queries", "account_id"),
        ("requests", "account_id"),
        ("interactions", "account_id"),
        ("affiliations", "account_id"),
        ("deals", "account_id"),
        ("notes", "account_id"),
        *_LINK_COLUMNS,
    ),
    "queries": (("interactions", "query_id"), *_LINK_COLUMNS),
    "requests": (("interactions", "request_id"), *_LINK_COLUMNS),
}
_SAME_PERSON: Final = "the same name and telephone number"
_SAME_KEY: Final = "SELECT array_agg(id) AS ids FROM crm.{} WHERE deleted_at IS NULL{} GROUP BY {} HAVING count(*) > 1"
_SAME_OTHER_PHONE: Final = """
    SELECT ids FROM (
        SELECT ids || ARRAY(SELECT id FROM crm.contacts WHERE deleted_at IS NULL AND phone <> ''
                            AND crm.person_key(full_name, phone) = key AND id <> ALL(ids)) AS ids
        FROM (SELECT crm.person_key(full_name, other) AS key, array_agg(DISTINCT id) AS ids
              FROM crm.contacts, unnest(other_phones) other WHERE deleted_at IS NULL AND cardinality(other_phones) > 0
                AND other_phones <> '{}'  -- the planner has statistics only for this spelling of the condition
              GROUP BY 1) others OFFSET 0
    ) groups WHERE cardinality(ids) > 1"""
# What duplicates have in common, and the statement for the ids of each group. An empty value does not count.
_GROUPS: Final = {
    "contacts": (
        (
            "the same mail address",
            _SAME_KEY.format("contacts", " AND crm.email_key(email) <> crm.email_key('')", "crm.email_key(email)"),
        ),
        (_SAME_PERSON, _SAME_OTHER_PHONE),
        (_SAME_PERSON, _SAME_KEY.format("contacts", " AND phone <> ''", "crm.person_key(full_name, phone)")),
    ),
    "accounts": (("the same name", _SAME_KEY.format("accounts", "", "crm.name_key(name)")),),
}


@dataclass(frozen=True, slots=True)
class Duplicates:
    """A group of probable duplicates. ``why``: what they have in common. ``rows``: the records, oldest first."""

    why: str
    rows: list[Row]


async def duplicates(connection: Connection, kind: RecordType, limit: int = 50) -> list[Duplicates]:
    """Groups of records with the same value in a field that should be unique. Each group is returned once."""
    _check_kind(kind)
    found: list[Duplicates] = []
    seen: list[set[UUID]] = []
    members = sql.SQL("SELECT {} FROM {} WHERE id = ANY(%s) ORDER BY id").format(
        repository.selected(kind), repository.table(kind.name)
    )
    for why, groups in _GROUPS[kind.name]:
        if len(found) >= limit:
            break
        for group in await (await connection.execute(groups + " LIMIT %s", [limit])).fetchall():
            rows = await (await connection.execute(members, [group["ids"]])).fetchall()
            if why == _SAME_PERSON:  # the key has only the last digits
                rows = [
                    row for row in rows if any(row is not each and phone_numbers.shared(row, each) for each in rows)
                ]
            ids = {row["id"] for row in rows}
            if len(ids) > 1 and not any(ids <= each for each in seen):
                seen.append(ids)
                found.append(Duplicates(why, rows))
    return found[:limit]


async def merge(tx: Tx, kind: RecordType, keep: UUID, drop: UUID, choices: Mapping[str, str] | None = None) -> UUID:
    """Merge the record ``drop`` into ``keep`` and return the id of the merge.

    ``choices``: for a field, whether to take the value of 'keep' or 'drop'. The default is keep's value, or drop's if
    keep's is empty. A contact keeps the telephone numbers of both; the choice for ``phone`` decides which is first.
    """
    permissions.check(tx.actor, permissions.Permission.MERGE, kind.name)
    _check_kind(kind)
    kept, dropped = await _lock_pair(tx, kind, keep, drop)
    if (await tx.connection.execute("SELECT FROM crm.desk_customers WHERE contact_id = %s", [drop])).rowcount:
        hint = "keep that contact instead; if both come from the application, merge them there"
        raise Conflict("the contact that would be dropped comes from the application's feed", hint=hint)
    await _lock_references(tx, kind, drop)
    applied: list[Edit] = []
    for name, column in REFERENCES[kind.name]:
        applied += await _drop_duplicate_links(tx, name, column, keep, drop)
        applied += await edits.move(tx, name, column, drop, keep)
    applied += await edits.put(tx, kind.name, drop, {"deleted_at": tx.now.isoformat()})
    values = _merged_values(kind, kept, dropped, choices or {})
    sources = opt_outs.merged_sources(kept, dropped) if kind.name == "contacts" else {}
    applied += await edits.put(tx, kind.name, keep, values, untracked=sources)
    return await _store_merge(tx, kind, keep, drop, applied)


async def merge_cases(tx: Tx, kind: RecordType, into: UUID, other: UUID) -> Row:
    """Merge the case ``other`` into ``into``, with its interactions.

    ``other`` is not deleted: its status and ``merged_into_id`` show that it was merged.
    """
    permissions.check(tx.actor, permissions.Permission.WORK, kind.name)
    target, merged = await _lock_pair(tx, kind, into, other)
    for each in (target, merged):
        if each["merged_into_id"]:
            raise Conflict(f"the {kind.word} {each['id']} was merged already", hint="undo that merge first")
    if target["contact_id"] != merged["contact_id"]:
        raise Conflict(
            "the issues belong to different customers",
            hint="customers see only their own issues, so answer each one separately",
        )
    await _lock_references(tx, kind, other)
    applied: list[Edit] = []
    for name, column in REFERENCES[kind.name]:
        applied += await _drop_duplicate_links(tx, name, column, into, other)
        applied += await edits.move(tx, name, column, other, into)
    watchers = list(dict.fromkeys([*target["watchers"], *merged["watchers"]]))[:50]
    responded = min(filter(None, (target["first_responded_at"], merged["first_responded_at"])), default=None)
    combined = {"watchers": [str(user) for user in watchers], "first_responded_at": _text(responded)}
    applied += await edits.put(tx, kind.name, into, combined)
    closed = {"status": case_states.MERGED[kind.name], "resolved_at": _text(merged["resolved_at"] or tx.now)}
    applied += await edits.put(tx, kind.name, other, {**closed, "paused_at": None, "merged_into_id": str(into)})
    await unread.count_merge(tx, kind.name, into)
    await _store_merge(tx, kind, into, other, applied)
    return await case_clocks.lock_case(tx, kind, into)


async def undo(tx: Tx, merge_id: UUID) -> Row:
    """Undo a merge and return it. Raises Conflict if a value that the merge set has changed since."""
    found = await tx.connection.execute("SELECT * FROM crm.merges WHERE id = %s", [merge_id])
    row = await found.fetchone()
    if row is None:
        raise NotFound("merge not found")
    kind = RECORD_TYPES[row["kind"]]
    operation = permissions.Permission.MERGE if kind.name in MERGEABLE else permissions.Permission.WORK
    permissions.check(tx.actor, operation, kind.name)
    await edits.hold(tx, edits.loaded(row["edits"] or ()))
    found = await tx.connection.execute("SELECT * FROM crm.merges WHERE id = %s FOR UPDATE", [merge_id])
    row = (await found.fetchall())[0]  # read again: a concurrent request may have undone it
    if row["undone_at"]:
        raise Conflict("this merge was undone already")
    if row["edits"] is None:
        raise Conflict("a person in this merge was erased, so the earlier values are no longer stored")
    await edits.undo(tx, edits.loaded(row["edits"]))
    _note_changes(tx, kind, row["kept_id"], row["dropped_id"])
    done = await tx.connection.execute(
        "UPDATE crm.merges SET undone_at = now(), undone_by = crm.acting('user') WHERE id = %s"
        " RETURNING id, kind, kept_id, dropped_id, at, by, undone_at, undone_by",
        [merge_id],
    )
    return (await done.fetchall())[0]


async def merges(connection: Connection, kind: RecordType, limit: int = 50) -> list[Row]:
    """The merges of a record type, newest first.

    ``undoable``: the merge is not undone yet, and no person in it was erased. Later changes to the records can still
    prevent the undo.
    """
    title = sql.Identifier(kind.title)
    statement = sql.SQL(
        "SELECT m.id, m.kind, kept_id, dropped_id, k.{title} AS kept, d.{title} AS dropped, at, by,"
        " u.full_name AS who, undone_at, undone_by, undone_at IS NULL AND edits IS NOT NULL AS undoable"
        " FROM crm.merges m LEFT JOIN {table} k ON k.id = kept_id LEFT JOIN {table} d ON d.id = dropped_id"
        " LEFT JOIN crm.users u ON u.id = m.by WHERE m.kind = %s ORDER BY at DESC, m.id DESC LIMIT %s"
    ).format(title=title, table=repository.table(kind.name))
    return await (await connection.execute(statement, [kind.name, limit])).fetchall()


async def successor(connection: Connection, id_: UUID) -> UUID:
    """The record that ``id_`` was merged into, or ``id_`` itself. For a form that was filled in before the merge."""
    query = """
        WITH RECURSIVE chain (id, step) AS (
            SELECT %s::uuid, 0 UNION ALL
            SELECT kept_id, step + 1 FROM chain JOIN crm.merges m ON dropped_id = chain.id
            WHERE undone_at IS NULL AND step < 50)
        SELECT id FROM chain ORDER BY step DESC LIMIT 1"""
    found: UUID = (await (await connection.execute(query, [id_])).fetchall())[0]["id"]
    return found


async def _lock_pair(tx: Tx, kind: RecordType, keep: UUID, drop: UUID) -> tuple[Row, Row]:
    """Lock both records and return them as (kept, dropped).

    The lock order does not depend on which one is kept, so two merges of the same pair cannot deadlock.
    """
    if keep == drop:
        raise Invalid(f"the {kind.word} cannot be merged with itself", {"other": f"must be another {kind.word}"})
    accounts: set[UUID] = set()
    if kind.name == "contacts":  # the kept contact may take over the account of the dropped one
        found = await tx.connection.execute("SELECT account_id FROM crm.contacts WHERE id = ANY(%s)", [[keep, drop]])
        accounts = {row["account_id"] for row in await found.fetchall() if row["account_id"]}
        await locks.take(tx, [], shared=[("accounts", id_) for id_ in accounts])
    if kind.name in MERGEABLE:
        rows = {id_: await _lock_record(tx, kind, id_) for id_ in sorted((keep, drop))}
        if kind.name == "contacts" and not {row["account_id"] for row in rows.values()} <= {*accounts, None}:
            raise Conflict("the account of one contact has just changed", hint="read both contacts again, and retry")
    else:
        pair = [(kind.name, keep), (kind.name, drop)]
        found = await tx.connection.execute(
            sql.SQL("SELECT account_id FROM {} WHERE id = ANY(%s)").format(repository.table(kind.name)), [[keep, drop]]
        )
        referred = [("accounts", row["account_id"]) for row in await found.fetchall() if row["account_id"]]
        await locks.take(tx, pair, shared=referred)
        rows = {id_: await case_clocks.lock_case(tx, kind, id_) for id_ in sorted((keep, drop))}
    return rows[keep], rows[drop]


async def _lock_record(tx: Tx, kind: RecordType, id_: UUID) -> Row:
    """Lock a record against changes and new references (a transaction that adds one needs a shared lock on it)."""
    statement = sql.SQL("SELECT {} FROM {} WHERE id = %s AND deleted_at IS NULL FOR UPDATE").format(
        repository.selected(kind), repository.table(kind.name)
    )
    row = await (await tx.connection.execute(statement, [id_])).fetchone()
    if row is None:
        raise NotFound(f"{kind.word} not found")
    return row


async def _lock_references(tx: Tx, kind: RecordType, drop: UUID) -> None:
    """Lock all records that refer to the dropped one, including deleted records."""
    wanted: list[locks.RecordRef] = []
    for name, column in REFERENCES[kind.name]:
        statement = sql.SQL("SELECT id FROM {} WHERE {} = %s").format(repository.table(name), sql.Identifier(column))
        rows = await (await tx.connection.execute(statement, [drop])).fetchall()
        wanted += [(name, row["id"]) for row in rows]
    await locks.take(tx, wanted)


async def _drop_duplicate_links(tx: Tx, name: str, column: str, keep: UUID, drop: UUID) -> list[Edit]:
    """Delete the tags or affiliations of the dropped record that the kept record also has, and return the edits."""
    other = {"taggings": "tag_id", "affiliations": {"contact_id": "account_id"}.get(column, "contact_id")}.get(name)
    if other is None:
        return []
    statement = sql.SQL(
        "SELECT d.id FROM {table} d JOIN {table} k ON k.{other} = d.{other} AND k.{column} = %s"
        " WHERE d.{column} = %s AND d.deleted_at IS NULL AND k.deleted_at IS NULL ORDER BY d.id FOR UPDATE OF d"
    ).format(table=repository.table(name), other=sql.Identifier(other), column=sql.Identifier(column))
    rows = await (await tx.connection.execute(statement, [keep, drop])).fetchall()
    deletion = {"deleted_at": tx.now.isoformat()}
    return [edit for row in rows for edit in await edits.put(tx, name, row["id"], deletion)]


def _merged_values(kind: RecordType, kept: Row, dropped: Row, choices: Mapping[str, str]) -> dict[str, Any]:
    names = {field.name for field in kind.fields if not field.kept}
    problems = {name: "unknown field" for name in choices if name not in names}
    problems |= {name: "must be keep or drop" for name, which in choices.items() if which not in ("keep", "drop")}
    if problems:
        raise Invalid("invalid choices", problems)
    values: dict[str, Any] = {}
    for field in kind.fields:
        name = field.name
        if field.kept or choices.get(name) == "keep":
            continue
        unnamed = name == "full_name" and kept[name] == kept["phone"]  # a caller who left only a number
        empty = (unnamed or kept[name] in (None, "")) and dropped[name] not in (None, "")
        # An opt-out of either contact applies to the merged one, unless `choices` says "keep".
        opted_out = name in opt_outs.LABELS and dropped[name]
        if choices.get(name) == "drop" or empty or opted_out:
            values[name] = str(dropped[name]) if field.type is FieldType.ID and dropped[name] else dropped[name]
    if kind.name == "contacts":
        values["other_phones"] = _other_phones((kept | values)["phone"], kept, dropped)
    return values


def _other_phones(first: str, kept: Row, dropped: Row) -> list[str]:
    numbers = phone_numbers.distinct([first, *phone_numbers.of_contact(kept), *phone_numbers.of_contact(dropped)])
    others = [number for number in numbers if number != first]
    if len(others) > OTHER_PHONES.maximum:
        raise Conflict(
            f"together the contacts have more than {OTHER_PHONES.maximum + 1} telephone numbers",
            hint="remove the numbers that are out of use, and merge again",
        )
    return others


async def _store_merge(tx: Tx, kind: RecordType, keep: UUID, drop: UUID, applied: list[Edit]) -> UUID:
    merge_id = tx.new_id()
    await tx.connection.execute(
        "INSERT INTO crm.merges (id, kind, kept_id, dropped_id, edits) VALUES (%s, %s, %s, %s, %s)",
        [merge_id, kind.name, keep, drop, Jsonb([edit.stored() for edit in applied])],
    )
    _note_changes(tx, kind, keep, drop)
    return merge_id


def _note_changes(tx: Tx, kind: RecordType, *ids: UUID) -> None:
    tx.changed.update(RecordChange(kind.name, id_) for id_ in ids)


def _check_kind(kind: RecordType) -> None:
    if kind.name not in MERGEABLE:
        raise Invalid(f"{kind.name} cannot be merged", {"kind": f"must be one of {', '.join(MERGEABLE)}"})


def _text(moment: Any) -> str | None:
    return moment.isoformat() if moment else None
