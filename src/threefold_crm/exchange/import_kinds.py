"""The fields, the proposal and the options of an import, for tickets and for the other record types alike. Pure."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from typing import Any, Final

from threefold_crm.clocks.sla import Office
from threefold_crm.exchange import (
    column_mapping,
    deal_columns,
    file_kinds,
    import_rules,
    ticket_columns,
    value_questions,
)
from threefold_crm.exchange.column_mapping import Column
from threefold_crm.exchange.import_rules import RowError
from threefold_crm.model.crm_errors import Invalid
from threefold_crm.model.record_types import RECORD_TYPES, Field, RecordType
from threefold_crm.model.written_numbers import currency_codes

TICKETS: Final = "queries"
OTHER_KIND: Final = ("refuse", "import")
# These options are present only if they are given. The page sets ``confirm``, which the API does not offer.
_OPTIONAL: Final = {
    "other_kind": OTHER_KIND,
    "incomplete": OTHER_KIND,
    "confirm": ("all",),
    **import_rules.ASKED_OPTIONS,
}
_TYPED: Final = ("zone", "currency")
OPTIONS: Final = (*import_rules.OPTIONS, *_OPTIONAL, *_TYPED)
_MEANINGS_HINT: Final = "say what its values mean with the parameter `meanings`"


class OpenValues(Invalid):
    """The values of a column need an answer. The hint quotes them, so it must not be stored."""


def recognised(header: Sequence[str], sample: Sequence[Sequence[str]]) -> RecordType:
    guess = column_mapping.kind_of(header, sample)
    other = file_kinds.other_kind(guess.name, header, [each.field for each in propose(guess, header, sample)])
    return RECORD_TYPES[file_kinds.record_type(other) or guess.name]


def targets(kind: RecordType) -> dict[str, Field]:
    return ticket_columns.TARGETS if kind.name == TICKETS else import_rules.targets(kind)


def propose(kind: RecordType, header: Sequence[str], sample: Sequence[Sequence[str]]) -> list[Column]:
    if kind.name == TICKETS:
        return ticket_columns.propose(header, sample)
    columns = column_mapping.propose(kind, header, sample)
    return deal_columns.completed(header, sample, columns) if kind.name == "deals" else columns


def check_mapping(kind: RecordType, header: Sequence[str], fields: Sequence[str], duplicates: str) -> None:
    if kind.name == TICKETS:  # each field can have several columns
        fields = [field if fields.index(field) == at else "" for at, field in enumerate(fields)]
    import_rules.check_mapping(kind, header, fields, duplicates, targets(kind))


def options_with_defaults(given: Mapping[str, str]) -> dict[str, str]:
    """Check the options of an import, and add the defaults. Raises Invalid."""
    own = {name: given[name] for name in (*_OPTIONAL, *_TYPED) if name in given}
    Office(own.get("zone", "UTC"))  # checks the name
    if "currency" in own:
        own["currency"] = _currency_code(own["currency"])
    if wrong := [name for name, values in _OPTIONAL.items() if own.get(name, values[0]) not in values]:
        raise Invalid("invalid options", dict.fromkeys(wrong, "is not a valid option"))
    return import_rules.options_with_defaults({name: given[name] for name in given.keys() - own.keys()}) | own


def _currency_code(text: str) -> str:
    code = text.strip().upper()
    if code not in currency_codes():
        raise Invalid("invalid options", {"currency": "must be the code of a currency, such as EUR or USD"})
    return code


def other_kind(row: Mapping[str, Any]) -> str:
    """What the file of an import holds, if that is not what it is imported as."""
    fields = [each["field"] for each in row["columns"]]
    other = file_kinds.other_kind(row["kind"], row["header"], fields)
    sets_companies = row["duplicates"] == "update" and {"email", "account"} <= set(fields)  # of existing contacts
    return "" if other == "companies" and sets_companies else other


def is_refused_kind(row: Mapping[str, Any]) -> bool:
    return row["options"].get("other_kind") != "import" and bool(other_kind(row))


def open_points(row: Mapping[str, Any]) -> dict[str, str]:
    """What the user must decide before the file can be imported, by field; "kind" is the record type."""
    kind, columns = RECORD_TYPES[row["kind"]], [Column(**each) for each in row["columns"]]
    fields = [each.field for each in columns]
    if is_refused_kind(row):
        return {"kind": file_kinds.sentence(other_kind(row), kind.name)}
    if kind.name == TICKETS:
        missing = ticket_columns.missing(fields)
    else:
        unread = column_mapping.has_unread_names(columns)
        missing = import_rules.missing(kind, fields, row["duplicates"], row["source"], unread_names=unread)
    asked = column_mapping.questions(row["header"], columns)
    unasked = [name for name in missing if not {name, name.removesuffix("_cents")} & set(asked)]
    return dict.fromkeys(unasked, "is required: map a column to this field") | asked


def refuse_open_points(row: Mapping[str, Any]) -> None:
    points = open_points(row)
    if "kind" in points:
        right = file_kinds.record_type(other_kind(row))
        hint = f"add other_kind=import to take {file_kinds.IMPORTED[row['kind']]} from it"
        raise Invalid(points["kind"], points, hint=f"send it to POST /imports/{right}, or {hint}" if right else hint)
    if points:
        hint = "upload with dry_run=true, then send `columns` to POST /imports/{id}/check"
        raise Invalid("invalid column mapping", points, hint=hint)


def open_values(row: Mapping[str, Any]) -> list[dict[str, Any]]:
    """Return the columns for whose values the user must give a meaning before the file can be imported."""
    return [] if is_refused_kind(row) else [each for each in row["value_columns"] if each["needs_answer"]]


def open_faults(row: Mapping[str, Any]) -> list[RowError]:
    """Return everything that the user must decide, as faults of the whole file."""
    points = [RowError(0, name, what) for name, what in open_points(row).items()]
    return points + [RowError(0, each["column"], _question(each), _MEANINGS_HINT) for each in open_values(row)]


def _question(column: Mapping[str, Any]) -> str:
    if column["topic"] == import_rules.CONSENT:
        return "may be about consent, and its values can mean several things"
    if column["topic"] == "outcome":
        return "has a value that is not known as won, lost or open"
    return f"has a {column['topic']} that is not known"


def refuse_open_values(row: Mapping[str, Any]) -> None:
    """Raise Invalid with each column that needs an answer, and with the parameter that gives it."""
    if not (columns := open_values(row)):
        return
    first, topic = columns[0], columns[0]["topic"]
    unclear = [each for each in first["values"] if each["basis"] in ("suggestion", "")]
    example = json.dumps(
        {first["column"]: {each["value"]: each["meaning"] or "?" for each in unclear}}, ensure_ascii=False
    )
    raise OpenValues(
        f"the values of the column “{first['column']}” need an answer",
        {each["column"][:60]: f"{_question(each)}: {_MEANINGS_HINT}" for each in columns},
        hint=f"add meanings={example}; a value can mean: {'; '.join(value_questions.MEANINGS[topic])}",
    )
