"""Statements that find records by their words, issues by their number, and contacts by any telephone number.

PostgreSQL cannot estimate how many records have a word. Left to itself, it walks through a whole list for a rare word,
or collects a million index entries for a common one. These statements leave it no choice. They first test a window: the
first records of the list, which is enough for a common word. Only if that finds too few do they use the word index.
"""

from __future__ import annotations

import re
from dataclasses import dataclass
from functools import lru_cache
from string import Formatter
from typing import Any, Final, LiteralString
from uuid import UUID

from psycopg import sql

from threefold.kernel.parsing.time_text import clean
from threefold_crm.model import phone_numbers
from threefold_crm.model.record_types import CASES, RecordType
from threefold_crm.request_context import Connection

_NUMBER: Final = re.compile(r"# ?([1-9][0-9]{0,8})\b|^(?:issue )?([1-9][0-9]{0,8})$", re.IGNORECASE)

_LIST_WINDOW: Final = 3000
_LARGE_WINDOW: Final = 8000  # for two letters, whose many matches take longer to collect from the index
_SMALL_WINDOW: Final = 400  # where the order does not matter, and for numbers, which take longer to test
_AREA_WINDOW: Final = 1500  # for an area code, which most of the other numbers can share
_MAX_AREA_CODE: Final = 4  # digits
# These expressions must equal those of the indexes in 032-callers.sql.
_START: Final = 'crm.national_number(phone) COLLATE "C"'
_END: Final = 'reverse(crm.national_number(phone)) COLLATE "C"'
# The subquery hides the keys from the planner, which would scan the table for a prefix that it takes for common.
_OTHER: Final = "other_phones <> '{}' AND crm.number_keys(other_phones) @@ (SELECT %s::tsquery)"
_IMPORTED: Final = "id = ANY(ARRAY(SELECT query_id FROM crm.imported_tickets t WHERE lower(t.number) = lower(%s)))"
_NUMBER_COLUMNS: Final = {"contacts": ("other_phones",), **dict.fromkeys(CASES, ("number",))}
_AFTER_DIGITS: Final = ":"  # the character after 9
# Splitting a text into words is slow. An ASCII text that does not contain the first word is skipped without it.
_QUICK_TEST: Final = """
    CASE WHEN octet_length({text}) = length({text})
          AND strpos(lower({text}), (SELECT split_part(btrim(crm.plain({asked})), ' ', 1))) = 0
         THEN false ELSE {words} END"""
_FIRST_IDS: Final = """
    WITH first AS MATERIALIZED (SELECT id, {columns} FROM {table} r WHERE {others} ORDER BY {order} LIMIT {window}),
         hits AS MATERIALIZED (SELECT id FROM first WHERE {test} LIMIT {limit}),
         indexed AS MATERIALIZED (SELECT id, {sorted} FROM {table} WHERE deleted_at IS NULL AND {match} AND {others})
    SELECT id FROM hits UNION ALL
    (SELECT id FROM indexed r WHERE (SELECT count(*) FROM hits) < {limit} AND (SELECT count(*) FROM first) = {window}
     ORDER BY {order} LIMIT {limit})"""
_INDEXED: Final = """
    (WITH indexed AS MATERIALIZED (SELECT id FROM {table} WHERE deleted_at IS NULL AND {match} AND {others})
     TABLE indexed)"""
_RECENT: Final = """
    (SELECT id FROM (SELECT id, {columns} FROM {table} WHERE deleted_at IS NULL AND {others}
                     ORDER BY updated_at DESC, id DESC LIMIT {window}) first WHERE {test})"""
_DELETED: Final = """
    SELECT id FROM (SELECT id, {columns} FROM {table} WHERE deleted_at IS NOT NULL
                    ORDER BY deleted_at DESC, id DESC LIMIT {window}) first
    WHERE {test} AND NOT EXISTS (SELECT FROM crm.merges WHERE dropped_id = first.id AND undone_at IS NULL)
    LIMIT {limit}"""


def issue_number_in(text: str) -> int | None:
    """The number in ``1234``, ``issue 1234``, or any text with ``#1234``, such as the subject of an e-mail."""
    found = _NUMBER.search(clean(text))
    return int(found[1] or found[2]) if found else None


