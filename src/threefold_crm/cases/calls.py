"""Saves a telephone call: its caller, its issue, and the task for the next step, all in the caller's transaction."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from datetime import datetime
from typing import Any, Final
from uuid import UUID

from threefold_crm.cases import cases
from threefold_crm.clocks import case_clocks, case_states
from threefold_crm.model.crm_errors import Invalid
from threefold_crm.model.record_types import RECORD_TYPES, RecordType
from threefold_crm.records import callers, merging
from threefold_crm.records import service as records
from threefold_crm.request_context import Row, Tx
from threefold_crm.sql import locks, repository

_CASE_COLUMN: Final = {"queries": "query_id", "requests": "request_id"}
_MAX_SUBJECT: Final = 200


@dataclass(frozen=True, slots=True)
class NewCaller:
    """A caller for whom the employee has chosen no existing contact.

    ``searched`` means that the employee saw the matching contacts and chose none of them.
    """

    name: str = ""
    phone: str = ""
    email: str = ""
    company: str = ""
    searched: bool = False


@dataclass(frozen=True, slots=True)
class TelephoneCall:
    """A telephone call, as an employee has entered it.

    ``case`` is the issue of type ``kind`` that the call continues, or None for a new issue. ``values`` holds the
    further fields of a new issue, or the fields to change in an existing one.
    """

    caller: UUID | NewCaller
    kind: RecordType
    case: UUID | None
    subject: str
    text: str
    values: Mapping[str, Any]
    solved: bool = False
    next_step: str = ""
    follow_up: datetime | None = None


async def save(tx: Tx, call: TelephoneCall) -> Row:
    """Save the call and return its issue. A new issue and the task are assigned to the employee who took the call."""
    contact = await _contact(tx, call.caller)
    case = await (_continue_case(tx, call, call.case, contact) if call.case else _open_case(tx, call, contact))
    if call.solved and case["status"] not in case_states.ENDED[call.kind.name]:
        await cases.set_status(tx, call.kind, case["id"], case_states.RESOLVED[call.kind.name][0])
    if call.next_step or call.follow_up:
        task = {
            "subject": call.next_step or f"Follow up: {case['subject']}"[:_MAX_SUBJECT],
            "due_at": call.follow_up,
            "assignee_id": tx.actor.user,
            "record_kind": call.kind.name,
            "record_id": case["id"],
        }
        await records.create(tx, RECORD_TYPES["tasks"], task)
    return case


async def open_for_unknown_caller(tx: Tx, kind: RecordType, values: Mapping[str, Any]) -> Row:
    """Open an issue that an employee has entered without a customer, and assign it to that employee.

    Each such issue gets a contact of its own, which the employee can rename or merge with the real customer.
    """
    contact = await _new_contact(tx, NewCaller("Unknown caller"))
    return await cases.open_case(tx, kind, {**values, "contact_id": contact, "assignee_id": tx.actor.user})


async def _contact(tx: Tx, caller: UUID | NewCaller) -> UUID:
    """The caller's contact, locked against a merge. It may have been merged since the form was filled in."""
    if isinstance(caller, NewCaller):
        known = None if caller.searched else await callers.only_match(tx.connection, caller.name, caller.phone)
        if known is None:
            return await _new_contact(tx, caller)
        caller = known
    contact = await merging.successor(tx.connection, caller)
    account = await callers.account_of(tx.connection, contact)
    await locks.take(tx, [], shared=[("accounts", account)] if account else [])
    if await repository.missing(tx.connection, [("caller", "contacts", contact)], held=True):
        raise Invalid("the caller was deleted", {"contact_id": "this contact was deleted: please choose a customer"})
    return contact


async def _new_contact(tx: Tx, caller: NewCaller) -> UUID:
    account = await callers.account_named(tx.connection, caller.company) if caller.company else None
    if caller.company and account is None:
        account = (await records.create(tx, RECORD_TYPES["accounts"], {"name": caller.company}))["id"]
    name = caller.name or caller.phone or caller.email
    values = {"full_name": name, "phone": caller.phone, "email": caller.email, "account_id": account}
    made: UUID = (await records.create(tx, RECORD_TYPES["contacts"], values))["id"]
    return made


async def _open_case(tx: Tx, call: TelephoneCall, contact: UUID) -> Row:
    values = {"contact_id": contact, "subject": call.subject, "body": call.text, "assignee_id": tx.actor.user}
    case = await cases.open_case(tx, call.kind, {**values, **call.values})
    await _note_call(tx, call, case, f"Called about: {call.subject}", internal=True)
    return case


async def _continue_case(tx: Tx, call: TelephoneCall, id_: UUID, contact: UUID) -> Row:
    gone = await repository.missing(tx.connection, [("case", call.kind.name, id_)])
    case = None if gone else await case_clocks.lock_merge_target(tx, call.kind, id_)
    if case is None or case["contact_id"] != contact:
        raise Invalid("the issue is not the caller's", {"case": "please choose an issue of this caller, or a new one"})
    await _note_call(tx, call, case, "\n\n".join(filter(None, (call.subject, call.text))), internal=False)
    return await records.update(tx, call.kind, case["id"], call.values, None)


async def _note_call(tx: Tx, call: TelephoneCall, case: Row, body: str, *, internal: bool) -> None:
    values = {"contact_id": case["contact_id"], _CASE_COLUMN[call.kind.name]: case["id"], "body": body}
    await records.create(
        tx, RECORD_TYPES["interactions"], {**values, "channel": "call", "direction": "in", "internal": internal}
    )
