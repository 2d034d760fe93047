"""The pydantic models of the API: records, and the pages, bulk requests and timelines that contain them. Pure.

A record has a model for new records, one for changes and one for responses. They are generated from
model/record_types.py.

Validation is strict, so that no value is converted silently. Errors are: unknown fields, numbers in quotes, booleans as
numbers, times without an offset, NUL characters (PostgreSQL cannot store them) and values beyond `Field.maximum`. The
services validate again, because the pages and the imports do not use these models. After a body has passed here, a
service can refuse it only for reasons that need the database, such as a missing reference or a duplicate.
"""

from __future__ import annotations

import re
from datetime import UTC, date, datetime
from typing import Annotated, Any, Final, Literal
from uuid import UUID

from pydantic import (
    AfterValidator,
    AwareDatetime,
    BaseModel,
    BeforeValidator,
    ConfigDict,
    Discriminator,
    Strict,
    StringConstraints,
    WithJsonSchema,
    create_model,
)
from pydantic import Field as Constraint
from pydantic.config import JsonDict

from threefold_crm.model import permissions
from threefold_crm.model.record_types import COMMON_FIELDS, PHONE, RECORD_TYPES, Field, FieldType, RecordType

_CONTROL_CHARACTERS: Final = r"\u0000-\u0008\u000b\u000c\u000e-\u001f\u007f"  # all but tab, LF and CR
TEXTS: Final = rf"^[^{_CONTROL_CHARACTERS}]*$"
ANY: Final = r"^[^\u0000]*$"
LINE: Final = r"^[^\u0000-\u001f\u007f]*$"
_ADDRESS: Final = (
    r"[^\s\u0085@<>\",;:\u0000-\u001f\u007f]+@[^\s\u0085@<>\",;:\u0000-\u001f\u007f]+"
    r"\.[^\s\u0085@<>\",;:.\u0000-\u001f\u007f]+"
)
PATTERNS: Final = {  # by (type, required)
    (FieldType.TEXT, False): LINE,
    (FieldType.TEXT, True): r"^[^\u0000-\u001f\u007f]*[^\u0000-\u001f\u007f\s\u0085][^\u0000-\u001f\u007f]*$",
    (FieldType.LONG, False): TEXTS,
    (FieldType.LONG, True): rf"^[^{_CONTROL_CHARACTERS}]*[^{_CONTROL_CHARACTERS}\s\u0085][^{_CONTROL_CHARACTERS}]*$",
    (FieldType.EMAIL, True): f"^{_ADDRESS}$",
    (FieldType.EMAIL, False): f"^({_ADDRESS})?$",
}
NAMED_PATTERNS: Final = {"country": r"^([A-Z]{2})?$", "currency": r"^[A-Z]{3}$"}
DATE: Final = r"^(19|[2-8][0-9])[0-9]{2}-(0[1-9]|1[0-2])-(0[1-9]|[12][0-9]|3[01])$"
TIME: Final = (
    DATE[:-1] + r"T([01][0-9]|2[0-3]):[0-5][0-9]:[0-5][0-9](\.[0-9]{1,6})?(Z|[+-]([01][0-9]|2[0-3]):[0-5][0-9])$"
)
KIND: Final = f"^({'|'.join(RECORD_TYPES)})$"  # the name of any record type
MAX_INTEGER: Final = 2**31 - 1  # the maximum of PostgreSQL's integer

MAX_BULK_ITEMS: Final = 500


class RequestModel(BaseModel):
    """Base class of request bodies."""

    model_config = ConfigDict(extra="forbid", strict=True)


class ResponseModel(BaseModel):
    """Base class of response bodies."""

    model_config = ConfigDict(extra="forbid")


