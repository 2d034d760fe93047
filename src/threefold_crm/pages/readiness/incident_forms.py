"""Reads the forms of an incident. All fields are checked before an error is raised. No input or output."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any, Final

from threefold_crm.model.errors import Invalid
from threefold_crm.model.record_types import Field, FieldType
from threefold_crm.model.validation import parse_text
from threefold_crm.pages import record_forms
from threefold_crm.pages.typing_context import writing_of
from threefold_crm.readiness.incidents.entries import MAX_TEXT
from threefold_crm.readiness.plan.parts import SCENARIOS

_SCENARIO: Final = Field("scenario", FieldType.CHOICE, required=True, choices=tuple(SCENARIOS))
_SUMMARY: Final = Field("summary", FieldType.LONG, maximum=MAX_TEXT, default="")
_STEP_TEXT: Final = Field("text", required=True, maximum=1000)
_IN_THE_PAST: Final = ("began_at", "restored_at")  # "Friday" means the latest Friday

OWNER: Final = (Field("owner", default=""),)
NEXT_UPDATE: Final = (Field("next_update_at", FieldType.TIME),)
NEW: Final = (
    _SCENARIO,
    Field("title", default=""),
    _SUMMARY,
    Field("began_at", FieldType.TIME),
    Field("exercise", FieldType.BOOLEAN),
)
FACTS: Final = (
    _SCENARIO,
    Field("title", required=True),
    _SUMMARY,
    Field("began_at", FieldType.TIME, required=True),
    Field("restored_at", FieldType.TIME),
)
ENTRY: Final = (
    Field("kind", FieldType.CHOICE, required=True, choices=("note", "decision")),
    Field("text", FieldType.LONG, required=True, maximum=MAX_TEXT),
)
STEP: Final = (_STEP_TEXT, *OWNER)
ACTION: Final = (_STEP_TEXT, Field("owner", required=True), Field("due_on", FieldType.DATE, required=True))
RESOLUTION: Final = (Field("note", FieldType.LONG, maximum=2000, default=""), Field("anyway", FieldType.BOOLEAN))
FINDINGS: Final = tuple(Field(name, FieldType.LONG, maximum=MAX_TEXT, default="") for name in ("causes", "went_well"))


def values_of(fields: Iterable[Field], texts: Mapping[str, str]) -> dict[str, Any]:
    """Read the values of the fields from an incident's form. Raises Invalid with one message per invalid field."""
    values: dict[str, Any] = {}
    wrong: dict[str, str] = {}
    for field in fields:
        text = texts.get(field.name, "").strip()
        try:
            if text and field.name in _IN_THE_PAST:
                values[field.name] = parse_text(field, text, writing_of(texts, past=True))
            else:
                values[field.name] = record_forms.value_of(field, {**texts, field.name: text})
        except ValueError as error:
            wrong[field.name] = str(error)
    if wrong:
        raise Invalid("; ".join(f"{name}: {text}" for name, text in wrong.items()), wrong, hint="correct it")
    return values


def changes_of(fields: Iterable[Field], texts: Mapping[str, str]) -> dict[str, Any]:
    """The fields that the user changed, so that a colleague's change of another field stays. Raises Invalid."""
    sent = [field for field in fields if field.name in texts]
    changed = record_forms.changed(sent, texts, record_forms.unpacked(texts["was"])) if "was" in texts else sent
    return values_of(changed, texts)


def form_of(fields: Iterable[Field], incident: Mapping[str, Any]) -> dict[str, Any]:
    """The context of a form that `changes_of` reads."""
    texts = record_forms.texts_of(fields, incident)
    return {"texts": texts, "was": record_forms.packed(texts)}
