"""Decides what each value of a column means, and about which columns an import must ask the user.

This concerns the consent of contacts, the status and priority of tickets, and the stage and outcome of deals. A meaning
comes from the user's answer, from the remembered answer of an earlier import, or from a suggestion (consent_values.py,
ticket_words.py, deal_words.py). The page has the user confirm every column that may be about consent. The API accepts
clear suggestions, and asks about the rest. Pure.
"""

from __future__ import annotations

import hashlib
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from typing import Final, Literal

from threefold_crm.exchange import consent_values, consent_words, deal_words, import_rules, ticket_words
from threefold_crm.exchange.column_mapping import CHOSEN, Column
from threefold_crm.exchange.column_words import folded
from threefold_crm.exchange.consent_values import Doubt, Suggestion
from threefold_crm.exchange.import_rules import API_ONLY, CONSENT, OPT_OUTS
from threefold_crm.exchange.value_counts import DATE, EMPTY, NOTHING, OTHER, Counts, key_of
from threefold_crm.model import opt_outs
from threefold_crm.model.errors import Invalid

MEANINGS: Final = {CONSENT: consent_values.MEANINGS, **ticket_words.MEANINGS, **deal_words.MEANINGS}  # labels by topic
_TOPICS: Final = ticket_words.TOPICS | deal_words.TOPICS
_FEW: Final = 12  # values of a column that the page offers although nothing points to consent
_MAX_OFFERED: Final = 60  # such columns
_MAY_BE_CONSENT: Final = "The column may be about consent."
Answers = Mapping[str, Mapping[str, str]]  # the position of a column, as text: the key of a value: its meaning
Basis = Literal["answer", "remembered", "clear", "suggestion", ""]


@dataclass(frozen=True, slots=True)
class Value:
    """One distinct value of a column, with its count and its meaning.

    ``basis`` says where the meaning comes from. Both are empty if there is not even a suggestion.
    """

    value: str
    count: int
    meaning: str
    basis: Basis


@dataclass(frozen=True, slots=True)
class ValueColumn:
    """A column with its values. ``is_asked``: it may be about its topic; other columns are only offered."""

    at: int
    column: str
    topic: str
    is_asked: bool
    needs_answer: bool
    values: list[Value]


@dataclass(frozen=True)
class Survey:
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


def with_consent_marked(survey: Survey) -> list[Column]:
    """Give the field `CONSENT` to each column that no field takes, if it may be about consent or has an answer."""
    columns = list(survey.columns)
    for at, column in enumerate(columns):
        if survey.kind != "contacts" or column.field or column.question:
            continue
        if set(survey.answers.get(str(at), {}).values()) - {NOTHING}:
            columns[at] = Column(CONSENT, CHOSEN)
        elif _doubt(survey, at) is Doubt.REAL:
            columns[at] = Column(CONSENT, _MAY_BE_CONSENT)
        elif column.reason != CHOSEN and any(
            _remembered(survey, at, each) not in ("", NOTHING) for each, _ in survey.counts[at]
        ):
            columns[at] = Column(CONSENT, "An earlier import read it as consent.")
    return columns


def _doubt(survey: Survey, at: int) -> Doubt:
    column, name = survey.columns[at], survey.header[at]
    values = [value for value, _ in survey.counts[at]]
    is_own = survey.source == "Threefold" and name in (*opt_outs.LABELS, *opt_outs.SOURCE_FIELDS.values())
    if is_own or not any(values) or (not column.field and column.reason == CHOSEN):
        return Doubt.NONE
    return Doubt.REAL if column.field else consent_values.doubt_about(name, values, survey.source)


def value_columns(survey: Survey) -> list[ValueColumn]:
    """Return the columns whose values can be given a meaning, in the order of the file."""
    found: list[ValueColumn] = []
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


def _topics(survey: Survey) -> Iterator[tuple[int, str]]:
    for at, column in enumerate(survey.columns):
        if survey.kind == "contacts" and column.field in ("", *OPT_OUTS) and not column.question:
            yield at, CONSENT
        elif survey.kind == "queries" and column.field in ticket_words.TOPICS:
            yield at, ticket_words.TOPICS[column.field]
        elif column.field in deal_words.TOPICS:
            is_free_text = column.field == "outcome" and deal_words.is_lost_reason(survey.header[at])
            if not is_free_text:
                yield at, deal_words.TOPICS[column.field]


def _value_column(survey: Survey, at: int, topic: str) -> ValueColumn:
    if topic == CONSENT:
        return _consent_column(survey, at)
    return _deal_column(survey, at, topic) if survey.kind == "deals" else _ticket_column(survey, at, topic)


