"""Updates the status and the service-level clocks of a case when a record is created or changed.

records/service.py calls these functions before and after each write, so that every change updates the clocks, including
the API's PATCH and bulk edits. Invariant: one statement writes a status together with its effect on the clocks.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final
from uuid import UUID

from psycopg import sql

from threefold.kernel.errors import NotFound
from threefold_crm.clocks import case_states, sla
from threefold_crm.clocks.policies import SlaPolicy, policy_of
from threefold_crm.model import permissions
from threefold_crm.model.crm_errors import Conflict, Invalid
from threefold_crm.model.record_types import CASES, RECORD_TYPES, RecordType
from threefold_crm.request_context import Row, Tx
from threefold_crm.sql import repository

_CASE_COLUMN: Final = {"queries": "query_id", "requests": "request_id"}  # of interactions
_TRACKED: Final = "SELECT FROM crm.outgoing_mail WHERE interaction_id = %s AND clock IS NOT NULL"
_MAX_MERGE_CHAIN: Final = 50  # length of a chain of merged cases


async def before_create(tx: Tx, kind: RecordType, values: Mapping[str, Any]) -> dict[str, Any]:
    """Complete the validated values of a new record. Returns the values to write."""
    if kind.name == "interactions":
        return await _before_interaction(tx, dict(values))
    if kind.name not in CASES:
        return dict(values)
    made: dict[str, Any] = {**values}
    if tx.actor.is_customer:
        allowed = permissions.CUSTOMER_FIELDS[kind.name]
        made = {name: value for name, value in made.items() if name in allowed or name == "id"}
        made.update(contact_id=tx.actor.contact, priority=3, status="new", watchers=[])
    if made.get("account_id") is None:
        made["account_id"] = await _account_of(tx, made["contact_id"])
    await _check_people(tx, made)
    status = made.get("status", "new")
    if status == "new" and made.get("assignee_id"):
        status = case_states.ASSIGNED[kind.name]
    policy = await policy_of(tx.connection, kind.name, int(made["priority"]))
    made |= _due(tx, policy)
    as_new = {**dict.fromkeys(_CLOCKS), **made, "status": "new", "paused_seconds": 0}
    return made | {"status": "new"} | case_states.transition(kind.name, as_new, status, tx.now, policy.office)


async def before_update(tx: Tx, kind: RecordType, changes: Mapping[str, Any], old: Row) -> dict[str, Any]:
    """Complete the validated changes of a record. Returns the values to write. ``old``: the current row."""
    if kind.name not in CASES or not changes:
        return dict(changes)
    if old["merged_into_id"]:
        raise Conflict("this issue was merged into another one", hint="change the other issue, or undo the merge")
    made: dict[str, Any] = dict(changes)
    if tx.actor.is_customer:
        made = {name: value for name, value in made.items() if name == "satisfaction"}
    if "satisfaction" in made and made["satisfaction"] is not None:
        _check_rated(kind, old)
    await _check_people(tx, made)
    if made.get("contact_id", old["contact_id"]) != old["contact_id"] and "account_id" not in made:
        made["account_id"] = await _account_of(tx, made["contact_id"])
    priority = {**old, **made}["priority"]
    status = made.pop("status", old["status"])
    if status == old["status"] == "new" and made.get("assignee_id"):
        status = case_states.ASSIGNED[kind.name]
    if priority == old["priority"] and status == old["status"]:
        return made
    if status != old["status"]:
        await untie_status(tx, old["id"])
    policy = await policy_of(tx.connection, kind.name, priority)
    if priority != old["priority"] and not old["resolved_at"] and old["resolution_due_at"]:  # imports have none
        made |= _recomputed_deadlines(old, policy)
    return made | case_states.transition(kind.name, {**old, **made}, status, tx.now, policy.office)


async def after_create(tx: Tx, kind: RecordType, row: Row) -> None:
    """Update the case of a new interaction.

    An employee's answer stops the clock of the first response, unless answer_clocks.py waits for its e-mail.
    A customer's message reopens the case.
    """
    if kind.name != "interactions":
        return
    found = case_of(row)
    if found is None or row["internal"]:
        return
    name, id_ = found
    case = await lock_case(tx, RECORD_TYPES[name], id_)
    changes: dict[str, Any] = {}
    status = case["status"]
    if row["direction"] == "in":
        await untie_status(tx, id_)
        if status == case_states.WAITING or status in case_states.ENDED[name]:
            status = case_states.REOPENED[name]
    else:
        if case["first_responded_at"] is None and not (await tx.connection.execute(_TRACKED, [row["id"]])).rowcount:
            changes["first_responded_at"] = tx.now
        if status == "new":
            status = case_states.REOPENED[name]
    if status != case["status"]:
        policy = await policy_of(tx.connection, name, case["priority"])
        changes |= case_states.transition(name, {**case, **changes}, status, tx.now, policy.office)
    if changes:
        await repository.change(tx, RECORD_TYPES[name], id_, changes, None)


async def untie_status(tx: Tx, case: UUID) -> None:
    """Drop the status that an earlier answer would set when it is sent."""
    await tx.connection.execute(
        "UPDATE crm.outgoing_mail SET sets_status = NULL WHERE case_id = %s AND sets_status IS NOT NULL", [case]
    )


def case_of(interaction: Mapping[str, Any]) -> tuple[str, UUID] | None:
    """The record type and id of the case that an interaction belongs to."""
    for name, column in _CASE_COLUMN.items():
        if interaction.get(column):
            return name, interaction[column]
    return None


async def lock_case(tx: Tx, kind: RecordType, id_: UUID) -> Row:
    """Lock a case until the end of the transaction and return its row.

    The account is locked first, in the order of locks.py, because new interactions refer to it as well.
    """
    which = repository.scope(tx.actor, kind)
    statement = sql.SQL(
        "WITH account AS MATERIALIZED ("
        " SELECT id FROM crm.accounts WHERE id = (SELECT account_id FROM {table} WHERE id = %s) FOR KEY SHARE)"
        " SELECT {shown} FROM {table}"
        " WHERE id = %s AND (SELECT count(*) FROM account) >= 0 AND deleted_at IS NULL AND {scope} FOR UPDATE"
    ).format(shown=repository.selected(kind), table=repository.table(kind.name), scope=which.text)
    row = await (await tx.connection.execute(statement, [id_, id_, *which.params])).fetchone()
    if row is None:
        raise NotFound(f"{kind.word} not found")
    return row


async def lock_merge_target(tx: Tx, kind: RecordType, id_: UUID) -> Row:
    """Like `lock_case`, but for a merged case it locks the case that it was merged into.

    So a customer's message to a merged case reaches the remaining one.
    """
    for _ in range(_MAX_MERGE_CHAIN):
        row = await lock_case(tx, kind, id_)
        if row["merged_into_id"] is None:
            return row
        id_ = row["merged_into_id"]
    raise Conflict("these issues were merged into each other", hint="undo one of the merges")


_CLOCKS: Final = (
    "first_response_due_at",
    "first_responded_at",
    "resolution_due_at",
    "resolved_at",
    "paused_at",
    "paused_seconds",
)


async def _before_interaction(tx: Tx, values: dict[str, Any]) -> dict[str, Any]:
    found = case_of(values)
    if tx.actor.is_customer:
        if found is None:
            raise Invalid(
                "a message must belong to an issue",
                {"query_id": "this or request_id is required"},
                hint="report an issue first, then reply to it",
            )
        allowed = permissions.CUSTOMER_FIELDS["interactions"]
        values = {name: value for name, value in values.items() if name in allowed or name == "id"}
        values |= {"channel": "chat", "direction": "in", "internal": False}
    if found is None:
        if values.get("account_id") is None:
            values["account_id"] = await _account_of(tx, values["contact_id"])
        return values
    name, id_ = found
    case = await lock_merge_target(tx, RECORD_TYPES[name], id_)
    values[_CASE_COLUMN[name]] = case["id"]
    if tx.actor.is_customer or values.get("contact_id") is None:
        values["contact_id"] = case["contact_id"]
    if values.get("account_id") is None:
        values["account_id"] = case["account_id"]
    return values


async def _account_of(tx: Tx, contact: UUID | None) -> UUID | None:
    cursor = await tx.connection.execute("SELECT account_id FROM crm.contacts WHERE id = %s", [contact])
    row = await cursor.fetchone()
    return row["account_id"] if row else None


async def _check_people(tx: Tx, values: Mapping[str, Any]) -> None:
    """Raise Invalid if an assignee or watcher is not an active employee."""
    named = {name: values[name] for name in ("assignee_id",) if values.get(name)}
    watchers = list(values.get("watchers") or ())
    if not named and not watchers:
        return
    cursor = await tx.connection.execute(
        "SELECT id FROM crm.users WHERE id = ANY(%s) AND role <> 'customer' AND active AND deleted_at IS NULL",
        [[*named.values(), *watchers]],
    )
    employees = {row["id"] for row in await cursor.fetchall()}
    wrong = {name: "is not an active employee" for name, id_ in named.items() if id_ not in employees}
    if set(watchers) - employees:
        wrong["watchers"] = "contains users who are not active employees"
    if wrong:
        raise Invalid("invalid fields", wrong, hint="choose active employees")


def _check_rated(kind: RecordType, case: Row) -> None:
    if case["status"] not in case_states.RESOLVED[kind.name]:
        raise Conflict(f"this {kind.word} is not resolved yet", hint="rate it after it is resolved")


def _due(tx: Tx, policy: SlaPolicy) -> dict[str, Any]:
    return {
        "first_response_due_at": sla.due(tx.now, policy.first_response, policy.office),
        "resolution_due_at": sla.due(tx.now, policy.resolution, policy.office),
    }


def _recomputed_deadlines(case: Row, policy: SlaPolicy) -> dict[str, Any]:
    """The deadlines after a change of priority, as if the case had had the new priority from the start."""
    start, paused = case["created_at"], case["paused_seconds"]
    due = {"resolution_due_at": sla.due(start, policy.resolution, policy.office, paused)}
    if not case["first_responded_at"]:
        due["first_response_due_at"] = sla.due(start, policy.first_response, policy.office, paused)
    return due
