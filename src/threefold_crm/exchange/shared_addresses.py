"""Keeps different people apart who have the same e-mail address in an import.

A placeholder such as noemail@example.com or "keine" is read as no address. Any other address with different names,
in the file or in the CRM, can be a shared mailbox or one person with two names. The user decides that with the option
`SHARED_ADDRESSES`.
"""
# ruff: noqa: S608 - the statement contains no data of the file

from __future__ import annotations

import re
from typing import Final

from threefold_crm.exchange.column_words import folded

_NONE: Final = (
    "no|not?(?:has|have)?an|without|keine?|ohne|pasde?|sans|aucune?|sin|sem|notiene|naotem|senza|nessuna?|geen|ingen"
)
_PLACEHOLDER: Final = re.compile(
    f"(?:{_NONE})(?:e?mail|e?mailadresse?|emailaddress|add?resse?|correo|courriel|epost|angabe)(?:vorhanden|bekannt)?"
    "|none|null|unknown|missing|not(?:available|provided|given|known)|placeholder|dummy|keine?|unbekannt|fehlt"
    "|nicht(?:vorhanden|bekannt)|aucune?|inconnue?|neant|ningun[oa]|desconocido|notiene|naotem|nessuna|geen|onbekend"
)
_BETWEEN_LETTERS: Final = re.compile(r"[._-]|\d+$")
_ABBREVIATIONS: Final = ("", "na", "nv", "ka", "nil", "tbd", "xxx")  # as a whole cell; na@ can be a person's initials
_MAX_CONTACTS: Final = 100  # duplicates of one person that an opt-out reaches


def is_placeholder(text: str) -> bool:
    """Whether the cell of an address says that there is none."""
    local, at_sign, _ = text.partition("@")
    if at_sign:  # this runs for each address, so it avoids the slower `folded`
        return _PLACEHOLDER.fullmatch(_BETWEEN_LETTERS.sub("", local.lower())) is not None
    letters = folded(text)
    return letters in _ABBREVIATIONS or _PLACEHOLDER.fullmatch(letters) is not None


def sharers(*, rows: str, same_word: str) -> str:
    """SQL: the staged rows whose address belongs to several people, each with the person that it means.

    A name means the person with the address's longest name if it has no other words: "A. Berg" and "Berg" mean "Berg,
    Anna". Every other name is a person. Sorting decides this without a comparison of all pairs.

    ``rows`` selects the rows, with ``has_id`` and ``opts_out``. ``same_word`` is equal for spellings of ``word``.
    In the result, ``_contacts`` are the person's existing contacts, and ``other_row`` is a row of another person.
    ``may_rename`` says that the address has one row and one contact, so the row may be that contact's new name.
    """
    words = rf"""ARRAY(SELECT DISTINCT {same_word} COLLATE "C" FROM regexp_split_to_table({{}}, '[\s,.()-]+') word
        WHERE word <> '' ORDER BY 1)"""
    own_words, longest_words = (words.replace("{}", name) for name in ("full_name", "longest"))
    return f"""
        WITH holders AS (
            SELECT email COLLATE "C", full_name, row, NULL::uuid AS contact, has_id, opts_out FROM ({rows}) s
            UNION ALL SELECT s.email, t.* FROM (SELECT DISTINCT email COLLATE "C" FROM staged) s, LATERAL (
                -- A contact without a name is named after its address or its company.
                SELECT CASE WHEN full_name IN (email, (SELECT name FROM crm.accounts WHERE id = account_id)) THEN ''
                            ELSE full_name END,
                       NULL::integer, id, false, do_not_contact OR no_advertising OR no_calls
                FROM crm.contacts WHERE crm.email_key(email) = crm.email_key(s.email COLLATE "default")
                    AND lower(email) = s.email AND deleted_at IS NULL OFFSET 0) t
        ), compared AS (
            SELECT *, {own_words} AS words, {longest_words} AS longest_words FROM (
                SELECT *, first_value(full_name) OVER address AS longest, last_value(full_name) OVER address AS shortest
                FROM holders WINDOW address AS (PARTITION BY email ORDER BY length(full_name) DESC, full_name
                    ROWS BETWEEN UNBOUNDED PRECEDING AND UNBOUNDED FOLLOWING)
            ) h WHERE longest <> shortest OFFSET 0
        ), persons AS (
            SELECT *, CASE WHEN words <@ (longest_words || ARRAY(
                SELECT left(word, 1) FROM unnest(longest_words) word WHERE word <> ALL(words) AND word !~ '^[0-9]'
            )) THEN '' ELSE array_to_string(words, ' ') END AS _person FROM compared OFFSET 0
        ), judged AS (
            SELECT row, email AS address, _person, has_id, bool_or(_person <> '') OVER address AS is_shared,
                   bool_or(contact IS NOT NULL) OVER address AS is_known, bool_or(opts_out) OVER address AS opts_out,
                   count(row) OVER address = 1 AND count(contact) OVER address = 1 AS may_rename,
                   CASE _person WHEN '' THEN min(row) FILTER (WHERE _person <> '') OVER address
                                ELSE min(row) FILTER (WHERE _person = '') OVER address END AS other_row,
                   (coalesce(array_agg(contact) FILTER (WHERE contact IS NOT NULL) OVER person, '{{}}'))
                       [1:{_MAX_CONTACTS}] AS _contacts
            FROM persons WINDOW address AS (PARTITION BY email), person AS (PARTITION BY email, _person)
        )
        SELECT * FROM judged WHERE is_shared AND row IS NOT NULL"""