def written(pattern: str, message: str) -> BeforeValidator:
    """Accept only strings that match ``pattern``. Pydantic alone would also accept numbers, as seconds since 1970."""
    expected = re.compile(pattern, re.ASCII)

    def check(value: Any) -> Any:
        if not (isinstance(value, str) and expected.fullmatch(value)):
            raise ValueError(message)
        return value

    return BeforeValidator(check)


LAX: Final[Any] = Strict(strict=False)  # for types whose string form `written` has checked
TIME_WRITTEN: Final = written(TIME, "must be a time with an offset like 2026-11-24T15:18:08Z, not before 1900")
DATE_WRITTEN: Final = written(DATE, "must be a date like 2026-11-24, not before 1900")
TIME_SHOWN: Final[Any] = WithJsonSchema({"type": "string", "format": "date-time", "pattern": TIME})
DATE_SHOWN: Final[Any] = WithJsonSchema({"type": "string", "format": "date", "pattern": DATE})
ID_WRITTEN: Final = written(r"[0-9a-fA-F]{8}(-[0-9a-fA-F]{4}){3}-[0-9a-fA-F]{12}", "must be a UUID with hyphens")


def _whole(value: Any) -> Any:
    """Accept 62.0 as 62: both are the same number in JSON, and some languages write it so."""
    return int(value) if isinstance(value, float) and value.is_integer() else value


WHOLE: Final = BeforeValidator(_whole)


def _instant(value: datetime) -> datetime:
    """Convert to UTC. This fails if the year leaves the supported range."""
    try:
        return value.astimezone(UTC)
    except OverflowError as error:
        raise ValueError("must be between the years 1 and 9999 in UTC") from error


Id = Annotated[UUID, LAX, ID_WRITTEN]
Instant = Annotated[AwareDatetime, LAX, TIME_WRITTEN, TIME_SHOWN, AfterValidator(_instant)]
Phone = Annotated[str, StringConstraints(max_length=PHONE.maximum, pattern=LINE)]
KindName = Annotated[str, Constraint(pattern=KIND, examples=["queries"])]


def _example(field: Field) -> Any:
    """Return a value of the field for the examples in the OpenAPI document."""
    by_type: dict[FieldType, Any] = {
        FieldType.EMAIL: "ada@example.com",
        FieldType.INTEGER: max(field.minimum, 1),
        FieldType.CENTS: 129_900,
        FieldType.BOOLEAN: False,
        FieldType.ID: "0199a3c2-7d10-7f3a-9c55-2f6f0d8a4b11",
        FieldType.IDS: ["0199a3c2-7d10-7f3a-9c55-2f6f0d8a4b11"],
        FieldType.PHONES: ["+49 171 3920012"],
        FieldType.TIME: "2026-11-24T15:18:08Z",
        FieldType.DATE: "2026-11-24",
        FieldType.LONG: "The display stays dark after the update.",
    }
    if field.choices:
        return field.choices[0]
    named = {"currency": "EUR", "country": "DE", "language": "en", "phone": "+49 30 1234567", "colour": "#7a5cff"}
    return by_type.get(field.type, named.get(field.name, field.title))


def _described(field: Field) -> str:
    """Return the field's description for the OpenAPI document."""
    words = [field.title]
    if field.refers:
        words.append(f"the id of a record in {field.refers}")
    if field.type is FieldType.CENTS:
        words.append("in hundredths of the currency")
    if field.name == "currency":
        words.append("a code of ISO 4217")
    if field.name == "channel":
        words.append("customers never read a note, and other channels only in their own issues")
    if field.customers_write:
        words.append("customers can set it")
    return ", ".join(words) + "."