@dataclass(frozen=True, slots=True)
class SqlCondition:
    """A part of a statement with its parameters."""

    text: sql.SQL | sql.Composed
    params: list[Any]


def parameter(value: object) -> SqlCondition:
    return SqlCondition(sql.SQL("%s"), [value])


def filled(template: LiteralString, **parts: SqlCondition | sql.Composable | int) -> SqlCondition:
    """Fill the places of a template. The parameters follow in the order of the places."""
    texts = {name: part.text if isinstance(part, SqlCondition) else part for name, part in parts.items()}
    used = [parts[name] for _, name, _, _ in Formatter().parse(template) if name]
    params = [param for part in used if isinstance(part, SqlCondition) for param in part.params]
    return SqlCondition(sql.SQL(template).format(**texts), params)


def joined_by(separator: LiteralString, parts: list[SqlCondition]) -> SqlCondition:
    text = sql.SQL(separator).join(part.text for part in parts)
    return SqlCondition(text, [param for part in parts for param in part.params])


def condition(kind: RecordType, text: str) -> SqlCondition:
    """The condition for the records that match, in the form that the indexes serve."""
    numbers = _numbers(kind, text)
    return _either(numbers if _is_only_number(kind, text) else [*numbers, _words(kind, text)])


def whole_number(kind: RecordType, text: str) -> SqlCondition:
    """The condition for the records that have exactly this number. They rank first."""
    if kind.name == "contacts" and phone_numbers.is_number(text) and (number := phone_numbers.national(text)):
        return SqlCondition(sql.SQL(f"(phone <> '' AND {_START} = %s OR {_OTHER})"), [number, f"s{number}"])
    if kind.name in CASES and (issue := issue_number_in(text)):
        return SqlCondition(sql.SQL("number = %s"), [issue])
    return SqlCondition(sql.SQL("1 = 0"), [])


def first_ids(
    kind: RecordType, text: str, others: SqlCondition, column: str, order: sql.Composable, limit: int
) -> SqlCondition:
    """A SELECT of ids that include the first ``limit`` matches of a list. ``order`` sorts ``r`` by ``column``."""
    has_index = column in (kind.sort.removeprefix("-"), kind.title, "id")
    return filled(
        _FIRST_IDS,
        **_names(kind),
        others=others,
        order=order,
        sorted=sql.Identifier(column) if column != "id" else sql.SQL("true"),
        window=_window(kind, text) if has_index else 0,
        test=_quick_condition(kind, text),
        match=condition(kind, text),
        limit=limit,
    )


def some_ids(kind: RecordType, text: str, others: SqlCondition, limit: int, *, words: bool = True) -> SqlCondition:
    """A SELECT of about ``limit`` matches; an id may be repeated. Matches of a number come first."""
    names, words = _names(kind), words and not _is_only_number(kind, text)
    parts = [
        filled(
            "(SELECT id FROM {table} WHERE deleted_at IS NULL AND {match} AND {others} ORDER BY {key} LIMIT {limit})",
            **names,
            match=match,
            others=others,
            key=sql.SQL(key),
            limit=limit,
        )
        for key, match in _number_ranges(kind, text)
    ]
    if parts and kind.name == "contacts":  # many partial matches must not displace the whole number
        parts.insert(0, filled(_INDEXED, **names, match=whole_number(kind, text), others=others))
    for match in _other_numbers(kind, text):
        if kind.name == "contacts" and len(phone_numbers.national(text)) <= _MAX_AREA_CODE:
            parts.append(filled(_RECENT, **names, others=others, window=_AREA_WINDOW, test=match))
        parts.append(filled(_INDEXED, **names, match=match, others=others))
    if words and kind.name == "contacts":  # the domain of their addresses is a word that most of them can share
        parts.append(filled(_RECENT, **names, others=others, window=_SMALL_WINDOW, test=_quick_words(kind, text)))
    if words or not parts:
        parts.append(filled(_INDEXED, **names, match=_words(kind, text), others=others))
    return filled("SELECT id FROM ({parts}) matches LIMIT {limit}", parts=joined_by(" UNION ALL ", parts), limit=limit)


