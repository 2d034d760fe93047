"""The fields that a column can be mapped to, the options of an import, and the check of a mapping.

A mapping has one target for each column, by position; an empty target leaves the column out. Pure.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Final

from threefold_crm.model import opt_outs
from threefold_crm.model.crm_errors import Invalid
from threefold_crm.model.record_types import Field, FieldType, RecordType

IMPORTED: Final = ("accounts", "contacts", "products", "deals")
POLICIES: Final = ("refuse", "skip", "update", "create")  # for a row whose record already exists
KEYS: Final = {"accounts": "name", "contacts": "email", "products": "sku", "deals": "name"}
OPTIONS: Final = {  # the first value is the default
    "bad_rows": ("refuse", "skip"),
    "empty_cells": ("keep", "clear"),
    "decimal": ("detect", "point", "comma"),
    "dates": ("detect", "dmy", "mdy"),
}
NAMELESS_ROWS: Final = "nameless_rows"  # continued_rows.py
SHARED_ADDRESSES: Final = "shared_addresses"  # shared_addresses.py
ASKED_OPTIONS: Final = {NAMELESS_ROWS: ("continue", "separate"), SHARED_ADDRESSES: ("separate", "same")}  # no default
CONSENT: Final = "consent"  # the user says what each value means (value_questions.py)
API_ONLY: Final = ("opt_out_note", "subscribed", "may_call")  # the page offers `CONSENT` instead
OPT_OUTS: Final = (*opt_outs.LABELS, CONSENT, *API_ONLY)  # every such column counts
PHONES: Final = ("phone", "other_phones")  # the numbers of all such columns are imported
CALLING_CODE: Final = "calling_code"
AREA_CODE: Final = "area_code"
CODES: Final = (CALLING_CODE, AREA_CODE)  # each such column joins its numbers (dialling_codes.py)
ESTIMATED: Final = ("value", "close_on")  # the estimate counts where the actual figure is missing
FIRST_FILLED: Final = ("email", "account", "account_id", "contact", "owner", "city", "country", "website", "outcome")
_SEVERAL: Final = (*OPT_OUTS, *PHONES, *CODES, *ESTIMATED, *FIRST_FILLED, "deleted")

_ID: Final = Field("id", label="ID of the record")
_ACCOUNT: Final = (Field("account", label="Company", maximum=200), Field("account_id", label="ID of the company"))
_OWNER: Final = Field("owner", label="Owner")
_DELETED: Final = Field("deleted", label="Deleted (passed over)")
# Targets that are converted to another field.
_EXTRAS: Final[Mapping[str, tuple[Field, ...]]] = {
    "accounts": (_OWNER, _ID, Field("is_company", label="Is a company (no: passed over)")),
    "contacts": (
        Field("first_name"),
        Field("middle_name"),
        Field("last_name"),
        Field(CALLING_CODE),
        Field(AREA_CODE),
        *_ACCOUNT,
        Field(CONSENT, label="Consent, by its values"),
        Field("opt_out_note", label="Do not contact, if filled"),
        Field("subscribed", label="Subscribed (no: do not contact)"),
        Field("may_call", label="May be called (no: do not contact)"),
        _ID,
        Field("is_company", label="Is a company (passed over)"),
    ),
    "products": (Field("price"),),
    "deals": (Field("value"), *_ACCOUNT, Field("contact"), Field("outcome", label="Won or lost"), _OWNER, _ID),
}
_SUPPLIED_BY: Final = {"full_name": ("first_name", "last_name"), "price_cents": ("price",)}


@dataclass(frozen=True, slots=True)
class RowError:
    """An error in one row. It names the row and the column, and never quotes the cell, because faults are stored."""

    row: int
    column: str
    what: str
    hint: str = ""


def targets(kind: RecordType) -> dict[str, Field]:
    """The fields that a column can be mapped to, by name."""
    if kind.name not in IMPORTED:
        raise Invalid(f"{kind.name} cannot be imported", {"kind": f"must be one of {', '.join(IMPORTED)}, queries"})
    fields = [field for field in kind.fields if not field.kept and field.type is not FieldType.ID]
    return {field.name: field for field in (*fields, *_EXTRAS[kind.name], _DELETED)}


def title(field: Field) -> str:
    return f"{field.title} in cents" if field.type is FieldType.CENTS else field.title


def options_with_defaults(given: Mapping[str, str]) -> dict[str, str]:
    if wrong := {name: "is not a valid option" for name, value in given.items() if value not in OPTIONS.get(name, ())}:
        raise Invalid("invalid options", wrong)
    return {name: given.get(name, values[0]) for name, values in OPTIONS.items()}


def column_label(header: Sequence[str], at: int) -> str:
    """The name of a column in messages; with its number if the name alone does not identify it."""
    name = header[at]
    return name if name and header.count(name) == 1 else f"{name} (column {at + 1})" if name else f"column {at + 1}"


def by_position(header: Sequence[str], mapping: Mapping[str, str], current: Sequence[str]) -> list[str]:
    """Convert a mapping by column name. It replaces ``current``, except for opt-out columns that it does not name."""
    if wrong := {name[:60]: "is not a column of the file" for name in mapping if mapping[name] and name not in header}:
        raise Invalid("invalid column mapping", wrong, hint="correct the mapping of these columns")
    found = [
        target if target in OPT_OUTS and name not in mapping else ""
        for name, target in zip(header, current, strict=True)
    ]
    for at, name in enumerate(header):
        if name in mapping and (header.index(name) == at or mapping[name] in OPT_OUTS):
            found[at] = mapping[name]
    return found


def by_name(header: Sequence[str], columns: Sequence[str]) -> dict[str, str]:
    """The mapped columns by name. Of columns with the same name, the first one counts."""
    found: dict[str, str] = {}
    for name, target in zip(header, columns, strict=True):
        if target:
            found.setdefault(name, target)
    return found


def check_mapping(
    kind: RecordType,
    header: Sequence[str],
    columns: Sequence[str],
    duplicates: str,
    known: Mapping[str, Field] | None = None,
) -> None:
    """Raise Invalid for unknown fields, for a field with too many columns, and for an impossible policy."""
    if len(columns) != len(header):
        raise Invalid("invalid column mapping", {"columns": f"must have {len(header)} entries, one for each column"})
    known = known or targets(kind)
    wrong = {}
    for at, target in enumerate(columns):
        if target and target not in known:
            wrong[column_label(header, at)[:60]] = f"unknown field {target[:60]}; must be one of {', '.join(known)}"
        elif target and target not in _SEVERAL and columns.count(target) > 1:
            wrong[target] = "two columns are mapped to this field"
    for amount in ("price", "value"):
        if amount in columns and f"{amount}_cents" in columns:
            wrong[amount] = f"map either the {amount}, or the {amount} in cents"
    if duplicates not in POLICIES:
        wrong["duplicates"] = f"must be one of {', '.join(POLICIES)}"
    elif duplicates == "create" and kind.name == "products":
        wrong["duplicates"] = "must be skip, update or refuse, because a SKU is unique"
    if wrong:
        raise Invalid("invalid column mapping", wrong, hint="correct the mapping of these columns")


def missing(
    kind: RecordType, columns: Sequence[str], duplicates: str, source: str, *, unread_names: bool = True
) -> list[str]:
    """The required fields that have no column.

    An update needs only the column that identifies the record. The exports of other programs may lack a SKU or a price.
    Contacts are named by their addresses, unless a column that is left out may hold their names (``unread_names``).
    """
    key = KEYS[kind.name]
    if key in columns and (duplicates == "update" or set(columns) & (set(OPT_OUTS) - {CONSENT})):
        return []
    if kind.name == "contacts" and key in columns and not unread_names:
        return []
    required = [field.name for field in kind.fields if field.required and field.type is not FieldType.ID]
    if source and kind.name == "products":
        required = ["name"]
    return [name for name in required if not {name, *_SUPPLIED_BY.get(name, ())} & set(columns)]
