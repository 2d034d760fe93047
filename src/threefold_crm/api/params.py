"""Query parameters that several operations share, and the list filters, generated from the record types."""

from __future__ import annotations

from typing import Annotated, Any, Final, Literal

from pydantic import AfterValidator, WithJsonSchema
from pydantic import Field as Constraint

from threefold_crm.api import models
from threefold_crm.api.operation_types import Param
from threefold_crm.model.record_types import COMMON_FIELDS, Field, FieldType, RecordType


def whole(minimum: int, maximum: int) -> Any:
    """Return the type of a whole number within limits. Pydantic alone would also accept ``1_0`` and ``5.0``."""
    return Annotated[
        int, Constraint(ge=minimum, le=maximum), models.written(r"[0-9]{1,10}", "must be a whole number in digits")
    ]


def choice(*choices: str) -> Any:
    """Return the type that accepts exactly these texts."""
    return Literal[choices]


def _not_blank(text: str) -> str:
    if not text.strip():
        raise ValueError("is empty")
    return text


# Pydantic alone would also accept `yes` and `1`.
YesNo = Annotated[bool, models.written("true|false", "must be true or false")]
Words = Annotated[str, Constraint(max_length=200, pattern=models.ANY)]
# An invalid cursor is a malformed request (400). The query that uses the cursor finds it.
Cursor = Annotated[str, WithJsonSchema({"type": "string", "maxLength": 1000, "pattern": r"^[A-Za-z0-9_=.~-]*$"})]
# Control characters are accepted here and removed from the name of the stored file.
_FileName = Annotated[
    str,
    Constraint(max_length=200),
    AfterValidator(_not_blank),
    WithJsonSchema({"type": "string", "maxLength": 200, "pattern": models.PATTERNS[FieldType.TEXT, True]}),
]

LIMIT: Final = Param("limit", "The maximum number of results.", whole(1, 200), default=50)
AFTER: Final = Param("after", "`next` of the previous page.", Cursor)
BEFORE: Final = Param("before", "`prev` of the following page. It cannot be combined with `after`.", Cursor)
AFTER_VERSION: Final = Param("after", "`next` of the previous page.", whole(1, models.MAX_INTEGER))
NAME: Final = Param("name", "The file name. Default: the one in the form.", _FileName)
# "+" means a space in a query string, so a client must send the offset +01:00 as %2B01:00, or use Z.
AS_OF: Final = Param("as_of", "Return the record as it was at this time.", models.Instant)
DELETED: Final = Param("deleted", "Also find records in the recycle bin.", YesNo, default=False)

_EQUALITY: Final = ("", ".ne", ".in")
_ORDERING: Final = (".lt", ".le", ".gt", ".ge")
_TEXT_SEARCH: Final = (".contains", ".starts")
# The filter operators of each field type, in addition to `.empty`, which all types have. They must match
# model/list_query.py; a test compares both.
COMPARED: Final[dict[FieldType, tuple[str, ...]]] = {
    FieldType.TEXT: (*_EQUALITY, *_ORDERING, *_TEXT_SEARCH),
    FieldType.EMAIL: (*_EQUALITY, *_ORDERING, *_TEXT_SEARCH),
    FieldType.LONG: _TEXT_SEARCH,
    FieldType.INTEGER: (*_EQUALITY, *_ORDERING),
    FieldType.CENTS: (*_EQUALITY, *_ORDERING),
    FieldType.TIME: (*_EQUALITY, *_ORDERING),
    FieldType.DATE: (*_EQUALITY, *_ORDERING),
    FieldType.BOOLEAN: _EQUALITY,
    FieldType.ID: _EQUALITY,
    FieldType.CHOICE: _EQUALITY,
    FieldType.IDS: (".contains",),
    FieldType.PHONES: (),
}
_MAX_FILTERS: Final = 20
_UUID: Final = r"[0-9a-fA-F]{8}(-[0-9a-fA-F]{4}){3}-[0-9a-fA-F]{12}"