def _type(field: Field, *, sent: bool) -> Any:  # noqa: C901, PLR0911 - one case for each type
    """Return the Python type of the field's values, without null. ``sent`` selects the type for a request body."""
    match field.type:
        case FieldType.TEXT | FieldType.LONG | FieldType.EMAIL:
            pattern = NAMED_PATTERNS.get(field.name, PATTERNS.get((field.type, field.required), LINE))
            min_length = max(field.minimum, 1) if field.required else field.minimum
            if not sent:
                return str
            return Annotated[str, StringConstraints(min_length=min_length, max_length=field.maximum, pattern=pattern)]
        case FieldType.INTEGER:
            maximum = MAX_INTEGER if field.maximum == Field("").maximum else field.maximum
            return Annotated[int, Constraint(ge=field.minimum, le=maximum), WHOLE]
        case FieldType.CENTS:
            return Annotated[int, Constraint(ge=0, le=field.maximum), WHOLE]
        case FieldType.BOOLEAN:
            return bool
        case FieldType.ID:
            return Id if sent else UUID
        case FieldType.IDS:
            return Annotated[list[Id], Constraint(max_length=field.maximum)]
        case FieldType.PHONES:
            return Annotated[list[Phone], Constraint(max_length=field.maximum)] if sent else list[str]
        case FieldType.CHOICE:
            return Literal[field.choices]
        case FieldType.TIME:
            return Instant if sent else AwareDatetime
        case FieldType.DATE:
            return Annotated[date, LAX, DATE_WRITTEN, DATE_SHOWN] if sent else date


def nullable(field: Field) -> bool:
    return not field.required and field.default is None and field.type is not FieldType.IDS


def no_default(schema: JsonDict) -> None:
    """Remove the default null from the schema: the service chooses the value of an omitted field."""
    schema.pop("default", None)


def _field(field: Field, *, sent: bool, optional: bool) -> tuple[Any, Any]:
    """Return the type and the constraints of a field, as pydantic's `create_model` takes them."""
    shape = _type(field, sent=sent)
    if nullable(field):
        shape = shape | None
    about: dict[str, Any] = {"description": _described(field), "examples": [_example(field)]}
    if not optional:
        return shape, Constraint(**about)
    return shape, Constraint(default=None, json_schema_extra=no_default, **about)


def _name(kind: RecordType) -> str:
    return kind.one.capitalize()


# A default makes the field optional. `provided_fields` drops omitted fields, so the default itself is never used.
ID: Final[Any] = (
    UUID,
    Constraint(
        default=None,
        json_schema_extra=no_default,
        description="The client can generate it, preferably as a UUIDv7. Otherwise the server generates it.",
    ),
)
OWN: Final[Any] = (
    UUID,
    Constraint(
        default=None, json_schema_extra=no_default, description="The id of the customer's own contact; can be omitted."
    ),
)
ALWAYS_THERE: Final = ("id", "version", "created_at", "updated_at", "paused_seconds", "number")


def _create(kind: RecordType) -> type[RequestModel]:
    """Generate the model of the body with which an employee creates a record."""
    fields: dict[str, Any] = {
        field.name: _field(field, sent=True, optional=not field.required) for field in kind.fields if not field.kept
    }
    return create_model(f"{_name(kind)}Create", __base__=RequestModel, id=ID, **fields)


def _report(kind: RecordType) -> type[RequestModel]:
    """Generate the model of the body with which a customer creates a record."""
    fields: dict[str, Any] = {
        field.name: _field(field, sent=True, optional=not field.required)
        for field in kind.fields
        if field.name in permissions.CUSTOMER_FIELDS[kind.name]
    }
    return create_model(f"{_name(kind)}Report", __base__=RequestModel, id=ID, contact_id=OWN, **fields)


def _change(kind: RecordType) -> type[RequestModel]:
    """Generate the model of the body that changes a record. Each of its fields is optional."""
    fields: dict[str, Any] = {
        field.name: _field(field, sent=True, optional=True) for field in kind.fields if not field.kept
    }
    return create_model(f"{_name(kind)}Change", __base__=RequestModel, **fields)


