"""Decides what each value of a column means, and about which columns an import must ask the user. Pure.

This concerns the consent of contacts, the status and priority of tickets, and the stage and outcome of deals. A meaning
comes from the user's answer, from the remembered answer of an earlier import, or from a suggestion
(`consent_suggestions`, foreign_words.py). The page has the user confirm every column that may be about consent. The API
accepts clear suggestions, and asks about the rest.

`doubt_about` decides whether a column of contacts may be about consent, and `consent_suggestions` suggests a meaning
for each of its values. A suggestion is *clear* if the name and the value allow only one reading. "Email Opt Out: yes"
is clear. "Newsletter: no" is not: the customer may have refused, or may never have been asked.
"""

from __future__ import annotations

import hashlib
import re
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from enum import IntEnum
from functools import cached_property
from typing import Final, Literal, NamedTuple

from threefold_crm.exchange import column_mapping, consent_words, foreign_words, import_rules
from threefold_crm.exchange.column_mapping import CHOSEN, Column
from threefold_crm.exchange.column_words import UNKNOWN, folded, terms
from threefold_crm.exchange.consent_words import ConsentPhrase
from threefold_crm.exchange.import_rules import API_ONLY, CONSENT, OPT_OUTS
from threefold_crm.exchange.value_counts import DATE, EMPTY, NOTHING, OTHER, Counts, key_of
from threefold_crm.model import opt_outs
from threefold_crm.model.crm_errors import Invalid
from threefold_crm.model.opt_outs import LABELS, NO_ADVERTISING, NO_CALLS, NO_CONTACT

