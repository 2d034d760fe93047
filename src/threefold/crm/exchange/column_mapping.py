"""Proposes the record type of a file and the field of each column, from the column names and the values together.

Each proposal has a reason. If two columns fit a field equally well, both get a question instead of the field.
Reasons and questions never quote a cell, because they are stored. Pure.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Final

from threefold.crm.exchange import column_names, import_cells, import_rules, import_words
from threefold.crm.exchange.import_rules import FIRST_FILLED, OPT_OUTS
from threefold.crm.model.record_types import RECORD_TYPES, RecordType

_EMAIL: Final = r".*\S@\S+\.\w.*"
_PHONE: Final = r"(?:\+|0|\(\d)[\d ()/.-]{6,}\d"
_DATE: Final = r"\d{1,4}([./-])\d{1,2}\1\d{2,4}\b.*"
_WORDS: Final = rf"(?!{_EMAIL}$).*[^\W\d_].*"
_AMOUNT: Final = r"\D{0,5}\d[\d.,' ]*\D{0,5}"
_SALUTATION: Final = r"(?i:mr|mrs|ms|miss|mx|dr|prof|sir|herr|frau|mme|m)\.?"
# What the values of a field look like.
_SHAPES: Final[Mapping[str, str]] = {
    **dict.fromkeys(("full_name", "first_name", "last_name", "name", "account", "city", "country"), _WORDS),
    **dict.fromkeys(("price", "value", "employees"), _AMOUNT),
    "email": _EMAIL,
    "phone": r"[^@]*\d{2}[^@]*|#.*",
    "role": rf"(?!{_SALUTATION}$){_WORDS}",
    "website": r"[^@\s]+\.[^@\s]+",
    "outcome": r"(?i:open|won|lost|deleted|offen|gewonnen|verloren)",
}
# Values that identify a field without a known column name.
_EVIDENT: Final = {
    "email": (r"[^@\s]+@[^@\s]+\.\w+", "email addresses"),
    "phone": (rf"(?!{_DATE}$){_PHONE}", "telephone numbers"),
    "website": (r"(?:https?://|www\.)[^/\s]+/?", "web addresses"),
}
_OF_OTHERS: Final = re.compile(
    f"{column_names.OF_OTHERS}|(?:ed|t)(?:by|von)|reportsto|referr|(?:id|nr|code|iban)$|account"
    "|konto|customern|kundenn|zip|plz|displayname|angezeigter|linkedin|facebook|twitter"
)
_OF_PHONE: Final = re.compile("^$|phon|tel|mobil|cell|gsm|handy|whatsapp|festnetz|landline")
_PERSON: Final = column_names.Meaning("full_name")
_BY_VALUES: Final = 50  # the rank of a column without a known name
_MISFIT: Final = 100  # added to the rank of a column whose values do not fit its name
_SIGNS_OF_KIND: Final[Mapping[str, Mapping[str, float]]] = {
    "deals": {"stage": 4, "close_on": 3, "value": 1, "value_cents": 3},
    "products": {"sku": 3, "price": 3, "price_cents": 3, "category": 1},
    "contacts": {"first_name": 3, "last_name": 3, "email": 2, "role": 1, "phone": 0.5, "do_not_contact": 1},
    "accounts": {"name": 0.6, "industry": 1.5, "employees": 1.5, "website": 1},
}


@dataclass(frozen=True, slots=True)
class Column:
    """``field``: empty if the column is left out. ``question``: the field that this column and another one both fit."""

    field: str = ""
    reason: str = ""
    question: str = ""


@dataclass(frozen=True, slots=True)
class _Candidate:
    at: int
    rank: int
    reason: str
    values: tuple[str, ...]


def kind_of(header: Sequence[str], sample: Sequence[Sequence[str]], default: str = "contacts") -> RecordType:
    """The record type that the columns fit best."""
    scores = {}
    for name, signs in _SIGNS_OF_KIND.items():
        kind = RECORD_TYPES[name]
        fields = {column.field or column.question for column in propose(kind, header, sample)}
        named = bool(fields & {"name", "full_name", "first_name", "last_name"})
        both = 1.5 if {"full_name", "account"} <= fields else 0  # a person and the company
        scores[name] = (sum(signs.get(field, 0) for field in fields) + both + 0.2 * (name == default)) * (
            1 if named else 0.4
        )
        scores[name] += 0.3 * (named and name == "contacts")
        if name == "accounts" and not any(column_names.meaning("contacts", each) == _PERSON for each in header):
            scores[name] += 1.5 * named
    return RECORD_TYPES[max(scores, key=lambda name: scores[name])]


def propose(kind: RecordType, header: Sequence[str], sample: Sequence[Sequence[str]]) -> list[Column]:
    """One proposal for each column. ``sample``: the first rows."""
    known = import_rules.targets(kind)
    columns = []
    candidates: dict[str, list[_Candidate]] = {}
    for at, name in enumerate(header):
        values = tuple(import_cells.clean(row[at]) for row in sample)
        found, reason = _candidates(kind.name, at, name, values)
        columns.append(Column(reason=reason))
        for target, candidate in found.items():
            if target in known:
                candidates.setdefault(target, []).append(candidate)
    for target, several in candidates.items():
        for at, column in _decided(target, several, header).items():
            if not columns[at].field or (column.field and target in _EVIDENT and _is_evident(target, several, at)):
                columns[at] = column
    return _without_second_amount(columns)


def questions(header: Sequence[str], columns: Sequence[Column]) -> dict[str, str]:
    """The open questions by field."""
    asked: dict[str, list[str]] = {}
    for at, column in enumerate(columns):
        if column.question:
            asked.setdefault(column.question, []).append(import_rules.column_label(header, at))
    return {field: f"the columns {' and '.join(names)} fit equally well: choose one" for field, names in asked.items()}


def ignored_opt_outs(kind: RecordType, header: Sequence[str], fields: Sequence[str]) -> list[str]:
    """A warning for each column that is left out although its name marks an opt-out or a consent."""
    return [
        f"The column “{import_rules.column_label(header, at)}” may hold opt-outs and is not imported."
        for at, name in enumerate(header)
        if not fields[at] and (meant := column_names.meaning(kind.name, name)) and meant.target in OPT_OUTS
    ]


def ranked(kind: str, header: Sequence[str], positions: Sequence[int]) -> list[int]:
    """The columns of one field in the order in which they are tried."""
    ranks = {at: found.rank if (found := column_names.meaning(kind, header[at])) else _BY_VALUES for at in positions}
    return sorted(positions, key=lambda at: ranks[at])


def _candidates(kind: str, at: int, name: str, values: tuple[str, ...]) -> tuple[dict[str, _Candidate], str]:
    """The fields that a column can be, and the reason if it gets none of them."""
    filled = [value for value in values if value]
    meant = column_names.meaning(kind, name)
    found = {}
    reason = "No field has this name." if name else "The column has no name."
    if meant and _fits(meant.target, filled):
        why = "The name matches and the values fit." if filled and meant.target in _SHAPES else "The name matches."
        why = "The name marks an opt-out or a consent." if meant.target in OPT_OUTS else why
        return {meant.target: _Candidate(at, meant.rank, why, values)}, reason
    if meant:
        reason = "The name could match, but the values do not fit."
        if not meant.vague and meant.target not in OPT_OUTS:
            found[meant.target] = _Candidate(at, meant.rank + _MISFIT, "The name matches; check the values.", values)
    if kind == "contacts" and any(map(import_words.is_opt_out, filled)) and len(set(filled)) < 12:
        found["subscribed"] = _Candidate(at, 0, "The values include opt-outs.", values)
    elif not _OF_OTHERS.search(column_names.folded(name)):
        for target, (shape, what) in _EVIDENT.items():
            if filled and _share(shape, filled) >= 0.8 and not (target == "phone" and _is_code(name, filled)):
                found[target] = _Candidate(at, _BY_VALUES, f"The values are {what}.", values)
    return found, reason


def _is_code(name: str, filled: Sequence[str]) -> bool:
    """Digits alone can also be a tax number or an order number."""
    return all(map(str.isdigit, filled)) and not _OF_PHONE.search(column_names.folded(name))


def _fits(target: str, filled: Sequence[str]) -> bool:
    if target in ("subscribed", "may_call") and filled:  # "Newsletter" can also hold the title of one
        return any(import_words.is_permission(value) for value in filled)
    return not filled or target not in _SHAPES or _share(_SHAPES[target], filled) >= 0.3


def _share(shape: str, filled: Sequence[str]) -> float:
    return sum(re.fullmatch(shape, value, re.DOTALL) is not None for value in filled) / len(filled)


def _is_evident(target: str, several: Sequence[_Candidate], at: int) -> bool:
    return target in _EVIDENT and any(each.at == at and each.rank == _BY_VALUES for each in several)


def _decided(target: str, several: list[_Candidate], header: Sequence[str]) -> dict[int, Column]:
    """Choose among the columns that can be one field."""
    if target in OPT_OUTS:
        return {each.at: Column(target, each.reason) for each in several}
    best, *others = sorted(several, key=lambda each: (not any(each.values) and target not in FIRST_FILLED, each.rank))
    if best.rank >= _BY_VALUES and (named := [each for each in others if each.rank < _BY_VALUES]):
        best, others = named[0], [best, *(each for each in others if each is not named[0])]
    if rivals := [each for each in others if each.rank == best.rank and _disagree(best.values, each.values)]:
        reason = "Another column fits the same field equally well."
        return {each.at: Column("", reason, target) for each in (best, *rivals)}
    found = {best.at: Column(target, best.reason)}
    first = import_rules.column_label(header, best.at)
    for each in others:
        only_filled = each.rank == _BY_VALUES and not any(any(other.values) for other in several if other is not each)
        if target in FIRST_FILLED and (each.rank < _BY_VALUES or only_filled or each.rank == best.rank):
            found[each.at] = Column(target, f"Used in rows where “{first}” is empty.")
        else:
            found[each.at] = Column("", f"The column “{first}” fits better.")
    return found


def _disagree(some: Sequence[str], others: Sequence[str]) -> bool:
    return any(one and other and one.casefold() != other.casefold() for one, other in zip(some, others, strict=True))


def _without_second_amount(columns: list[Column]) -> list[Column]:
    """An amount in cents is exact, so it replaces an amount in another column."""
    exact = {column.field.removesuffix("_cents") for column in columns if column.field.endswith("_cents")}
    return [
        replace(each, field="", reason="The amount in cents is used.") if each.field in exact else each
        for each in columns
    ]
