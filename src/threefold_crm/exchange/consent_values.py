"""Decides whether a column of contacts may be about consent, and suggests a meaning for each of its values.

A suggestion is *clear* if the name and the value allow only one reading. "Email Opt Out: yes" is clear. "Newsletter:
no" is not: the customer may have refused, or may never have been asked. Pure.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from enum import IntEnum
from typing import Final, NamedTuple

from threefold_crm.exchange import column_mapping, consent_words
from threefold_crm.exchange.column_words import UNKNOWN, folded, terms
from threefold_crm.exchange.consent_words import Phrase
from threefold_crm.exchange.value_counts import DATE, EMPTY, NOTHING, OTHER
from threefold_crm.model.opt_outs import LABELS, NO_ADVERTISING, NO_CALLS, NO_CONTACT

_NEITHER: Final = f"{NO_ADVERTISING},{NO_CALLS}"
# A meaning lists the fields that it sets.
MEANINGS: Final = {
    NOTHING: "Nothing",
    "consent_mail": "Consents to mail",
    "consent_phone": "Consents to calls",
    NO_ADVERTISING: LABELS[NO_ADVERTISING],
    NO_CALLS: LABELS[NO_CALLS],
    _NEITHER: "No advertising, no calls",
    NO_CONTACT: "Do not contact at all",
}
# The meanings of yes and of no in a column that is mapped to one of these fields.
_OF_FIELD: Final = {
    **{name: (name, NOTHING) for name in LABELS},
    "opt_out_note": (NO_CONTACT, NOTHING),
    "subscribed": ("consent_mail", f"{NO_CONTACT},{NO_ADVERTISING}"),
    "may_call": ("consent_phone", f"{NO_CONTACT},{NO_CALLS}"),
}
# A column of yes and no with an unknown name can hold opt-outs. These names are known not to.
_HARMLESS: Final = re.compile(
    "vip|a[ck]tiv|actif|verif|valid|confirm|convert|archiv|favou?rit|star|premium|member|mitglied|paid|tax|vat|supplier"
    "|vendor|lieferant|decision|key|portal|admin|shared|important|qualif|primary|bounc|modify|note|office"
)


class Doubt(IntEnum):
    """How likely it is that a column is about consent."""

    NONE = 0
    SLIGHT = 1  # the page asks; the API leaves the column out
    REAL = 2  # the page asks; the API asks unless all suggestions are clear


class Suggestion(NamedTuple):
    """The suggested meaning of a value in a consent column. ``meaning`` is empty if there is no suggestion."""

    meaning: str
    is_clear: bool


_NO_SUGGESTION: Final = Suggestion("", is_clear=False)
_CLEARLY_NOTHING: Final = Suggestion(NOTHING, is_clear=True)


def doubt_about(name: str, values: Sequence[str], source: str) -> Doubt:
    """Judge a column that no field takes. ``source``: the program that wrote the file, if it is known."""
    filled = [value for value in values if value != EMPTY]
    if any(map(_refusals, filled)):
        return Doubt.REAL
    if not filled:
        return Doubt.NONE
    phrase, answers = consent_words.phrase_of(name), list(filter(consent_words.is_answer, filled))
    if phrase and _is_about_consent(phrase, filled, has_answers=bool(answers)):
        return Doubt.REAL
    if answers == filled and column_mapping.is_unknown(name):
        is_known = source not in ("", "Threefold") or UNKNOWN not in terms(name) or _HARMLESS.search(folded(name))
        return Doubt.SLIGHT if is_known or all(map(str.isdigit, filled)) else Doubt.REAL
    is_status = "status" in terms(name) or terms(name) == {"marketing"}
    return Doubt.SLIGHT if is_status and not {DATE, OTHER} & set(filled) else Doubt.NONE


def _is_about_consent(phrase: Phrase, filled: Sequence[str], *, has_answers: bool) -> bool:
    """Whether a column whose name has a word for consent, refusal or a channel is about consent."""
    if phrase.has_stem or (phrase.refuses and phrase.is_plain):
        return phrase.refuses or has_answers or OTHER not in filled
    if any(map(consent_words.is_denial, filled)) or (phrase.refuses and DATE in filled):
        return True
    names_channel = phrase.is_plain or phrase.refuses or phrase.opt_out == NO_ADVERTISING
    return (has_answers and names_channel) or (phrase.is_plain and any(map(consent_words.is_consent, filled)))


def _refusals(value: str) -> list[Phrase]:
    return list(filter(None, map(consent_words.refusal_in, consent_words.entries_of(value))))


def suggestions(name: str, field: str, values: Sequence[str]) -> list[Suggestion]:
    """Suggest a meaning for each value of a column. ``field``: the field that the column is mapped to."""
    keys = {value.lower() for value in values}
    is_french = {"o", "n"} <= keys and "x" not in keys  # with N, O is "oui"; with X, it can be an empty box
    values = ["oui" if is_french and value.lower() == "o" else value for value in values]
    if field in _OF_FIELD:
        return [_in_field(field, value) for value in values]
    phrase = consent_words.phrase_of(name)
    if (
        phrase is None and not any(map(_refusals, values)) and all(map(consent_words.is_answer, values))
    ):  # only the user knows
        return [_CLEARLY_NOTHING if value == EMPTY else _NO_SUGGESTION for value in values]
    return [_under_name(phrase, value) for value in values]


def _in_field(field: str, value: str) -> Suggestion:
    """Read a value of a column whose field says what yes and no mean."""
    if value == EMPTY:
        return _CLEARLY_NOTHING
    yes, no = _OF_FIELD[field]
    is_consent_field = no != NOTHING
    if (agrees := _agreement(value)) is not None:
        return Suggestion(yes if agrees == is_consent_field else no, is_clear=True)
    answer = consent_words.yes_no(value)
    if answer is None and (value == DATE or field == "opt_out_note"):
        answer = True
    return _NO_SUGGESTION if answer is None else Suggestion(yes if answer else no, is_clear=True)


def _agreement(value: str) -> bool | None:
    """Read a value that means the same under any name, such as "Allow" or "unsubscribed"."""
    if _refusals(value):
        return False
    return True if consent_words.is_consent(value) else consent_words.allowed(value)


def _under_name(phrase: Phrase | None, value: str) -> Suggestion:
    if refusals := _refusals(value):
        return _of_refusals(refusals, phrase)
    if consent_words.is_denial(value):
        return _NO_SUGGESTION
    if phrase is None or value == EMPTY:
        return _CLEARLY_NOTHING
    agrees = _agreement(value)
    if agrees is None and (answer := True if value == DATE else consent_words.yes_no(value)) is not None:
        if not phrase.is_plain:  # a further word can reverse the name, except the no to "Do not text"
            return _CLEARLY_NOTHING if phrase.is_order and not answer else _NO_SUGGESTION
        agrees = answer != phrase.refuses
    if agrees is None:  # such as "Verified" under "Email status"
        return (
            _NO_SUGGESTION
            if phrase.has_stem or phrase.refuses or phrase.opt_out == NO_ADVERTISING
            else _CLEARLY_NOTHING
        )
    return _of_agreement(phrase, value) if agrees else _of_disagreement(phrase, value)


def _of_refusals(refusals: Sequence[Phrase], of_name: Phrase | None) -> Suggestion:
    """The channel comes from the value ("do not call"), or else from the name ("Newsletter: unsubscribed")."""
    if of_name and not of_name.is_plain:  # such as "SMS status"
        return _NO_SUGGESTION
    opt_outs = {each.opt_out or (of_name.opt_out if of_name else "") or NO_CONTACT for each in refusals}
    meaning = NO_CONTACT if NO_CONTACT in opt_outs else ",".join(sorted(opt_outs))
    is_vague = any(each.is_vague or not each.is_plain for each in refusals)
    return Suggestion(meaning, not is_vague)


def _of_agreement(phrase: Phrase, value: str) -> Suggestion:
    if phrase.refuses or value == DATE or consent_words.allowed(value):  # the absence of a refusal is no consent
        return _CLEARLY_NOTHING
    consent = "consent_phone" if phrase.opt_out == NO_CALLS else "consent_mail"
    return Suggestion(consent, is_clear=True) if phrase.is_plain else _NO_SUGGESTION


def _of_disagreement(phrase: Phrase, value: str) -> Suggestion:
    if phrase.refuses or consent_words.allowed(value) is False:
        return Suggestion(phrase.opt_out or NO_CONTACT, phrase.is_plain and not phrase.is_vague)
    return Suggestion(NO_CALLS if phrase.opt_out == NO_CALLS else NO_ADVERTISING, is_clear=False)