def _consent_column(survey: Survey, at: int) -> ValueColumn:
    counts, target, doubt = survey.counts[at], survey.columns[at].field, _doubt(survey, at)
    suggested = [Suggestion(NOTHING, is_clear=True)] * len(counts)
    if target:
        suggested = consent_values.suggestions(survey.header[at], target, [value for value, _ in counts])
    values = [_resolved(survey, at, counted, each) for counted, each in zip(counts, suggested, strict=True)]
    is_asked = doubt is Doubt.REAL or (doubt is Doubt.SLIGHT and survey.confirms_all)
    if survey.confirms_all:
        needs_answer = any(each.basis not in ("answer", "remembered") for each in values if each.value != EMPTY)
    else:  # where the field says what yes and no mean, another value makes only its own row bad
        needs_answer = target == CONSENT and any(each.basis in ("suggestion", "") for each in values)
    label = import_rules.column_label(survey.header, at)
    return ValueColumn(at, label, CONSENT, is_asked, is_asked and needs_answer, values)


def _ticket_column(survey: Survey, at: int, topic: str) -> ValueColumn:
    is_detail = survey.columns[at].field == "reason" and any(each.field == "status" for each in survey.columns)
    values = []
    for value, many in survey.counts[at]:
        meaning = ticket_words.suggestion(topic, value, survey.source) or (NOTHING if is_detail else "")
        if value != EMPTY:
            values.append(_resolved(survey, at, (value, many), Suggestion(meaning, is_clear=bool(meaning))))
    label = import_rules.column_label(survey.header, at)
    return ValueColumn(at, label, topic, bool(values), not all(each.meaning for each in values), values)


def _deal_column(survey: Survey, at: int, topic: str) -> ValueColumn:
    values = []
    for value, many in survey.counts[at]:
        if value != EMPTY:
            known = deal_words.known(survey.columns[at].field, survey.header[at], value)
            suggestion = Suggestion(known or deal_words.likely(value), is_clear=bool(known))
            values.append(_resolved(survey, at, (value, many), suggestion))
    needs_answer = any(each.basis in ("suggestion", "") for each in values)
    return ValueColumn(at, import_rules.column_label(survey.header, at), topic, bool(values), needs_answer, values)


def _resolved(survey: Survey, at: int, counted: tuple[str, int], suggestion: Suggestion) -> Value:
    """Choose the meaning of a value.

    An earlier answer never cancels a clear suggestion, and in the API it does not change one.
    """
    value, answers = Value(*counted, "", ""), survey.answers.get(str(at), {})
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


def _remembered(survey: Survey, at: int, value: str) -> str:
    column = survey.columns[at]
    if not survey.remembered or (column.reason == CHOSEN and column.field in ("", *opt_outs.LABELS, *API_ONLY)):
        return ""  # the user's mapping says what the values mean
    return survey.remembered.get(memory_key(survey, at, value), "")


def memory_key(survey: Survey, at: int, value: str) -> bytes:
    """Return the key under which the answer for a value is remembered: a digest of the column's name and the value.

    A code such as 2 under "Status" means something else in each program, so its key includes all the column names.
    """
    is_code = len(value) < 3 or value.isdigit() or value == DATE or consent_words.is_answer(value)
    by_name, by_place = survey.name_digests[at]
    column = by_place if is_code and consent_words.phrase_of(survey.header[at]) is None else by_name
    return _digest(_TOPICS.get(survey.columns[at].field, CONSENT), column.hex(), key_of(value))


def _digest(*parts: str) -> bytes:
    return hashlib.sha256("\0".join(parts).encode(errors="replace")).digest()


def memory_keys(survey: Survey) -> list[bytes]:
    """Return the keys of all answers that could apply to the file."""
    return [memory_key(survey, at, value) for at, _ in _topics(survey) for value, _ in survey.counts[at]]


def to_remember(survey: Survey) -> dict[bytes, str]:
    """Return the user's answers by their keys. Leaving out a column that was asked about answers "nothing"."""
    found = {}
    for column in value_columns(replace(survey, remembered={})):
        values = [each.value for each in column.values]
        was_asked = (
            survey.confirms_all
            and survey.columns[column.at] == Column("", CHOSEN)
            and consent_values.doubt_about(survey.header[column.at], values, survey.source) is not Doubt.NONE
        )
        for each in column.values:
            if was_asked or (column.is_asked and each.basis == "answer"):
                found[memory_key(survey, column.at, each.value)] = each.meaning
    return found


def checked_answers(survey: Survey, given: Mapping[str, Mapping[str, str]]) -> dict[str, dict[str, str]]:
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
