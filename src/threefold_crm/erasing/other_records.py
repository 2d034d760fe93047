"""An erased person's name, addresses and numbers in records that are not the person's own.

A replacement cannot be undone, and a name can mean another person. So a term is replaced only in the records of the
person's accounts and deals, and only if no colleague, employee or account has it too. All other places are listed.

Regular expressions for PostgreSQL find a name, an address or a telephone number as people write it. They spell out both
cases and the ends of a word, because PostgreSQL knows these only for the database's locale.
"""
# ruff: noqa: S608 - statements contain only names from this file and quoted names from the catalog

from __future__ import annotations

import re
import unicodedata
from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass
from typing import Final
from uuid import UUID

from psycopg.errors import QueryCanceled

from threefold_crm.model import phone_numbers
from threefold_crm.request_context import Row, Tx

_LETTER: Final = r"[0-9A-Za-z\u00c0-\u052f]"  # of scripts that put spaces between words
_WRITTEN_OUT: Final = {"ä": "ae", "ö": "oe", "ü": "ue", "ß": "ss", "ø": "oe", "å": "aa", "'": "\u2019", "\u2019": "'"}
_SPACE: Final = r"[\s_\u00a0]+"
_BETWEEN_DIGITS: Final = r"[ \u00a0()./-]{0,3}"
_MIN_DIGITS: Final = 7
_MIN_BYTES: Final = 3

TEXT: Final = "[erased]"
REASON: Final = "erasure of a name"  # in the data log: the record itself is not erased
MAX_LISTED: Final = 100  # for each table
# In the order of locks.py.
_REPLACED: Final = {
    "queries": ("subject", "body"),
    "requests": ("subject", "body"),
    "interactions": ("body",),
    "notes": ("body",),
    "deals": ("name",),
    "tasks": ("subject", "body"),
    "attachments": ("name",),
    "outgoing_mail": ("subject", "body"),
    "incoming_mail": ("subject", "quoted", "warning"),
}
# The type and the id of the record on whose page a row is shown.
_SHOWN_WITH: Final = {
    "log": ("kind", "record_id"),
    "notes": ("'accounts'", "account_id"),
    "attachments": ("record_kind", "record_id"),
    "outgoing_mail": ("case_kind", "case_id"),
    "incoming_mail": ("record_kind", "record_id"),
    "incident_entries": ("'incidents'", "incident_id"),
    "incident_steps": ("'incidents'", "incident_id"),
}


def spellings_of(term: str) -> str:
    """The spellings of a term; none if it is too short to tell anything. A name may begin with the family name."""
    if "@" not in term and len(digits := phone_numbers.national(phone_numbers.dialled(term))) >= _MIN_DIGITS:
        return r"(?:(?:\+|00)[0-9]{1,3}[ ./-]*)?(?:\(0\) ?|\(?0?)" + _BETWEEN_DIGITS.join(digits)
    words = [_letters(word) for word in term.replace(",", " ").split()]
    if len(term.encode()) < _MIN_BYTES or not any(map(str.isalpha, term)):
        return ""
    if len(words) == 1:
        return words[0]
    return f"{f',?{_SPACE}'.join(words)}|{words[-1]},?{_SPACE}{_SPACE.join(words[:-1])}"


def is_one_word(term: str) -> bool:
    """Such a name can also be a common word, or the first name of somebody else."""
    return len(term.split()) == 1 and "@" not in term and not phone_numbers.is_number(term)


def any_of(terms: Iterable[str]) -> str:
    return "|".join(filter(None, map(spellings_of, sorted(terms)))) or "a^"  # which matches nothing


def as_word(pattern: str) -> str:
    return f"(?<!{_LETTER})(?:{pattern})s?(?!{_LETTER})"


def exactly(term: str) -> str:
    """Return a regular expression that matches the spellings of a term where it stands alone.

    It does not match a part of a double name, of a longer address, or of a number with an extension.
    """
    joint = "[._+-]" if "@" in term else "-"
    return f"(?<!{_LETTER}{joint}?)(?:{any_of([term])})(?!{joint}?{_LETTER})"


def _letters(word: str) -> str:
    return "".join(_letter(each) for each in unicodedata.normalize("NFC", word))


