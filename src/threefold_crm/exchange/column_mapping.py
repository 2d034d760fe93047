"""Proposes the record type of a file and the field of each column, from the column names and the values together.

Each proposal has a reason. If two columns fit a field equally well, both get a question instead of the field.
A column that may be about consent gets its field later, from all its values (value_questions.py).
Reasons and questions never quote a cell, because they are stored. Pure.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Final

from threefold_crm.exchange import (
    column_names,
    consent_words,
    dialling_codes,
    foreign_words,
    import_cells,
    import_rules,
    shared_addresses,
)
from threefold_crm.exchange.column_words import UNKNOWN, folded, terms, words_of
from threefold_crm.exchange.import_rules import CALLING_CODE, ESTIMATED, FIRST_FILLED, OPT_OUTS, PHONES
from threefold_crm.model import opt_outs
from threefold_crm.model.record_types import RECORD_TYPES, RecordType

_EMAIL: Final = r".*\S@\S+\.\w.*"
_PHONE: Final = r"(?:\+|0|\(\d)[\d ()/.-]{6,}\d"
_DATE: Final = r"\d{1,4}([./-])\d{1,2}\1\d{2,4}\b.*"
# A UUID, an id of Salesforce or Zoho, or an external id of Odoo
_KEY: Final = r"\{?[0-9a-fA-F]{8}-[0-9a-fA-F-]{27}\}?|0\d\w{13}(?:\w{3})?|zcrm_\d+|[a-z_]+\.\w+_\w+"
_WORDS: Final = rf"(?!(?:{_EMAIL}|{_KEY})$).*[^\W\d_].*"
_AMOUNT: Final = r"\D{0,5}\d[\d.,' ]*\D{0,5}"
_SALUTATION: Final = (
    r"(?i:(?:(?:mrs?|ms|miss|mx|dra?|prof|sir|herr|frau|dipl|ing|mag|med|mme|mlle|m|madame|monsieur|mister|madam|doctor"
    r"|sra?|srta|sig|ra|dott|dhr|mevr|mw)\b[. -]*)+)"
)
_ACCESS: Final = r"(?i:end.?user|user|(?:light )?agent|admin(?:istrator)?|member|viewer|guest|subscriber)"
# What the values of a field look like.
_SHAPES: Final[Mapping[str, str]] = {
    **dict.fromkeys(("full_name", "first_name", "last_name", "name", "account", "city", "country"), _WORDS),
    **dict.fromkeys(("price", "value", "employees"), _AMOUNT),
    **dict.fromkeys(("industry", "category", "stage"), _WORDS),
    "sku": rf"\d+|(?!(?:{_KEY}|XXXX)$).+",
    "currency": r"\D+",
    "close_on": r".*\d.*",
    "email": rf"{_EMAIL}|/[oO]=.*",
    "phone": r"[^@]*\d{2}[^@]*|#.*",
    "role": rf"(?!{_SALUTATION}$){_WORDS}",
    "website": r"[^@\s]+\.[^@\s]+(?:[,;] .*)?",
}
# Values that identify a field without a known column name.
_EVIDENT: Final = {
    "email": (r"[^@\s]+@[^@\s]+\.\w+", "email addresses"),
    "phone": (rf"(?!{_DATE}$){_PHONE}", "telephone numbers"),
    "website": (r"(?:https?://|www\.)[^/\s]+/?", "web addresses"),
}
_OF_OTHERS: Final = re.compile(
    f"{column_names.OF_OTHERS}|(?:ed|t)(?:by|von)|reportsto|referr|(?:id|nr|code|iban)$|account"
    "|konto|customern|kundenn|zip|plz|post[ac]|displayname|angezeigter|linkedin|facebook|twitter|asistente|telex"
)
_OF_PHONE: Final = re.compile("^$|phon|^tel|^tlf|tele|tel$|mobil|cell|gsm|handy|whatsapp|festnetz|landline")
_CODE: Final = re.compile(r"\d+|\d{4,5}-\d{3,4}")
CHOSEN: Final = "Chosen by a user."
_PERSON: Final = column_names.Meaning("full_name")
_MAY_BE_NAMES: Final = "No field has this name, but the values may be names."
_BY_VALUES: Final = 50  # the rank of a column without a known name
_MISFIT: Final = 100  # added to the rank of a column whose values do not fit its name
_OF_DEALS: Final = {  # the fields about which deal_columns.py asks
    "stage": "the stage",
    "outcome": "the result of the deal",
    "close_on": "the day on which the deal closes",
    "value": "the amount",
    "currency": "the currency",
}
_SIGNS_OF_KIND: Final[Mapping[str, Mapping[str, float]]] = {
    "deals": {"stage": 4, "close_on": 3, "value": 1, "outcome": 1, "value_cents": 3},
    "products": {"sku": 3, "price": 3, "price_cents": 3, "category": 1},
    "contacts": {"first_name": 3, "last_name": 3, "email": 2, "role": 1, "phone": 0.5, "do_not_contact": 1},
    "accounts": {"name": 0.6, "industry": 1.5, "employees": 1.5, "website": 1},
}


@dataclass(frozen=True, slots=True)
class Column:
    """The field that one column of a file is mapped to, with the reason.

    ``field`` is empty if the column is left out. ``question`` is a field that the user must give or deny the column.
    """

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
        if len(parts := fields & {"first_name", "last_name"}) == 1 and any(terms(each) == {"name"} for each in header):
            fields = fields - parts | {"full_name"}  # "Nom" alone is the name of anything
        named = bool(fields & {"name", "full_name", "first_name", "last_name"})
        both = 1.5 if {"full_name", "account"} <= fields else 0  # a person and the company
        scores[name] = (sum(signs.get(field, 0) for field in fields) + both + 0.2 * (name == default)) * (
            1 if named else 0.4
        )
        scores[name] *= 0.1 if name == "products" and any("city" in terms(each) for each in header) else 1
        scores[name] += 0.3 * (named and name == "contacts")
        if name == "accounts" and not any(column_names.meaning("contacts", each) == _PERSON for each in header):
            scores[name] += 1.5 * named
    return RECORD_TYPES[column_names.named_kind(header) or max(scores, key=lambda name: scores[name])]


def propose(kind: RecordType, header: Sequence[str], sample: Sequence[Sequence[str]]) -> list[Column]:
    """One proposal for each column. ``sample``: the first rows."""
    known, source = import_rules.targets(kind), column_names.source_of(header, sample)
    columns = []
    candidates: dict[str, list[_Candidate]] = {}
    for at, name in enumerate(header):
        values = tuple(import_cells.clean(row[at]) for row in sample)
        found, reason = _candidates(kind.name, at, name, values, source)
        columns.append(Column(reason=reason))
        for target, candidate in found.items():
            if target in known:
                candidates.setdefault(target, []).append(candidate)
    if any(any(each.values) for each in candidates.get("last_name", ())):  # then "Partner" is another person
        candidates["full_name"] = [
            each for each in candidates.get("full_name", ()) if terms(header[each.at]) != {"customer"}
        ]
    for target, several in filter(lambda each: each[1], candidates.items()):
        for at, column in _decided(target, several, header).items():
            if not columns[at].field or (column.field and target in _EVIDENT and _is_evident(target, several, at)):
                columns[at] = column
    if any(column.field in PHONES for column in columns):
        columns = [_code_column(name, [row[at] for row in sample]) or columns[at] for at, name in enumerate(header)]
    return _without_second_amount(columns)


def _code_column(name: str, cells: Sequence[str]) -> Column | None:
    """Return the proposal for a column with the calling codes or the area codes of telephone numbers."""
    fields = dialling_codes.possible_fields(name, list(filter(None, map(import_cells.clean, cells))))
    if len(fields) > 1:
        return Column("", "The values can be calling codes or area codes.", CALLING_CODE)
    return Column(fields[0], "The code is joined to its telephone number.") if fields else None


def questions(header: Sequence[str], columns: Sequence[Column]) -> dict[str, str]:
    """The open questions by field."""
    asked: dict[str, list[str]] = {}
    for at, column in enumerate(columns):
        if column.question:
            asked.setdefault(column.question, []).append(import_rules.column_label(header, at))
    return {field: _question(field, names) for field, names in asked.items()}


def _question(field: str, names: Sequence[str]) -> str:
    if field in _OF_DEALS:
        which = "it, or leave it out" if len(names) == 1 else "the right one, or leave them out"
        return f"the column “{'” or “'.join(names)}” may hold {_OF_DEALS[field]}: choose this field for {which}"
    if field == CALLING_CODE:
        return (
            f"{' and '.join(names)} may hold calling codes or area codes: choose one of these fields, or leave it out"
        )
    if len(names) > 1 and field not in PHONES:
        return f"the columns {' and '.join(names)} fit equally well: choose one"
    return f"{' and '.join(names)} may be about another person: choose this field for it, or leave it out"


def has_unread_names(columns: Sequence[Column]) -> bool:
    """Whether a column that is left out may hold the names of the contacts."""
    return any(column.reason == _MAY_BE_NAMES for column in columns)


def is_unknown(name: str) -> bool:
    """Whether a column of contacts has no known meaning and is not about another person."""
    return not column_names.meaning("contacts", name) and not _OF_OTHERS.search(folded(name))


def ranked(kind: str, header: Sequence[str], positions: Sequence[int]) -> list[int]:
    """The columns of one field in the order in which they are tried."""
    ranks = {at: found.rank if (found := column_names.meaning(kind, header[at])) else _BY_VALUES for at in positions}
    return sorted(positions, key=lambda at: (kind == "deals" and is_estimate(header[at]), ranks[at]))


def is_estimate(name: str) -> bool:
    """Whether a column of deals has an expected date or amount, which counts only where the actual one is missing."""
    return "estimated" in terms(name) or "deadline" in folded(name)


def _candidates(
    kind: str, at: int, name: str, values: tuple[str, ...], source: str
) -> tuple[dict[str, _Candidate], str]:
    """The fields that a column can be, and the reason if it gets none of them."""
    filled = [value for value in values if value]
    meant = column_names.meaning(kind, name, source)
    if meant and meant.target == "email":
        filled = [value for value in filled if "@" in value or not shared_addresses.is_placeholder(value)]
    meant = _by_values(meant, name, filled)
    if meant is None and column_names.meaning(kind, name):
        return {}, "The name has another meaning in this file."
    if meant and _fits(meant.target, name, filled):
        why = "The name matches and the values fit." if filled and meant.target in _SHAPES else "The name matches."
        why = "The name marks an opt-out." if meant.target in OPT_OUTS else why
        return {meant.target: _Candidate(at, meant.rank, why, values)}, "No field has this name."
    found = {target: _Candidate(at, _BY_VALUES, why, values) for target, why in _evident(name, filled).items()}
    if meant is None:
        unknown = "No field has this name." if name else "The column has no name."
        return found, _MAY_BE_NAMES if kind == "contacts" and _may_be_names(name, filled) else unknown
    if not meant.vague and meant.target not in OPT_OUTS:
        found[meant.target] = _Candidate(at, meant.rank + _MISFIT, "The name matches; check the values.", values)
    return found, "The name could match, but the values do not fit."


def _by_values(meant: column_names.Meaning | None, name: str, filled: Sequence[str]) -> column_names.Meaning | None:
    """The values decide between address and permission, a company's name and id, job title and level of access."""
    if meant is None or not filled:
        return meant
    if meant.target in ("email", *PHONES) and _share(f"{_EMAIL}|{_PHONE}", filled) < 0.5:
        answers = [each for each in filled if not each.isdigit() and consent_words.is_answer(each)]
        return None if 2 * len(answers) > len(filled) else meant
    if meant.target == "account" and _share(_KEY, filled) > 0.8:
        return replace(meant, target="account_id")
    if meant.target == "account_id" and _share(rf"(?!(?:{_KEY})$)(?:\D+|[^;]*\w [^;]*)", filled) > 0.8:
        return replace(meant, target="account", rank=meant.rank + 5)
    return None if folded(name) == "role" and _share(_ACCESS, filled) > 0.8 else meant