async def ids(connection: Connection, kind: RecordType, text: str, limit: int, *, words: bool = True) -> list[UUID]:
    """Run `some_ids` for an employee. Without ``words``, a telephone number is looked for in the numbers only."""
    found = some_ids(kind, text, SqlCondition(sql.SQL("true"), []), limit, words=words)
    return [row["id"] for row in await (await connection.execute(found.text, found.params)).fetchall()]


def deleted_ids(kind: RecordType, text: str, limit: int) -> SqlCondition:
    """Select the matches among the records that were deleted last, except merged ones. No word index has them."""
    return filled(_DELETED, **_names(kind), window=_LIST_WINDOW, test=_quick_condition(kind, text), limit=limit)


def _quick_condition(kind: RecordType, text: str) -> SqlCondition:
    """Return `condition` in the form that is faster without an index."""
    numbers = _numbers(kind, text)
    return _either(numbers if _is_only_number(kind, text) else [*numbers, _quick_words(kind, text)])


def _window(kind: RecordType, text: str) -> int:
    if _number_ranges(kind, text):
        return _SMALL_WINDOW
    return _LIST_WINDOW if len(text.strip()) > 2 else _LARGE_WINDOW


def _is_only_number(kind: RecordType, text: str) -> bool:
    """Whether the text is an international number. As a word, its country code would match most contacts."""
    return text.lstrip().startswith("+") and bool(_number_ranges(kind, text))


def _names(kind: RecordType) -> dict[str, Any]:
    return {
        "table": sql.Identifier("crm", kind.name),
        "columns": sql.SQL(", ").join(map(sql.Identifier, kind.searched + _NUMBER_COLUMNS.get(kind.name, ()))),
    }


@lru_cache
def _searched_text(kind: RecordType) -> sql.SQL:
    """The expression must equal that of the indexes in 003-indexes.sql."""
    return sql.SQL(sql.SQL(" || ' ' || ").join(map(sql.Identifier, kind.searched)).as_string(None))


def _words(kind: RecordType, text: str) -> SqlCondition:
    return SqlCondition(sql.SQL("crm.words({}) @@ (SELECT crm.asked_words(%s))").format(_searched_text(kind)), [text])


def _quick_words(kind: RecordType, text: str) -> SqlCondition:
    return filled(_QUICK_TEST, text=_searched_text(kind), asked=parameter(text), words=_words(kind, text))


def _numbers(kind: RecordType, text: str) -> list[SqlCondition]:
    return [match for _, match in _number_ranges(kind, text)] + _other_numbers(kind, text)


def _other_numbers(kind: RecordType, text: str) -> list[SqlCondition]:
    """The conditions for an issue's number and former id, or for a contact's other numbers (045-other-phones.sql)."""
    if kind.name in CASES:
        found = [whole_number(kind, text)] if issue_number_in(text) else []
        if kind.name == "queries" and any(map(str.isdigit, text)):
            found.append(SqlCondition(sql.SQL(_IMPORTED), [text.strip().removeprefix("#")]))
        return found
    number = phone_numbers.search_for(text) if kind.name == "contacts" else None
    if number is None:
        return []
    keys = [f"s{start}:*" for start in number.starts] + [f"s{whole}" for whole in number.wholes]
    if number.end:
        keys.append(f"e{number.end[::-1]}:*")
    return [SqlCondition(sql.SQL(_OTHER), [" | ".join(keys)])]


def _number_ranges(kind: RecordType, text: str) -> list[tuple[LiteralString, SqlCondition]]:
    """The conditions for a telephone number, each with the key of its index."""
    number = phone_numbers.search_for(text) if kind.name == "contacts" else None
    if number is None:
        return []
    beginnings: list[tuple[LiteralString, str]] = [(_START, start) for start in number.starts]
    if number.end:
        beginnings.insert(0, (_END, number.end[::-1]))
    ranges = [
        (key, SqlCondition(sql.SQL(f"phone <> '' AND {key} >= %s AND {key} < %s"), [digits, digits + _AFTER_DIGITS]))
        for key, digits in beginnings
    ]
    if number.wholes:
        ranges.append((_START, SqlCondition(sql.SQL(f"phone <> '' AND {_START} = ANY(%s)"), [list(number.wholes)])))
    return ranges


def _either(conditions: list[SqlCondition]) -> SqlCondition:
    return filled("(({any}))", any=joined_by(") OR (", conditions))