def _letter(letter: str) -> str:
    split = unicodedata.normalize("NFD", letter)
    bare = "".join(each for each in split if not unicodedata.combining(each))
    forms = {letter, split, bare or letter, _WRITTEN_OUT.get(letter.lower(), letter)}
    cased = {each for form in forms for each in (form, form.lower(), form.upper(), form.title())}
    return f"(?:{'|'.join(map(re.escape, sorted(cased)))})"


@dataclass(frozen=True, slots=True)
class ErasureSearch:
    """Says what an erasure looks for in the records that are not the person's own.

    ``related`` holds the ids of the person's accounts and deals, and of their records. All ``terms`` are searched for,
    but only the ``certain`` ones are replaced.
    """

    related: list[UUID]
    terms: frozenset[str]
    certain: tuple[str, ...]


async def prepare(tx: Tx, persons: Sequence[UUID], terms: Collection[str]) -> ErasureSearch:
    """Call it before the person's history is erased. A former value can come from a wrong merge, and is only listed."""
    related = [row["id"] for row in await _rows(tx, _RELATED, persons=persons)]
    former = [row["term"] for row in await _rows(tx, _FORMER, persons=persons)]
    certain = [
        term
        for term in terms
        if not is_one_word(term)
        and not await _rows(tx, _SHARED, persons=persons, related=related, pattern=exactly(term))
    ]
    return ErasureSearch(related, frozenset([*terms, *former]), tuple(certain))


async def replace(tx: Tx, search: ErasureSearch) -> list[UUID]:
    """Returns the changed rows, also those with a term only in their history. The caller erases that history."""
    if not search.certain:
        return []
    await tx.connection.execute("SELECT set_config('crm.reason', %s, true)", [REASON])
    about = {"related": search.related, "pattern": "|".join(map(exactly, search.certain)), "text": TEXT}
    earlier = [row["record_id"] for row in await _rows(tx, _IN_HISTORY, **about)]
    changed = []
    for table, columns in _REPLACED.items():
        values = ", ".join(f"{each} = regexp_replace({each}, %(pattern)s, %(text)s, 'g')" for each in columns)
        found = " OR ".join(f"{each} ~ %(pattern)s" for each in columns)
        statement = f"""UPDATE crm.{table} SET {values}
            WHERE id = ANY(%(related)s) AND ({found} OR id = ANY(%(earlier)s)) RETURNING id"""
        changed += [row["id"] for row in await _rows(tx, statement, **about, earlier=earlier)]
    return changed


async def remaining(tx: Tx, search: ErasureSearch) -> list[Row]:
    """The places that still have a term; in related records, a part of the name is enough.

    Each has ``place`` (the table), ``kind`` and ``id``. One without ``complete`` stands for a table with more matches
    than are listed, or whose search timed out.
    """
    anywhere = any_of(search.terms)
    parts = {word for term in search.terms if "@" not in term for word in re.findall(r"[^\W\d_]+", term)}
    about = {
        "quick": anywhere,
        "whole": as_word(anywhere),
        "part": as_word(any_of(parts)),
    }
    places = []
    for table in await _rows(tx, _TABLES):
        try:
            async with tx.connection.transaction():
                rows = await _rows(tx, _search_in(table), **about, related=search.related)
            complete = len(rows) <= MAX_LISTED
        except QueryCanceled:
            rows, complete = [], False
        places += [{"place": table["name"], **row, "complete": True} for row in rows[:MAX_LISTED]]
        places += [] if complete else [{"place": table["name"], "kind": None, "id": None, "complete": False}]
    return places


def _search_in(table: Row) -> str:
    name = table["name"]
    kind, id_ = _SHOWN_WITH.get(name, (f"'{name}'", "id" if table["has_id"] else "NULL"))
    text = f"concat_ws(' | ', {table['texts']})"
    part = (
        f"OR id = ANY(%(related)s) AND concat_ws(' ', {', '.join(_REPLACED[name])}) ~ %(part)s"
        if name in _REPLACED
        else ""
    )
    # The test for the ends of words is slow, so it comes second.
    return f"""SELECT DISTINCT {kind}::text AS kind, {id_}::text AS id FROM crm."{name}"
        WHERE CASE WHEN {text} ~ %(quick)s THEN {text} ~ %(whole)s END {part} LIMIT {MAX_LISTED + 1}"""