# A date in a comma-separated list. The pattern cannot check the length of each month, so it ends at day 28.
_DAY: Final = r"(19|[2-8][0-9])[0-9]{2}-(0[1-9]|1[0-2])-(0[1-9]|1[0-9]|2[0-8])"


def _value_schema(field: Field, operator: str) -> dict[str, Any]:  # noqa: PLR0911 - a case for each type
    """Return the schema of a filter's value."""
    if operator == ".empty":
        return {"type": "boolean"}
    if operator == ".in":
        return {**_list_schema(field), "description": "Several values, separated by commas."}
    match field.type:
        case FieldType.INTEGER:
            return {"type": "integer", "minimum": -(2**31), "maximum": 2**31 - 1}
        case FieldType.CENTS:
            return {"type": "integer", "minimum": -(2**53), "maximum": 2**53}
        case FieldType.BOOLEAN:
            return {"type": "boolean"}
        case FieldType.ID | FieldType.IDS:
            return {"type": "string", "format": "uuid", "pattern": f"^{_UUID}$"}
        case FieldType.CHOICE:
            return {"type": "string", "enum": list(field.choices)}
        case FieldType.TIME:
            return {"type": "string", "format": "date-time", "pattern": models.TIME}
        case FieldType.DATE:
            return {"type": "string", "format": "date", "pattern": models.DATE}
        case _:
            return {"type": "string", "maxLength": 200, "pattern": models.ANY}


def _list_schema(field: Field) -> dict[str, Any]:
    """Return the schema of the comma-separated values of an ``.in`` filter."""
    one = {
        FieldType.INTEGER: "(0|[1-9][0-9]{0,8})",
        FieldType.CENTS: "(0|[1-9][0-9]{0,14})",
        FieldType.BOOLEAN: "(true|false)",
        FieldType.ID: _UUID,
        FieldType.CHOICE: f"({'|'.join(field.choices)})",
        FieldType.TIME: _DAY + r"T([01][0-9]|2[0-3]):[0-5][0-9]:[0-5][0-9]Z",
        FieldType.DATE: _DAY,
    }.get(field.type)
    if one is None:
        return {"type": "string", "maxLength": 200, "pattern": models.ANY}
    return {"type": "string", "pattern": f"^{one}(,{one}){{0,199}}$"}


def filters(kind: RecordType) -> dict[str, Any]:
    """Return the schema of all filters of a record type as one object.

    With `style: form` and `explode: true`, each property is a parameter.
    """
    return {
        "type": "object",
        "additionalProperties": False,
        "maxProperties": _MAX_FILTERS,
        "properties": {
            f"{field.name}{operator}": _value_schema(field, operator)
            for field in (*kind.fields, *COMMON_FIELDS)
            for operator in (*COMPARED[field.type], ".empty")
        },
    }


def of_list(kind: RecordType) -> tuple[Param, ...]:
    """Return the query parameters of a list, for the OpenAPI document. model/list_query.py validates them."""
    sortable = [
        field.name
        for field in (*kind.fields, *COMMON_FIELDS)
        if field.type not in (FieldType.LONG, FieldType.IDS, FieldType.PHONES)
    ]
    order = choice(*(f"{way}{name}" for name in sortable for way in ("", "-")))
    words = (Param("q", "Full-text query, with the same rules as `/search`.", Words),) if kind.searched else ()
    return (
        Param(
            "filter",
            "Each property is a separate parameter: `status=open&priority.le=2&email.empty=true`. All must match.",
            Annotated[Any, WithJsonSchema(filters(kind))],
            exploded=True,
        ),
        Param(
            "sort",
            "The field to sort by; `-` before it for descending order. Equal values are sorted by id.",
            order,
            default=kind.sort,
        ),
        *words,
        LIMIT,
        AFTER,
        BEFORE,
        Param("deleted", "List the records in the recycle bin instead.", YesNo, default=False),
    )
