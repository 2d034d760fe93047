"""The parts of the plan that administrators edit, their fields, and the validation of their forms. Pure.

They are not in `RECORD_TYPES`: imports, bulk changes and the generic API would bypass the rules of scripts and seats.

The plan has steps and scripts for each scenario; the keys of the scenarios are stored. Recovery objectives (RTO, RPO)
are stored in seconds.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from fractions import Fraction
from typing import Any, Final

from threefold.kernel.output.words import exact_duration
from threefold.kernel.parsing.time_text import clean
from threefold_crm.model import written_values
from threefold_crm.model.crm_errors import Invalid, InvalidValue
from threefold_crm.model.field_validation import Writing, parse_text
from threefold_crm.model.record_types import Field, FieldType
from threefold_crm.readiness.plan import placeholders

SCENARIOS: Final = {
    "site-lost": "The main site is lost",
    "database-down": "The database is down",
    "data-damaged": "Data is damaged or deleted",
    "attack": "An attack or ransomware",
    "centre-lost": "The contact centre is lost",
    "other": "Another disruption",
}

MAX_SECONDS: Final = 365 * 86_400
_NAMES: Final = {
    1: "s sec secs second seconds",
    60: "m min mins minute minutes",
    3600: "h hr hrs hour hours",
    86_400: "d day days",
    604_800: "w week weeks",
}
_UNITS: Final = {name: seconds for seconds, names in _NAMES.items() for name in names.split()}
_ZERO: Final = frozenset({"0", "zero", "none", "no loss", "immediately", "at once"})
_PART: Final = re.compile(r"([0-9]{1,8}(?:[.,][0-9]{1,2})?) ?([a-z]+)\.?(?:,? and |[ ,]*)")
_HOURS_AND_MINUTES: Final = re.compile(r"([0-9]{1,3})(?: ?h ?([0-5][0-9])|:([0-5][0-9]) ?h)")
_INVALID: Final = "must be a duration with a unit, like 30 s, 15 min, 4 h or 2 d"


MAX_ENTRIES: Final = 300  # of one part
MAX_SEATS: Final = 100  # of one agreement
MAX_SCRIPT_LENGTH: Final = 10_000
CHANNELS: Final = {"call": "Call", "mail": "E-mail", "chat": "Chat"}
LABELS: Final = {"scenario": SCENARIOS, "channel": CHANNELS}  # of the values of choice fields
_LANGUAGE: Final = re.compile(r"[a-z]{2,3}(-[a-z0-9]{2,6})?")
_MIN_PHONE_DIGITS: Final = 3


def read_seconds(text: str) -> int:
    """Parse a duration such as ``15 min``, ``1.5 hours``, ``1h30`` or ``0``. Raises InvalidValue."""
    plain = " ".join(clean(text[:100]).lower().split())
    if plain in _ZERO:
        return 0
    if found := _HOURS_AND_MINUTES.fullmatch(plain):
        return int(found[1]) * 3600 + int(found[2] or found[3]) * 60
    parts = _PART.findall(plain)
    if not parts or _PART.sub("", plain) or any(unit not in _UNITS for _, unit in parts):
        raise InvalidValue(_INVALID)
    seconds = round(sum(Fraction(number.replace(",", ".")) * _UNITS[unit] for number, unit in parts))
    if seconds > MAX_SECONDS:
        raise InvalidValue("must be at most one year")
    return seconds


def span(seconds: float | None) -> str:
    return "" if seconds is None else exact_duration(seconds)


@dataclass(frozen=True, slots=True)
class PlanPart:
    """A list in the plan. ``name``: in the pages' paths. ``ordered``: administrators set the order of its entries.

    ``title``: the field that names an entry. ``hints``: the help text of each field.
    """

    name: str
    table: str
    one: str
    title: str
    fields: tuple[Field, ...]
    hints: Mapping[str, str] = field(default_factory=dict)
    ordered: bool = False


def _phone(name: str, label: str) -> Field:
    return Field(name, label=label, default="", maximum=60)


_SCENARIO: Final = Field("scenario", FieldType.CHOICE, choices=tuple(SCENARIOS), required=True)
_EMAIL: Final = Field("email", FieldType.EMAIL, label="E-mail", default="")
BOARD: Final = PlanPart(
    "board",
    "plan_members",
    "board member",
    "name",
    (
        Field("name", required=True),
        Field("role", default=""),
        _phone("phone", "Telephone"),
        _phone("other_phone", "Second telephone"),
        _EMAIL,
        Field("substitute", default=""),
        _phone("substitute_phone", "Telephone of the substitute"),
    ),
    {
        "name": "A member needs no login in the CRM.",
        "role": "For example Incident lead, IT or Communications",
        "phone": "A number that works when the office does not",
        "substitute": "The person who takes over if this member cannot be reached",
    },
    ordered=True,
)
PRIORITIES: Final = PlanPart(
    "priorities",
    "plan_priorities",
    "priority",
    "name",
    (
        Field("name", label="What comes back", required=True),
        Field("owner", default=""),
        Field("rto_seconds", FieldType.INTEGER, label="Back within (RTO)"),
        Field("rpo_seconds", FieldType.INTEGER, label="Data loss at most (RPO)"),
        Field("drilled", FieldType.BOOLEAN, label="Measure drills against these objectives", default=False),
        Field("notes", FieldType.LONG, default="", maximum=2_000),
    ),
    {
        "name": "For example Telephone, CRM or Web shop",
        "rto_seconds": "For example 15 min, 4 h or 2 d",
        "rpo_seconds": "The time whose changes may be lost; 0 for no loss",
        "drilled": "For the priority that stands for the database",
    },
    ordered=True,
)
STEPS: Final = PlanPart(
    "steps",
    "plan_steps",
    "step",
    "text",
    (_SCENARIO, Field("owner", default=""), Field("text", FieldType.LONG, label="Step", required=True, maximum=500)),
    {"owner": "A role or a name", "text": "One action. A new incident of this scenario starts with these steps."},
    ordered=True,
)
AGREEMENTS: Final = PlanPart(
    "agreements",
    "plan_agreements",
    "agreement",
    "partner",
    (
        Field("partner", required=True),
        Field("ends_on", FieldType.DATE, label="Valid until"),
        Field("terms", FieldType.LONG, label="What was agreed", required=True, maximum=4_000),
        Field("contact", label="Whom to call", default=""),
        _phone("phone", "Telephone"),
        _EMAIL,
        Field("seats", FieldType.INTEGER, label="Extra seats", default=0, maximum=MAX_SEATS),
    ),
    {
        "ends_on": "Its last day. Administrators are reminded 90, 30 and 7 days before.",
        "seats": "The number of the partner's agents. Each gets a login that stays locked until an incident.",
    },
)
SCRIPTS: Final = PlanPart(
    "scripts",
    "plan_scripts",
    "script",
    "title",
    (
        Field("title", required=True),
        _SCENARIO,
        Field("channel", FieldType.CHOICE, choices=tuple(CHANNELS), required=True),
        Field("language", default="en", maximum=10),
        Field("subject", default=""),
        Field("body", FieldType.LONG, label="Text", required=True, maximum=MAX_SCRIPT_LENGTH),
    ),
    {"language": "A code as in the contacts, for example en or de", "subject": "Required for an e-mail"},
)
PARTS: Final = {part.name: part for part in (BOARD, PRIORITIES, STEPS, AGREEMENTS, SCRIPTS)}


def read_form(part: PlanPart, texts: Mapping[str, str], writing: Writing) -> dict[str, Any]:
    """The values of an entry from the texts of its form. Raises Invalid with a message for each invalid field."""
    values: dict[str, Any] = {}
    problems: dict[str, str] = {}
    for each in part.fields:
        try:
            values[each.name] = _read(each, texts.get(each.name, "").strip(), writing)
        except ValueError as error:
            problems[each.name] = str(error)
    if values.get("channel") == "mail" and values.get("subject") == "":
        problems["subject"] = "is required for an e-mail"
    if values.get("substitute") and values["substitute"].casefold() == values.get("name", "").casefold():
        problems["substitute"] = "must be another person"
    if problems:
        raise Invalid(f"invalid {part.one}", problems, hint="correct the marked fields")
    return values


def _read(of: Field, text: str, writing: Writing) -> Any:
    if not text and not of.required:
        return of.default
    if of.name.endswith("_seconds"):
        return read_seconds(text)
    if of.name.endswith("phone"):
        return _read_phone(of, text)
    value = parse_text(of, text, writing)
    if of.name == "language":
        value = value.lower().replace("_", "-")
        if not _LANGUAGE.fullmatch(value):
            raise InvalidValue("must be a language code like en, de or pt-br")
    if of.name in ("subject", "body") and (problem := placeholders.problem(value)):
        raise InvalidValue(problem)
    return value


def _read_phone(of: Field, text: str) -> str:
    plain = re.sub(r"\d", lambda digit: str(int(digit[0])), text)  # a telephone dials only ASCII digits
    number: str = parse_text(replace(of, name="number"), written_values.read_phone(plain))
    if number and sum(map(str.isdigit, number)) < _MIN_PHONE_DIGITS:
        raise InvalidValue("must be a telephone number like +49 30 1234567")
    return number


def text_of(of: Field, value: Any) -> str:
    """A stored value as the text of its form field."""
    if of.name.endswith("_seconds"):
        return span(value)
    if of.type is FieldType.BOOLEAN:
        return "true" if value else ""
    return "" if value is None else str(value)