def _evident(name: str, filled: Sequence[str]) -> dict[str, str]:
    """The fields that the values alone show, with the reason."""
    if not filled or "fax" in terms(name):
        return {}
    if _OF_OTHERS.search(folded(name)) or ") (" in name:  # Dynamics: "Email (Primary Contact) (Contact)"
        return {}
    return {
        target: f"The values are {what}."
        for target, (shape, what) in _EVIDENT.items()
        if _share(shape, filled) >= 0.8 and not (target == "phone" and _is_code(name, filled))
    }


def _may_be_names(name: str, filled: Sequence[str]) -> bool:
    if (name and not terms(name) & {UNKNOWN, "name", "user"}) or re.search("(?i)source|tags?$|group|note", name):
        return False
    if (phrase := consent_words.phrase_of(name)) and phrase.has_stem:
        return False
    names = {each for each in filled if re.fullmatch(r"[^\d@_]{1,60}", each) and not _is_flag(each)}
    return 2 * len(names) > len(filled)


def _is_code(name: str, filled: Sequence[str]) -> bool:
    """Digits alone can also be a tax number or an order number, and 01310-100 is a postcode."""
    return all(map(_CODE.fullmatch, filled)) and not _OF_PHONE.search(folded(name))


def _is_flag(value: str) -> bool:
    """Whether a value can be the cell of an opt-out: yes, no, a day, or a word such as "unsubscribed"."""
    is_word = consent_words.is_consent(value) or consent_words.refusal_in(value) is not None
    return is_word or consent_words.is_answer(value) or re.fullmatch(f"{_DATE}|[oO]", value) is not None


