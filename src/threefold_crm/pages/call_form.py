"""Reads the form of a telephone call. All fields are checked before an error is raised. No input or output."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final
from uuid import UUID

from threefold_crm.cases.calls import NewCaller, TelephoneCall
from threefold_crm.model import phone_numbers
from threefold_crm.model.crm_errors import Invalid
from threefold_crm.model.record_types import CASES, RECORD_TYPES, REQUEST_KINDS, Field, FieldType
from threefold_crm.pages import record_forms
from threefold_crm.pages.query_parameters import id_or_none

# The values of `contact_id` for a caller who is entered in place: after a search, and without one.
NEW: Final = "new"
UNSEARCHED: Final = "unsearched"
QUESTION: Final = "question"
KINDS: Final = (QUESTION, *REQUEST_KINDS)
_MAX_TEXT: Final = 19_700  # a message holds the subject too
_CALLER_FIELDS: Final = (
    Field("full_name"),
    Field("phone", maximum=40),
    Field("email", FieldType.EMAIL, default=""),
    Field("company"),
)
_CALL_FIELDS: Final = (
    Field("subject"),
    Field("body", FieldType.LONG, maximum=_MAX_TEXT),
    Field("about", FieldType.CHOICE, choices=KINDS),
    Field("priority", FieldType.INTEGER, minimum=1, maximum=4),
    Field("solved", FieldType.BOOLEAN),
    Field("next_step"),
    Field("follow_up", FieldType.TIME),
    Field("id", FieldType.ID),
)


def caller_field(text: str) -> str:
    """The field of a new caller that a search text belongs in."""
    return "phone" if phone_numbers.is_number(text) else "email" if "@" in text else "full_name"


def call_of(texts: Mapping[str, str]) -> TelephoneCall:
    """Read a telephone call from the fields of its form. Raises Invalid with one message per invalid field."""
    wrong: dict[str, str] = {}
    caller = _caller(texts, wrong)
    values = _values(_CALL_FIELDS, texts, wrong)
    # An open issue is named as type:id:priority, so that a priority is changed only if the employee changed it.
    name, id_text, shown_priority = [*texts.get("case", "").split(":"), "", ""][:3]
    case = id_or_none(id_text) if name in CASES else None
    if name and case is None:
        wrong["case"] = "please choose an issue of this caller, or a new one"
    if not values.get("subject") and not (case and values.get("body")):
        wrong.setdefault("subject", "please say what the call is about")
    if wrong or caller is None:
        raise Invalid("the call is not saved", wrong, hint="correct the marked fields")
    further = {"priority": values["priority"]} if str(values.get("priority", shown_priority)) != shown_priority else {}
    if case is None:
        about = values.get("about", QUESTION)
        name = "queries" if about == QUESTION else "requests"
        further |= ({} if about == QUESTION else {"kind": about}) | ({"id": values["id"]} if "id" in values else {})
    return TelephoneCall(
        caller,
        RECORD_TYPES[name],
        case,
        values.get("subject", ""),
        values.get("body", ""),
        further,
        values.get("solved", False),
        values.get("next_step", ""),
        values.get("follow_up"),
    )


def _values(fields: tuple[Field, ...], texts: Mapping[str, str], wrong: dict[str, str]) -> dict[str, Any]:
    values: dict[str, Any] = {}
    for field in fields:
        try:
            values |= record_forms.values_of([field], texts, given=True)
        except Invalid as error:
            wrong |= error.fields
    return values


def _caller(texts: Mapping[str, str], wrong: dict[str, str]) -> UUID | NewCaller | None:
    chosen = texts.get("contact_id", "")
    if chosen not in (NEW, UNSEARCHED):
        contact = id_or_none(chosen)
        if contact is None:
            wrong["contact_id"] = "please choose a customer, or “New caller”"
        return contact
    searched = texts.get("caller", "").strip()
    given = dict(texts)
    if not any(texts.get(field.name, "").strip() for field in _CALLER_FIELDS):
        given[caller_field(searched)] = searched
    values = _values(_CALLER_FIELDS, given, wrong)
    name, phone, email, company = (values.get(field.name, "") for field in _CALLER_FIELDS)
    if not (name or phone or email or wrong):
        wrong["caller"] = "please choose a customer, or enter a telephone number or a name"
    return NewCaller(name, phone, email, company, searched=chosen == NEW)
