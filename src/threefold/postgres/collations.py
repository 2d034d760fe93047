"""Builds the SQL that measures how the collations of a database behave on the machine that runs it. Pure.

A collation's name and version do not determine its order. Alpine's C library calls its order ``en_US.utf8``, sorts by
bytes and has no version, and two versions of glibc often sort alike. So a collation is described by two digests of what
it does with a fixed list of words: how it sorts them, and how it changes their case and classifies their letters.

The list is part of the stored format (docs/reference/format-vault.md). With another list, every stored digest would
differ, and every recovery would rebuild its indexes.
"""

# ruff: noqa: S608 - the inserted text is SQL of this module, or numbers

from __future__ import annotations

from typing import Final

from threefold.kernel.output.sql_text import plain_literal

DEFAULT_OID: Final = 100  # the database's own collation (catalog/pg_collation.dat)

# The collations that depend on a library, and that the database or one of its objects uses. C, POSIX and the built-in
# provider behave alike on all machines. pg_depend lacks the pinned collations, such as "unicode".
IN_USE: Final = f"""\
SELECT *, getdatabaseencoding()::text AS encoding FROM (
SELECT {DEFAULT_OID}::int8 AS oid, '"default"' AS name, datlocprovider::text AS provider,
       coalesce(to_jsonb(d) ->> 'datlocale', to_jsonb(d) ->> 'daticulocale', datcollate) AS locale,
       CASE WHEN datlocprovider = 'c' THEN datctype ELSE '' END AS ctype,
       coalesce(to_jsonb(d) ->> 'daticurules', '') AS rules, true AS deterministic,
       coalesce(datcollversion, '') AS version, coalesce(pg_database_collation_actual_version(oid), '') AS actual
  FROM pg_database d WHERE datname = current_database()
UNION ALL
SELECT oid::int8, oid::regcollation::text, collprovider::text,
       coalesce(to_jsonb(c) ->> 'colllocale', to_jsonb(c) ->> 'colliculocale', collcollate), coalesce(collctype, ''),
       coalesce(to_jsonb(c) ->> 'collicurules', ''), collisdeterministic,
       coalesce(collversion, ''), coalesce(pg_collation_actual_version(oid), '')
  FROM pg_collation c WHERE collprovider <> 'd' AND oid IN (
       SELECT attcollation FROM pg_attribute WHERE attrelid >= 16384 AND NOT attisdropped
       UNION SELECT typcollation FROM pg_type WHERE oid >= 16384
       UNION SELECT rngcollation FROM pg_range
       UNION SELECT unnest(partcollation::oid[]) FROM pg_partitioned_table
       UNION SELECT refobjid FROM pg_depend WHERE refclassid = 'pg_collation'::regclass)
) used WHERE provider = 'i' OR provider = 'c' AND NOT (locale IN ('C', 'POSIX') AND ctype IN ('C', 'POSIX'))
ORDER BY oid"""

# The ranges of characters in the list of words, each as first code point, last code point and step. The alphabets and
# symbols of the basic plane and the emoji are complete, and the other ranges are sampled.
_CODE_POINTS: Final = (
    (0x1, 0x33FF, 1),
    (0x3400, 0x9FFF, 16),
    (0xA000, 0xABFF, 1),
    (0xAC00, 0xD7A3, 16),
    (0xF900, 0xFFFD, 1),
    (0x10000, 0x1EFFF, 64),
    (0x1F000, 0x1FAFF, 1),
    (0x20000, 0x323AF, 256),
)
# The list has all pairs of the first characters, which show contractions (ch, ll, aa), expansions (ss) and numbers. It
# has all triples of the second characters, which show whether punctuation is ignored.
_IN_PAIRS: Final = " -._'019aAcCdehHlLnsyzZ\xdf\xe4\xe5\xe9\xf1\xf6\u0130\u0131\u0301\u03c2\u0438\u0439"
_IN_TRIPLES: Final = " -.1aAbB\xe4"
_LAST_CODE: Final = """\
CASE WHEN getdatabaseencoding() = 'UTF8' THEN 1114111
     WHEN pg_encoding_max_length(pg_char_to_encoding(getdatabaseencoding())) = 1 THEN 255 ELSE 127 END"""
_DIGESTS: Final = """\
WITH paired AS (SELECT chr(n) AS c FROM unnest(ARRAY{pairs}) n WHERE n <= {last}),
     tripled AS (SELECT chr(n) AS c FROM unnest(ARRAY{triples}) n WHERE n <= {last}),
     words AS (SELECT chr(n) || 'm' AS word FROM (VALUES {ranges}) r (low, high, step),
                      generate_series(low, least(high, {last}), step) n
               UNION ALL SELECT a.c || b.c FROM paired a, paired b
               UNION ALL SELECT a.c || b.c || d.c FROM tripled a, tripled b, tripled d),
     ranked AS (SELECT word, dense_rank() OVER (ORDER BY word COLLATE {collation}) AS rank FROM words),
     joined AS (SELECT string_agg(rank::text, ',' ORDER BY word COLLATE "C") AS ranks,
                       string_agg(word, ' ' ORDER BY word COLLATE "C") COLLATE {collation} AS text FROM ranked)
SELECT left(encode(sha256(convert_to(ranks, 'UTF8')), 'hex'), 16) AS sorting,
       left(encode(sha256(convert_to(lower(text) || upper(text) || {classes}, getdatabaseencoding())), 'hex'), 16)
       AS casing FROM joined"""


def digests_query(collation: str, *, deterministic: bool) -> str:
    """Build the query that measures a collation on this machine as two digests, ``sorting`` and ``casing``.

    ``collation`` is its name, quoted for SQL. The classes of letters are measured only for a ``deterministic``
    collation, because PostgreSQL has no regular expressions for a nondeterministic one.
    """
    return _DIGESTS.format(
        collation=collation,
        pairs=[*map(ord, _IN_PAIRS)],
        triples=[*map(ord, _IN_TRIPLES)],
        ranges=", ".join(map(str, _CODE_POINTS)),
        last=_LAST_CODE,
        classes="regexp_replace(text, '[[:alnum:] ]+', '', 'g')" if deterministic else "''",
    )


def create_collation(name: str, provider: str, locale: str, ctype: str, rules: str, *, deterministic: bool) -> str:
    """Build the statement that creates a collation like a row of `IN_USE`, in a database of the same encoding."""
    if provider == "c":
        options = f"lc_collate = {plain_literal(locale)}, lc_ctype = {plain_literal(ctype or locale)}"
    else:
        options = f"provider = icu, locale = {plain_literal(locale)}, deterministic = {str(deterministic).lower()}"
        options += f", rules = {plain_literal(rules)}" if rules else ""
    return f"CREATE COLLATION {name} ({options})"