def _is_about_something_else(name: str, target: str) -> bool:
    """Whether the name of a column of addresses or numbers has an unknown word, as "Guardian phone" has."""
    is_unknown_word = len(words_of(name)) > 1 or (target == "phone" and not _OF_PHONE.search(folded(name)))
    return target in ("email", "phone") and UNKNOWN in terms(name) and is_unknown_word


def _fits(target: str, name: str, filled: Sequence[str]) -> bool:
    if target in opt_outs.LABELS:  # an odd cell makes only its own row bad
        return 2 * sum(map(_is_flag, filled)) >= len(filled)
    if target == "phone" and filled and not terms(name) & {"phone", "mobile"}:  # "Home" can also be a street
        return _share(r"(?:[^\w@]*\d){7}.*", filled) >= 0.3
    if target == "sku" and len(set(filled)) == 1 < len(filled):  # a code of a group of products
        return False
    if read := foreign_words.mark_reader(target, name):
        known = sum(read(value) is not None for value in filled)
        return 2 * known > len(filled) or (not filled and "type" not in terms(name))
    return not filled or target not in _SHAPES or _share(_SHAPES[target], filled) >= 0.3


def _share(shape: str, filled: Sequence[str]) -> float:
    return sum(re.fullmatch(shape, value, re.DOTALL) is not None for value in filled) / len(filled)


