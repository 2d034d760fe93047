"""Builds the SQL that detects collations which sort differently here, and repairs what depends on them. Pure.

**Measuring.** A collation's name and version do not determine its order. Alpine's C library calls its order
``en_US.utf8``, sorts by bytes and has no version, and two versions of glibc often sort alike. So a collation is
described by two digests of what it does with a fixed list of words: how it sorts them, and how it changes their case
and classifies their letters.

The list is part of the stored format (docs/reference/formats.md#sort-order). With another list, every stored digest
would differ, and every recovery would rebuild its indexes.

**Repairing.** Indexes depend on a collation, and so does the placement of partitions' rows. This SQL needs a superuser,
and a server without other sessions. It runs in single-user mode, which joins the lines of a statement, so it has no
comments. Objects are passed by OID, so that no name has to be quoted outside PostgreSQL.

Its functions take SQL expressions of the type oid[]: ``resorted`` has the collations that sort differently now, and
``changed`` also those that only change the case or classify letters differently.
"""
# ruff: noqa: S608 - the inserted text is SQL of this module, or numbers

from __future__ import annotations

from collections.abc import Iterable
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

# A stored expression that may compare or convert text: it has a collation, a function or type that is not built in, or
# jsonb, whose strings are compared by the database's collation.
_USES_TEXT: Final = "'coll[a-z]* [1-9]|funcid [0-9]{5}|(var|result)type (3802|3807|[0-9]{5})'"
# pg_trgm before PostgreSQL 18, pg_bigm and the hash function of "char" use C's char, which has a sign on x86 only.
USES_CHAR_SIGN: Final = """EXISTS (
SELECT FROM pg_opclass o JOIN pg_am a ON a.oid = o.opcmethod WHERE o.oid = ANY (i.indclass) AND (
       o.opcname IN ('gin_trgm_ops', 'gist_trgm_ops') AND current_setting('server_version_num')::int < 180000
    OR o.opcname = 'gin_bigm_ops' OR o.opcname = 'char_ops' AND a.amname = 'hash'))"""

# The search path that the application's functions expect. Single-user mode ignores ALTER DATABASE.
_OWN_PATH: Final = """coalesce((
    SELECT substr(entry, length('search_path=') + 1)
      FROM pg_db_role_setting s JOIN pg_database d ON d.oid = s.setdatabase, unnest(setconfig) entry
     WHERE setrole = 0 AND datname = current_database() AND starts_with(entry, 'search_path=')),
   (SELECT reset_val FROM pg_settings WHERE name = 'search_path'))"""
# With exit_on_error, which single-user mode runs with, a function could catch no error.
_FUNCTION: Final = "LANGUAGE plpgsql SET exit_on_error = off SET search_path = pg_catalog, pg_temp"

# Runs a query for a count and examples. It evaluates expressions that the table's owner has written, so it runs with
# that role's rights, as REINDEX does, and is rolled back. After an error, ``total`` is NULL and ``listed`` has it.
_ASK_AS_OWNER: Final = f"""\
CREATE FUNCTION pg_temp.ask_as_owner(rel regclass, query text, OUT total int8, OUT listed text) {_FUNCTION} AS $$
BEGIN
  EXECUTE format('CREATE FUNCTION pg_temp.ask(OUT int8, OUT text) LANGUAGE sql SECURITY DEFINER AS %L', query);
  EXECUTE (SELECT format('ALTER FUNCTION pg_temp.ask OWNER TO %s', relowner::regrole) FROM pg_class WHERE oid = rel);
  IF (SELECT relforcerowsecurity FROM pg_class WHERE oid = rel) THEN
    EXECUTE format('ALTER TABLE %s NO FORCE ROW LEVEL SECURITY', rel);
  END IF;
  PERFORM set_config('search_path', {_OWN_PATH}, true);
  EXECUTE 'SELECT * FROM pg_temp.ask()' INTO total, listed;
  RAISE SQLSTATE 'TF001';
EXCEPTION WHEN SQLSTATE 'TF001' THEN NULL; WHEN OTHERS THEN listed := SQLERRM;
END $$"""

