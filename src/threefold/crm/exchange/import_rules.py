"""The fields that a CSV column can be mapped to, and the validation of cells as SQL conditions.

The rules are the same as in validation.py, but PostgreSQL checks all rows in one statement. A test compares both
versions. Cells arrive without surrounding whitespace; an empty cell means no value.

This module does no input or output.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Final

from threefold.crm.model.errors import Invalid
from threefold.crm.model.record_types import Field, FieldType, RecordType

IMPORTED: Final = ("accounts", "contacts", "products")
POLICIES: Final = ("refuse", "skip", "update", "create")  # for a row whose record already exists
KEYS: Final = {"accounts": "name", "contacts": "email", "products": "sku"}
YES: Final = ("true", "yes", "y", "1", "on", "t")
NO: Final = ("false", "no", "n", "0", "off", "f")

# Columns that are converted to another field.
EXTRAS: Final[Mapping[str, tuple[Field, ...]]] = {
    "accounts": (),
    "contacts": (
        Field("first_name", label="First name"),
        Field("last_name", label="Last name"),
        Field("account", label="Account (by its name)"),
    ),
    "products": (Field("price", label="Price (like 12.50)", maximum=18),),
}
_COLUMN_NAMES: Final[Mapping[str, tuple[str, ...]]] = {
    "full_name": ("contact", "contact name", "customer"),
    "name": ("company", "company name", "account name", "product", "product name", "title"),
    "email": ("mail", "email address", "mail address"),
    "phone": ("telephone", "phone number", "tel", "mobile"),
    "role": ("job title", "position", "function"),
    "language": ("lang", "locale"),
    "first_name": ("firstname", "given name", "forename"),
    "last_name": ("lastname", "surname", "family name"),
    "account": ("company", "account name", "company name", "organisation", "organization"),
    "employees": ("staff", "size", "number of employees"),
    "website": ("url", "web", "homepage"),
    "industry": ("branch", "sector"),
    "country": ("country code",),
    "city": ("town",),
    "sku": ("article number", "item number", "product code"),
    "price": ("unit price", "amount"),
    "price_cents": ("price in cents",),
    "do_not_contact": ("opt out",),
}


def targets(kind: RecordType) -> dict[str, Field]:
    """The fields that a column can be mapped to, by name."""
    if kind.name not in IMPORTED:
        raise Invalid(f"{kind.name} cannot be imported", {"kind": f"must be one of {', '.join(IMPORTED)}"})
    fields = [field for field in kind.fields if not field.kept and field.type is not FieldType.ID]
    return {field.name: field for field in (*fields, *EXTRAS[kind.name])}


def words(kind: RecordType) -> dict[str, tuple[str, ...]]:
    """The column names that are mapped to each field automatically."""
    labels = {name: () if name == "price_cents" else (field.title,) for name, field in targets(kind).items()}
    found = {name: (name, *labels[name], *_COLUMN_NAMES.get(name, ())) for name in targets(kind)}
    if kind.name == "contacts":
        found["full_name"] = (*found["full_name"], "name")
    return found


def check_mapping(kind: RecordType, header: tuple[str, ...], mapping: Mapping[str, str], duplicates: str) -> None:
    """Raise Invalid for unknown columns or fields, for a field with two columns, and for a missing required field."""
    known = targets(kind)
    wrong = {}
    for column, target in mapping.items():
        if column not in header:
            wrong[column[:60]] = "is not a column of the file"
        elif target not in known:
            wrong[column[:60]] = f"unknown field {target[:60]}; must be one of {', '.join(known)}"
    given = list(mapping.values())
    for target in sorted(set(given)):
        if given.count(target) > 1:
            wrong[target] = "two columns are mapped to this field"
    if "full_name" in given and {"first_name", "last_name"} & set(given):
        wrong["full_name"] = "map either the full name, or the first and last name"
    if "price" in given and "price_cents" in given:
        wrong["price"] = "map either the price, or the price in cents"
    for target in required(kind):
        if target not in given and not any(other in given for other in _ALTERNATIVES.get(target, ())):
            wrong.setdefault(target, "is required: map a column to this field")
    if duplicates not in POLICIES:
        wrong["duplicates"] = f"must be one of {', '.join(POLICIES)}"
    elif duplicates == "create" and kind.name == "products":
        wrong["duplicates"] = "must be skip, update or refuse, because a SKU is unique"
    if wrong:
        raise Invalid("invalid column mapping", wrong, hint="correct the mapping of these columns")


_ALTERNATIVES: Final = {"full_name": ("last_name", "first_name"), "price_cents": ("price",)}


def required(kind: RecordType) -> list[str]:
    return [field.name for field in kind.fields if field.required]


def problems(kind: RecordType, given: frozenset[str]) -> Iterator[tuple[str, str, str]]:
    """Yield (field, SQL condition, message) for each rule. The condition is true for an invalid row ``s``.

    ``s`` has one column for each mapped field.
    """
    for name, field in targets(kind).items():
        if name in given:
            yield from ((name, condition, what) for condition, what in _problems(field, f's."{name}"'))
    if "first_name" in given or "last_name" in given:
        both = " ".join(f"|| coalesce(s.\"{name}\", '')" for name in ("first_name", "last_name") if name in given)
        last = "last_name" if "last_name" in given else "first_name"
        yield last, f"('' {both}) = ''", "a name is required"
        yield last, f"length('' {both}) > 199", "the full name has more than 200 characters"


def _problems(field: Field, cell: str) -> Iterator[tuple[str, str]]:
    filled = f"{cell} <> ''"
    if field.required:
        yield f"coalesce({cell}, '') = ''", "is required"
    if field.type in (FieldType.TEXT, FieldType.LONG, FieldType.EMAIL):
        yield f"length({cell}) > {field.maximum}", f"is longer than {field.maximum} characters"
        # An explicit range, because PostgreSQL's class [[:cntrl:]] matches more characters than validation.py does.
        # Line breaks have their own condition below.
        odd = r"[\x01-\x08\x0b\x0c\x0e-\x1f\x7f]"
        yield f"{cell} ~ '{odd}'", "contains a control character"
        if field.type is not FieldType.LONG:
            yield rf"{cell} ~ '[\n\r]'", "must be one line"
        if field.minimum:
            yield f"{filled} AND length({cell}) < {field.minimum}", f"must have {field.minimum} characters"
    if field.type is FieldType.EMAIL:
        part = '[^\\s@<>",;:]+'
        yield (
            f"""{filled} AND {cell} !~ '^{part}@{part}\\.[^\\s@<>",;:.]+$'""",
            "must be an email address",
        )
    if field.name == "country":
        yield f"length({cell}) = 1", "must be a two-letter code"
    if field.type in (FieldType.INTEGER, FieldType.CENTS):
        number = f"CASE WHEN {cell} ~ '^[+-]?[0-9]{{1,18}}$' THEN {cell}::bigint END"
        yield f"{filled} AND {cell} !~ '^[+-]?[0-9]{{1,18}}$'", "must be a whole number"
        yield (
            f"{number} NOT BETWEEN {field.minimum} AND {field.maximum}",
            f"must be from {field.minimum} to {field.maximum}",
        )
    if field.type is FieldType.BOOLEAN:
        yield f"{filled} AND lower({cell}) NOT IN ({_listed(YES + NO)})", "must be yes or no"
    if field.name == "price":
        yield f"coalesce({cell}, '') = ''", "is required"
        yield f"{filled} AND {cell} !~ '^[0-9]{{1,10}}([.,][0-9]{{1,2}})?$'", "must be an amount like 12.50"


def values(kind: RecordType, given: frozenset[str]) -> dict[str, str]:
    """The table's columns with the SQL expressions for their values, for the fields in ``given``."""
    found = {name: _value(field, f's."{name}"') for name, field in targets(kind).items() if name in given}
    if "first_name" in given or "last_name" in given:
        parts = ", ".join(f"nullif(s.\"{name}\", '')" for name in ("first_name", "last_name") if name in given)
        found["full_name"] = f"concat_ws(' ', {parts})"
    if "price" in given:
        found["price_cents"] = "(replace(s.\"price\", ',', '.')::numeric * 100)::bigint"
    for name in EXTRAS[kind.name]:
        found.pop(name.name, None)
    return found


def _value(field: Field, cell: str) -> str:
    if field.type in (FieldType.INTEGER, FieldType.CENTS):
        return f"nullif({cell}, '')::{'bigint' if field.type is FieldType.CENTS else 'integer'}"
    if field.type is FieldType.BOOLEAN:
        return f"coalesce(lower({cell}) IN ({_listed(YES)}), false)"
    if field.type is FieldType.EMAIL:
        return f"lower({cell})"
    text = f"upper({cell})" if field.name in ("currency", "country") else cell
    default = str(field.default or "").replace("'", "''")
    return f"coalesce(nullif({text}, ''), '{default}')"


def keyed(kind: RecordType, alias: str) -> tuple[str, str]:
    """Two SQL expressions: the indexed key of a record, and the value that is equal for duplicates."""
    name = f'{alias}."{KEYS[kind.name]}"'
    if kind.name == "contacts":
        return f"crm.email_key({name})", f"lower({name})"
    if kind.name == "accounts":
        return f"crm.name_key({name})", f"crm.bare({name})"
    return name, name


def _listed(several: tuple[str, ...]) -> str:
    return ", ".join(f"'{each}'" for each in several)