def _is_evident(target: str, several: Sequence[_Candidate], at: int) -> bool:
    return target in _EVIDENT and any(each.at == at and each.rank == _BY_VALUES for each in several)


def _decided(target: str, several: list[_Candidate], header: Sequence[str]) -> dict[int, Column]:
    """Choose among the columns that can be one field."""
    if target in PHONES:
        return _decided_phones(target, several, header)
    if target in (*OPT_OUTS, "deleted"):
        return {each.at: Column(target, each.reason) for each in several}
    if any(each.rank < _BY_VALUES for each in several):
        several = [
            each for each in several if each.rank != _BY_VALUES or not _is_about_something_else(header[each.at], target)
        ]
    by_row = target in (*FIRST_FILLED, "close_on") or (
        target in ESTIMATED and any(terms(header[each.at]) & {"actual", "close"} for each in several)
    )
    best, *others = sorted(several, key=lambda each: (not any(each.values) and not by_row, each.rank))
    if best.rank >= _BY_VALUES and (named := [each for each in others if each.rank < _BY_VALUES]):
        best, others = named[0], [best, *(each for each in others if each is not named[0])]
    rivals = [each for each in others if each.rank == best.rank and _disagree(best.values, each.values)]
    if rivals and target != "owner":  # the first one that names an employee counts
        reason = "Another column fits the same field equally well."
        return {each.at: Column("", reason, target) for each in (best, *rivals)}
    found = {best.at: Column(target, best.reason)}
    first = import_rules.column_label(header, best.at)
    for each in others:
        only_filled = each.rank == _BY_VALUES and not any(any(other.values) for other in several if other is not each)
        if by_row and (each.rank < _BY_VALUES or only_filled or each.rank == best.rank):
            found[each.at] = Column(target, f"Used in rows where “{first}” is empty.")
        else:
            found[each.at] = Column("", f"The column “{first}” fits better.")
    return found


def _decided_phones(target: str, several: list[_Candidate], header: Sequence[str]) -> dict[int, Column]:
    """Take every column that has the contact's own numbers. Ask about one whose name has an unknown word."""
    has_named = any(each.rank < _BY_VALUES and any(each.values) for each in several)
    found = {}
    for each in several:
        name = header[each.at]
        if each.rank == _BY_VALUES and _is_about_something_else(name, target):
            reason = "The values may be the numbers of another person, or no telephone numbers."
            found[each.at] = Column("", reason, "" if has_named else target)
        elif each.rank < _BY_VALUES or not has_named or _OF_PHONE.search(folded(name)):
            found[each.at] = Column(target, each.reason)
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