# Rebuilds an index. ``fault`` is NULL if that succeeds. ``examples`` has values from the database.
_REBUILD: Final = f"""\
CREATE FUNCTION pg_temp.rebuild(index oid, OUT fault text, OUT examples text) {_FUNCTION} AS $$
DECLARE command text := format('REINDEX INDEX %s', index::regclass); rel oid; keys text; scope text; answer record;
BEGIN
  PERFORM set_config('search_path', {_OWN_PATH}, true);
  EXECUTE command;
EXCEPTION WHEN lock_not_available THEN
  fault := 'a prepared transaction has locked its table';
  SELECT string_agg(quote_literal(gid), ', ') INTO examples FROM pg_prepared_xacts WHERE database = current_database();
WHEN unique_violation THEN
  GET STACKED DIAGNOSTICS examples = PG_EXCEPTION_DETAIL;
  SELECT indrelid, coalesce(pg_get_expr(indpred, indrelid), 'true'),
         string_agg(format('(%s)', pg_get_indexdef(index, k, false))
                    || coalesce(' COLLATE ' || nullif(indcollation[k - 1], 0)::regcollation, ''), ', ' ORDER BY k)
    INTO rel, scope, keys FROM pg_index, generate_series(1, indnkeyatts) k WHERE indexrelid = index GROUP BY 1, 2;
  SELECT * INTO answer FROM pg_temp.ask_as_owner(rel, format(
    'SELECT count(*), array_to_string((array_agg(key ORDER BY key))[1:10], '', '') FROM (SELECT ROW(%1$s)::text AS key
       FROM ONLY %2$s WHERE (%3$s) AND ROW(%1$s) IS NOT NULL GROUP BY %1$s HAVING count(*) > 1) d',
    keys, rel::regclass, scope));
  fault := format('it is unique, and %s more than once',
                  CASE WHEN answer.total > 1 THEN answer.total || ' keys occur' ELSE 'a key occurs' END);
  examples := CASE WHEN answer.total > 0 THEN answer.listed ELSE examples END;
WHEN exclusion_violation THEN
  GET STACKED DIAGNOSTICS examples = PG_EXCEPTION_DETAIL;
  fault := 'rows violate its exclusion constraint';
WHEN OTHERS THEN
  fault := format('REINDEX fails with SQLSTATE %s', SQLSTATE);
  examples := SQLERRM;
END $$"""

# A row is misplaced if it is outside its partition's bounds, or also inside another range: ranges can overlap now.
_MISPLACED: Final = f"""\
CREATE FUNCTION pg_temp.misplaced(parent oid) RETURNS TABLE (name text, fault text, examples text) {_FUNCTION} AS $$
DECLARE leaf regclass; keys text; others text; total int8;
BEGIN
  SELECT coalesce('ROW(' || string_agg(quote_ident(attname), ', ') || ')', 'ctid') INTO keys
    FROM pg_partitioned_table JOIN pg_attribute ON attrelid = partrelid AND attnum = ANY (partattrs)
   WHERE partrelid = parent;
  FOR leaf IN SELECT relid FROM pg_partition_tree(parent) JOIN pg_class c ON c.oid = relid AND relkind = 'r' LOOP
    SELECT string_agg(format(' OR (%s)', pg_get_partition_constraintdef(relid)), '') INTO others
      FROM pg_partition_tree(parent), pg_partitioned_table
     WHERE isleaf AND relid <> leaf AND partrelid = parent AND partstrat = 'r';
    SELECT * INTO total, examples FROM pg_temp.ask_as_owner(leaf, format(
      'WITH wrong AS (SELECT %s::text AS key FROM %s WHERE (%s) IS FALSE%s)
       SELECT count(*), array_to_string(ARRAY(SELECT DISTINCT key FROM wrong LIMIT 10), '', '') FROM wrong',
      keys, leaf, coalesce(pg_get_partition_constraintdef(leaf), 'true'), others));
    name := leaf;
    fault := CASE WHEN total IS NULL THEN 'its rows cannot be checked'
                  WHEN total = 1 THEN 'a row belongs to another partition'
                  ELSE total || ' rows belong to another partition' END;
    IF total IS DISTINCT FROM 0 THEN RETURN NEXT; END IF;
  END LOOP;
END $$"""

# The beginning of every session that changes a database. No query may use a wrong index or skip a partition. A prepared
# transaction keeps its locks, and no other session can end it, so the wait for a lock is short.
PREPARE: Final = (
    "SET search_path = pg_catalog, pg_temp",
    """SELECT set_config(name, 'off', false) FROM unnest(ARRAY['enable_indexscan', 'enable_indexonlyscan', 'jit',
       'enable_bitmapscan', 'enable_partition_pruning', 'constraint_exclusion', 'check_function_bodies']) name""",
    "SET synchronous_commit = local",
    "SET lock_timeout = '1s'",
    """SELECT set_config('maintenance_work_mem', '256MB', false)
        WHERE pg_size_bytes(current_setting('maintenance_work_mem')) < pg_size_bytes('256MB')""",
    _ASK_AS_OWNER,
    _REBUILD,
    _MISPLACED,
)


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