def _read(kind: RecordType) -> type[ResponseModel]:
    """Generate the model of a record in responses."""
    fields: dict[str, Any] = {}
    for field in (*COMMON_FIELDS, *kind.fields):
        shape = _type(field, sent=False)
        if nullable(field) and field.name not in ALWAYS_THERE:
            shape = shape | None
        fields[field.name] = (shape, Constraint(description=_described(field), examples=[_example(field)]))
    return create_model(_name(kind), __base__=ResponseModel, **fields)


CREATE: Final = {name: _create(kind) for name, kind in RECORD_TYPES.items()}
REPORT: Final = {name: _report(RECORD_TYPES[name]) for name in permissions.CUSTOMER_FIELDS}
CHANGE: Final = {name: _change(kind) for name, kind in RECORD_TYPES.items()}
READ: Final = {name: _read(kind) for name, kind in RECORD_TYPES.items()}


def provided_fields(body: RequestModel) -> dict[str, Any]:
    """Return the fields that the request body contains, without defaults."""
    return {name: getattr(body, name) for name in body.model_fields_set}


Version = Annotated[
    int, Constraint(ge=1, le=MAX_INTEGER, description="The version that the change is based on."), WHOLE
]
Next = Annotated[str | None, Constraint(description="The cursor for `after`; null on the last page.")]
Prev = Annotated[str | None, Constraint(description="The cursor for `before`; null on the first page.")]


def list_of(model: Any) -> Any:
    return list[model]


def page_of(kind: RecordType) -> type[ResponseModel]:
    """Generate the model of one page of a list of records."""
    fields: dict[str, Any] = {"items": (list_of(READ[kind.name]), ...), "next": (Next, ...), "prev": (Prev, ...)}
    return create_model(f"{kind.one.capitalize()}Page", __base__=ResponseModel, **fields)


def bulk_of(kind: RecordType) -> type[RequestModel]:
    """Generate the model of a bulk request: a list of records to create, change and delete."""
    name = kind.one.capitalize()
    new: dict[str, Any] = {"do": (Literal["create"], ...), "record": (CREATE[kind.name], ...)}
    change: dict[str, Any] = {
        "do": (Literal["change"], ...),
        "id": (Id, ...),
        "version": (Version, ...),
        "changes": (CHANGE[kind.name], ...),
    }
    delete: dict[str, Any] = {"do": (Literal["delete"], ...), "id": (Id, ...), "version": (Version, ...)}
    one: Any = (
        create_model(f"{name}BulkCreate", __base__=RequestModel, **new)
        | create_model(f"{name}BulkChange", __base__=RequestModel, **change)
        | create_model(f"{name}BulkDelete", __base__=RequestModel, **delete)
    )
    items = list_of(Annotated[one, Discriminator("do")])
    fields: dict[str, Any] = {"items": (items, Constraint(min_length=1, max_length=MAX_BULK_ITEMS))}
    return create_model(f"{name}Bulk", __base__=RequestModel, **fields)


class Done(ResponseModel):
    """The result of one item of a bulk request."""

    do: Literal["create", "change", "delete"]
    id: UUID
    version: int


class BulkDone(ResponseModel):
    items: list[Done]


PAGE: Final = {name: page_of(kind) for name, kind in RECORD_TYPES.items()}
BULK: Final = {name: bulk_of(kind) for name, kind in RECORD_TYPES.items()}


class TimelineChange(ResponseModel):
    """One change in a record's timeline."""

    version: int
    op: Literal["create", "update", "delete"]
    at: datetime
    actor: UUID | None
    device: UUID | None
    actor_name: Annotated[
        str | None, Constraint(description="The user's name; null if the change was made directly in the database.")
    ]
    reason: str | None
    erased: bool
    changes: Annotated[
        dict[str, tuple[Any, Any]] | None,
        Constraint(description="Field: [old value, new value]. Null if the data was erased at the person's request."),
    ]


class Timeline(ResponseModel):
    items: list[TimelineChange]
    next: Annotated[int | None, Constraint(description="The cursor for `after`; null on the last page.")]