_NEITHER: Final = f"{NO_ADVERTISING},{NO_CALLS}"
# A meaning lists the fields that it sets.
CONSENT_MEANINGS: Final = {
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

MEANINGS: Final = {
    CONSENT: CONSENT_MEANINGS,
    **foreign_words.TICKET_MEANINGS,
    **foreign_words.DEAL_MEANINGS,
}  # labels by topic
_TOPICS: Final = foreign_words.TICKET_TOPICS | foreign_words.DEAL_TOPICS
_FEW: Final = 12  # values of a column that the page offers although nothing points to consent
_MAX_OFFERED: Final = 60  # such columns
_MAY_BE_CONSENT: Final = "The column may be about consent."
Answers = Mapping[str, Mapping[str, str]]  # the position of a column, as text: the key of a value: its meaning
Basis = Literal["answer", "remembered", "clear", "suggestion", ""]


class ConsentDoubt(IntEnum):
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


def doubt_about(name: str, values: Sequence[str], source: str) -> ConsentDoubt:
    """Judge a column that no field takes. ``source``: the program that wrote the file, if it is known."""
    filled = [value for value in values if value != EMPTY]
    if any(map(_refusals, filled)):
        return ConsentDoubt.REAL
    if not filled:
        return ConsentDoubt.NONE
    phrase, answers = consent_words.phrase_of(name), list(filter(consent_words.is_answer, filled))
    if phrase and _is_about_consent(phrase, filled, has_answers=bool(answers)):
        return ConsentDoubt.REAL
    if answers == filled and column_mapping.is_unknown(name):
        is_known = source not in ("", "Threefold") or UNKNOWN not in terms(name) or _HARMLESS.search(folded(name))
        return ConsentDoubt.SLIGHT if is_known or all(map(str.isdigit, filled)) else ConsentDoubt.REAL
    is_status = "status" in terms(name) or terms(name) == {"marketing"}
    return ConsentDoubt.SLIGHT if is_status and not {DATE, OTHER} & set(filled) else ConsentDoubt.NONE


def _is_about_consent(phrase: ConsentPhrase, filled: Sequence[str], *, has_answers: bool) -> bool:
    """Whether a column whose name has a word for consent, refusal or a channel is about consent."""
    if phrase.has_stem or (phrase.refuses and phrase.is_plain):
        return phrase.refuses or has_answers or OTHER not in filled
    if any(map(consent_words.is_denial, filled)) or (phrase.refuses and DATE in filled):
        return True
    names_channel = phrase.is_plain or phrase.refuses or phrase.opt_out == NO_ADVERTISING
    return (has_answers and names_channel) or (phrase.is_plain and any(map(consent_words.is_consent, filled)))


def _refusals(value: str) -> list[ConsentPhrase]:
    return list(filter(None, map(consent_words.refusal_in, consent_words.entries_of(value))))


def consent_suggestions(name: str, field: str, values: Sequence[str]) -> list[Suggestion]:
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


def _under_name(phrase: ConsentPhrase | None, value: str) -> Suggestion:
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


def _of_refusals(refusals: Sequence[ConsentPhrase], of_name: ConsentPhrase | None) -> Suggestion:
    """The channel comes from the value ("do not call"), or else from the name ("Newsletter: unsubscribed")."""
    if of_name and not of_name.is_plain:  # such as "SMS status"
        return _NO_SUGGESTION
    opt_outs = {each.opt_out or (of_name.opt_out if of_name else "") or NO_CONTACT for each in refusals}
    meaning = NO_CONTACT if NO_CONTACT in opt_outs else ",".join(sorted(opt_outs))
    is_vague = any(each.is_vague or not each.is_plain for each in refusals)
    return Suggestion(meaning, not is_vague)


def _of_agreement(phrase: ConsentPhrase, value: str) -> Suggestion:
    if phrase.refuses or value == DATE or consent_words.allowed(value):  # the absence of a refusal is no consent
        return _CLEARLY_NOTHING
    consent = "consent_phone" if phrase.opt_out == NO_CALLS else "consent_mail"
    return Suggestion(consent, is_clear=True) if phrase.is_plain else _NO_SUGGESTION


def _of_disagreement(phrase: ConsentPhrase, value: str) -> Suggestion:
    if phrase.refuses or consent_words.allowed(value) is False:
        return Suggestion(phrase.opt_out or NO_CONTACT, phrase.is_plain and not phrase.is_vague)
    return Suggestion(NO_CALLS if phrase.opt_out == NO_CALLS else NO_ADVERTISING, is_clear=False)


@dataclass(frozen=True, slots=True)
class DistinctValue:
    """One distinct value of a column, with its count and its meaning.

    ``basis`` says where the meaning comes from. Both are empty if there is not even a suggestion.
    """

    value: str
    count: int
    meaning: str
    basis: Basis


@dataclass(frozen=True, slots=True)
class SurveyedColumn:
    """A column with its values. ``is_asked``: it may be about its topic; other columns are only offered."""

    at: int
    column: str
    topic: str
    is_asked: bool
    needs_answer: bool
    values: list[DistinctValue]


@dataclass(frozen=True)
class ValueSurvey:
    """What is known about the values of a file. ``confirms_all``: the user confirms clear suggestions too."""

    kind: str
    header: Sequence[str]
    columns: Sequence[Column]
    counts: Sequence[Counts]
    source: str = ""
    confirms_all: bool = False
    answers: Answers = field(default_factory=dict)
    remembered: Mapping[bytes, str] = field(default_factory=dict)

    @cached_property
    def name_digests(self) -> list[tuple[bytes, bytes]]:
        """Return the two digests by which the answers about each column are remembered.

        The first is of the column's name alone, and the second of its place among all the names. A column whose name is
        empty or repeated gets the second digest twice.
        """
        layout, uses = _digest(*self.header).hex(), Counter(self.header)
        placed = [_digest(layout, str(at)) for at in range(len(self.header))]
        return [
            (_digest(folded(name)) if folded(name) and uses[name] == 1 else place, place)
            for name, place in zip(self.header, placed, strict=True)
        ]


def with_consent_marked(survey: ValueSurvey) -> list[Column]:
    """Give the field `CONSENT` to each column that no field takes, if it may be about consent or has an answer."""
    columns = list(survey.columns)
    for at, column in enumerate(columns):
        if survey.kind != "contacts" or column.field or column.question:
            continue
        if set(survey.answers.get(str(at), {}).values()) - {NOTHING}:
            columns[at] = Column(CONSENT, CHOSEN)
        elif _doubt(survey, at) is ConsentDoubt.REAL:
            columns[at] = Column(CONSENT, _MAY_BE_CONSENT)
        elif column.reason != CHOSEN and any(
            _remembered(survey, at, each) not in ("", NOTHING) for each, _ in survey.counts[at]
        ):
            columns[at] = Column(CONSENT, "An earlier import read it as consent.")
    return columns


def _doubt(survey: ValueSurvey, at: int) -> ConsentDoubt:
    column, name = survey.columns[at], survey.header[at]
    values = [value for value, _ in survey.counts[at]]
    is_own = survey.source == "Threefold" and name in (*opt_outs.LABELS, *opt_outs.SOURCE_FIELDS.values())
    if is_own or not any(values) or (not column.field and column.reason == CHOSEN):
        return ConsentDoubt.NONE
    return ConsentDoubt.REAL if column.field else doubt_about(name, values, survey.source)


def value_columns(survey: ValueSurvey) -> list[SurveyedColumn]:
    """Return the columns whose values can be given a meaning, in the order of the file."""
    found: list[SurveyedColumn] = []
    offered = 0
    for at, topic in _topics(survey):
        column = _value_column(survey, at, topic)
        values = {each.value for each in column.values} - {EMPTY}
        if column.is_asked or (survey.columns[at].field and (values or survey.answers.get(str(at)))):
            found.append(column)
        elif 0 < len(values) <= _FEW and OTHER not in values and values != {DATE} and offered < _MAX_OFFERED:
            found.append(column)
            offered += 1
    return found


def _topics(survey: ValueSurvey) -> Iterator[tuple[int, str]]:
    for at, column in enumerate(survey.columns):
        if survey.kind == "contacts" and column.field in ("", *OPT_OUTS) and not column.question:
            yield at, CONSENT
        elif survey.kind == "queries" and column.field in foreign_words.TICKET_TOPICS:
            yield at, foreign_words.TICKET_TOPICS[column.field]
        elif column.field in foreign_words.DEAL_TOPICS:
            is_free_text = column.field == "outcome" and foreign_words.is_lost_reason(survey.header[at])
            if not is_free_text:
                yield at, foreign_words.DEAL_TOPICS[column.field]


def _value_column(survey: ValueSurvey, at: int, topic: str) -> SurveyedColumn:
    if topic == CONSENT:
        return _consent_column(survey, at)
    return _deal_column(survey, at, topic) if survey.kind == "deals" else _ticket_column(survey, at, topic)


def _consent_column(survey: ValueSurvey, at: int) -> SurveyedColumn:
    counts, target, doubt = survey.counts[at], survey.columns[at].field, _doubt(survey, at)
    suggested = [Suggestion(NOTHING, is_clear=True)] * len(counts)
    if target:
        suggested = consent_suggestions(survey.header[at], target, [value for value, _ in counts])
    values = [_resolved(survey, at, counted, each) for counted, each in zip(counts, suggested, strict=True)]
    is_asked = doubt is ConsentDoubt.REAL or (doubt is ConsentDoubt.SLIGHT and survey.confirms_all)
    if survey.confirms_all:
        needs_answer = any(each.basis not in ("answer", "remembered") for each in values if each.value != EMPTY)
    else:  # where the field says what yes and no mean, another value makes only its own row bad
        needs_answer = target == CONSENT and any(each.basis in ("suggestion", "") for each in values)
    label = import_rules.column_label(survey.header, at)
    return SurveyedColumn(at, label, CONSENT, is_asked, is_asked and needs_answer, values)


def _ticket_column(survey: ValueSurvey, at: int, topic: str) -> SurveyedColumn:
    is_detail = survey.columns[at].field == "reason" and any(each.field == "status" for each in survey.columns)
    values = []
    for value, many in survey.counts[at]:
        meaning = foreign_words.ticket_suggestion(topic, value, survey.source) or (NOTHING if is_detail else "")
        if value != EMPTY:
            values.append(_resolved(survey, at, (value, many), Suggestion(meaning, is_clear=bool(meaning))))
    label = import_rules.column_label(survey.header, at)
    return SurveyedColumn(at, label, topic, bool(values), not all(each.meaning for each in values), values)


def _deal_column(survey: ValueSurvey, at: int, topic: str) -> SurveyedColumn:
    values = []
    for value, many in survey.counts[at]:
        if value != EMPTY:
            known = foreign_words.known_deal_meaning(survey.columns[at].field, survey.header[at], value)
            suggestion = Suggestion(known or foreign_words.likely_deal_meaning(value), is_clear=bool(known))
            values.append(_resolved(survey, at, (value, many), suggestion))
    needs_answer = any(each.basis in ("suggestion", "") for each in values)
    return SurveyedColumn(at, import_rules.column_label(survey.header, at), topic, bool(values), needs_answer, values)


def _resolved(survey: ValueSurvey, at: int, counted: tuple[str, int], suggestion: Suggestion) -> DistinctValue:
    """Choose the meaning of a value.

    An earlier answer never cancels a clear suggestion, and in the API it does not change one.
    """
    value, answers = DistinctValue(*counted, "", ""), survey.answers.get(str(at), {})
    is_known_stage = survey.kind == "deals" and suggestion.is_clear  # {"*": "lead"} leaves "Closed Won" won
    is_other = value.value != EMPTY and not is_known_stage
    if answer := answers.get(key_of(value.value)) or (is_other and answers.get(OTHER)):
        return replace(value, meaning=answer, basis="answer")
    remembered = _remembered(survey, at, value.value)
    is_clearly_something = suggestion.is_clear and suggestion.meaning != NOTHING
    if remembered and not (is_clearly_something and (remembered == NOTHING or not survey.confirms_all)):
        return replace(value, meaning=remembered, basis="remembered")
    basis: Basis = "clear" if suggestion.is_clear else "suggestion" if suggestion.meaning else ""
    return replace(value, meaning=suggestion.meaning, basis=basis)


def _remembered(survey: ValueSurvey, at: int, value: str) -> str:
    column = survey.columns[at]
    if not survey.remembered or (column.reason == CHOSEN and column.field in ("", *opt_outs.LABELS, *API_ONLY)):
        return ""  # the user's mapping says what the values mean
    return survey.remembered.get(memory_key(survey, at, value), "")


def memory_key(survey: ValueSurvey, at: int, value: str) -> bytes:
    """Return the key under which the answer for a value is remembered: a digest of the column's name and the value.

    A code such as 2 under "Status" means something else in each program, so its key includes all the column names.
    """
    is_code = len(value) < 3 or value.isdigit() or value == DATE or consent_words.is_answer(value)
    by_name, by_place = survey.name_digests[at]
    column = by_place if is_code and consent_words.phrase_of(survey.header[at]) is None else by_name
    return _digest(_TOPICS.get(survey.columns[at].field, CONSENT), column.hex(), key_of(value))


def _digest(*parts: str) -> bytes:
    return hashlib.sha256("\0".join(parts).encode(errors="replace")).digest()


def memory_keys(survey: ValueSurvey) -> list[bytes]:
    """Return the keys of all answers that could apply to the file."""
    return [memory_key(survey, at, value) for at, _ in _topics(survey) for value, _ in survey.counts[at]]


def to_remember(survey: ValueSurvey) -> dict[bytes, str]:
    """Return the user's answers by their keys. Leaving out a column that was asked about answers "nothing"."""
    found = {}
    for column in value_columns(replace(survey, remembered={})):
        values = [each.value for each in column.values]
        was_asked = (
            survey.confirms_all
            and survey.columns[column.at] == Column("", CHOSEN)
            and doubt_about(survey.header[column.at], values, survey.source) is not ConsentDoubt.NONE
        )
        for each in column.values:
            if was_asked or (column.is_asked and each.basis == "answer"):
                found[memory_key(survey, column.at, each.value)] = each.meaning
    return found


def checked_answers(survey: ValueSurvey, given: Mapping[str, Mapping[str, str]]) -> dict[str, dict[str, str]]:
    """Add a request's answers, by column label and value, to the earlier ones. Raises Invalid."""
    topics = {import_rules.column_label(survey.header, at): (at, topic) for at, topic in _topics(survey)}
    answers = {at: dict(each) for at, each in survey.answers.items()}
    wrong = {}
    for label, meanings in given.items():
        if label not in topics:
            wrong[label[:60]] = "is not a column of the file that can hold a consent, a status, a priority or a stage"
            continue
        at, topic = topics[label]
        if set(meanings.values()) <= MEANINGS[topic].keys():
            keys = {key_of(" ".join(value.replace("\0", "").split())): each for value, each in meanings.items()}
            answers[str(at)] = answers.get(str(at), {}) | keys
        else:
            wrong[label[:60]] = f"the meaning of each value must be one of: {'; '.join(MEANINGS[topic])}"
    if wrong:
        raise Invalid("invalid meanings", wrong, hint='write them like {"Newsletter": {"no": "no_advertising"}}')
    return answers