async def _rows(tx: Tx, statement: str, **params: object) -> list[Row]:
    return await (await tx.connection.execute(statement.encode(), params, prepare=False)).fetchall()


_RELATED: Final = """
    WITH accounts AS (
        SELECT account_id AS id FROM crm.contacts WHERE id = ANY(%(persons)s)
        UNION SELECT account_id FROM crm.affiliations WHERE contact_id = ANY(%(persons)s)
    ), cases AS (
        SELECT id FROM crm.queries WHERE account_id IN (TABLE accounts)
        UNION SELECT id FROM crm.requests WHERE account_id IN (TABLE accounts)
        UNION SELECT coalesce(query_id, request_id) FROM crm.interactions WHERE contact_id = ANY(%(persons)s)
        UNION SELECT record_id FROM crm.incoming_mail WHERE contact_id = ANY(%(persons)s)
    ), records AS (
        TABLE accounts UNION TABLE cases
        UNION SELECT id FROM crm.deals WHERE account_id IN (TABLE accounts) OR contact_id = ANY(%(persons)s)
    ), owners AS (TABLE records UNION SELECT id FROM crm.tasks WHERE record_id IN (TABLE records))
    SELECT id FROM owners WHERE id IS NOT NULL
    UNION SELECT id FROM crm.notes WHERE account_id IN (TABLE accounts)
    UNION SELECT id FROM crm.interactions WHERE coalesce(query_id, request_id, account_id) IN (TABLE records)
    UNION SELECT id FROM crm.attachments WHERE record_id IN (TABLE owners)
    UNION SELECT id FROM crm.outgoing_mail WHERE case_id IN (TABLE cases)
    UNION SELECT id FROM crm.incoming_mail WHERE record_id IN (TABLE cases)
"""
_FORMER: Final = """
    SELECT DISTINCT changes -> name ->> 0 AS term FROM crm.log, unnest('{full_name,email,phone}'::text[]) name
    WHERE record_id = ANY(%(persons)s) AND changes -> name ->> 0 <> ''
    UNION SELECT jsonb_array_elements_text(changes -> 'other_phones' -> 0) FROM crm.log
    WHERE record_id = ANY(%(persons)s) AND jsonb_typeof(changes -> 'other_phones' -> 0) = 'array'
"""
_SHARED: Final = """
    WITH colleagues AS MATERIALIZED (
        SELECT id FROM crm.contacts WHERE account_id = ANY(%(related)s)
        UNION SELECT contact_id FROM crm.affiliations WHERE account_id = ANY(%(related)s)
        UNION SELECT contact_id FROM crm.queries WHERE id = ANY(%(related)s)
        UNION SELECT contact_id FROM crm.requests WHERE id = ANY(%(related)s)
    ), others (text) AS MATERIALIZED (
        SELECT concat_ws(' | ', full_name, email, phone, other_phones) FROM crm.contacts
        WHERE id IN (TABLE colleagues) AND id <> ALL(%(persons)s)
        UNION ALL SELECT full_name || ' | ' || email FROM crm.users WHERE role <> 'customer'
        UNION ALL SELECT name FROM crm.accounts WHERE id = ANY(%(related)s))
    SELECT text FROM others WHERE text ~ %(pattern)s LIMIT 1
"""
_IN_HISTORY: Final = r"""
    SELECT record_id FROM crm.log
    WHERE record_id = ANY(%(related)s) AND replace(changes::text, '\n', ' ') ~ %(pattern)s
"""
# From the catalog, so that no later table or column is forgotten.
_TABLES: Final = r"""
    SELECT table_name::text AS name, bool_or(udt_name = 'uuid') AS has_id,
           string_agg(format(CASE udt_name WHEN 'jsonb' THEN $$replace(%%I::text, '\n', ' ')$$ ELSE '%%I' END,
                             column_name), ', ') FILTER (WHERE udt_name <> 'uuid') AS texts
    FROM information_schema.columns
    WHERE table_schema = 'crm' AND table_name ~ '^[a-z_]+$' AND table_name <> 'migrations'
      AND (udt_name IN ('text', '_text', 'jsonb') OR column_name = 'id' AND udt_name = 'uuid')
    GROUP BY 1 HAVING bool_or(udt_name <> 'uuid') ORDER BY 1
"""