def affected_indexes(resorted: str, changed: str, *, other_processor: bool = False) -> str:
    """Build the query for the indexes that may be wrong after collations have changed their behaviour.

    It returns ``oid``, ``name``, and the ``size`` of the index's table. A key of text depends on the order, except in a
    hash or with a ``pattern_ops`` class, which compare bytes. Text can also hide in an expression, in an extension's
    operator class (citext, pg_trgm), and in a composite type, a range or jsonb. The catalog does not say which
    collation applies there, so any change counts. ``other_processor`` adds the indexes that depend on whether C's char
    has a sign.
    """
    return f"""\
SELECT c.oid::int8, c.oid::regclass::text AS name, pg_relation_size(i.indrelid) AS size
  FROM pg_index i JOIN pg_class c ON c.oid = i.indexrelid JOIN pg_am m ON m.oid = c.relam
 WHERE c.relkind = 'i' AND c.relpersistence <> 't' AND c.oid >= 16384 AND i.indisvalid AND (
       EXISTS (SELECT FROM unnest(i.indclass::oid[], i.indcollation::oid[]) k (class, rule)
                 JOIN pg_opclass o ON o.oid = k.class JOIN pg_collation l ON l.oid = k.rule
                WHERE k.rule = ANY ({resorted}) AND o.opcname !~ '_pattern_ops$'
                      AND NOT (m.amname = 'hash' AND l.collisdeterministic)
                   OR o.oid >= 16384 AND cardinality({changed}) > 0)
    OR cardinality({changed}) > 0 AND (concat(i.indexprs, i.indpred) ~* {_USES_TEXT}
       OR {_may_contain_text("i.indrelid", "i.indkey", "m.amname <> 'gin'")})
    OR {USES_CHAR_SIGN if other_processor else "false"})
 ORDER BY c.oid"""


def affected_partitions(changed: str) -> str:
    """Build the query for the partitions with rows that belong elsewhere after collations have changed.

    It returns ``name``, ``fault`` and ``examples``, and needs a session that has run `PREPARE`.
    """
    return f"""\
SELECT DISTINCT ON (m.name) m.* FROM (
       SELECT partrelid FROM pg_partitioned_table p WHERE cardinality({changed}) > 0 AND (
              partcollation::oid[] && {changed} OR partexprs::text ~* {_USES_TEXT}
           OR {_may_contain_text("p.partrelid", "p.partattrs", "true")}) OFFSET 0
       ) p, pg_temp.misplaced(partrelid) m ORDER BY m.name"""


def _may_contain_text(table: str, columns: str, compares_jsonb: str) -> str:
    """Build the SQL condition that one of a table's ``columns`` may hide text within another type.

    Such types are jsonb, and those that the user has built from others. A plain jsonb column counts only if the SQL
    condition ``compares_jsonb`` holds.
    """
    return f"""EXISTS (
SELECT FROM pg_attribute a JOIN pg_type t ON t.oid = a.atttypid
 WHERE a.attrelid = {table} AND a.attnum = ANY ({columns})
   AND (t.oid = 3802 AND {compares_jsonb} OR t.oid = 3807
     OR t.oid >= 16384 AND (t.typtype IN ('c', 'd', 'r', 'm') OR t.typcategory = 'A')))"""


def record_versions(collations: str) -> tuple[str, str]:
    """Build the statements that record this machine's versions of the collations, so that PostgreSQL does not warn.

    They update the catalog, because REFRESH VERSION would refuse a collation that had no version before.
    """
    return (
        f"""UPDATE pg_database SET datcollversion = pg_database_collation_actual_version(oid)
             WHERE datname = current_database() AND 100 = ANY ({collations})""",
        f"""UPDATE pg_collation SET collversion = pg_collation_actual_version(oid)
             WHERE collprovider <> 'd' AND oid = ANY ({collations})""",
    )


def mark_invalid(indexes: str) -> str:
    """Build the statement after which no query uses these indexes, as after a failed CREATE INDEX CONCURRENTLY."""
    return f"UPDATE pg_index SET indisvalid = false WHERE indexrelid = ANY ({indexes})"


def close_databases(names: Iterable[str]) -> str:
    """Build the statement after which the named databases accept no connections."""
    return f"UPDATE pg_database SET datallowconn = false WHERE datname IN ({', '.join(map(plain_literal, names))})"


def oid_array(oids: list[int]) -> str:
    """Format OIDs as an SQL expression of the type oid[], as the functions of this module take them."""
    return f"ARRAY{oids}::oid[]"
