"""The SQL that compares staged rows with live rows, and writes them. Pure."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence

from threefold.features.undo.merge import AS_AFTER, AS_BEFORE, DELETED, NEWER, UNCHANGED
from threefold.features.undo.write.stage import StageTable, among, cascades
from threefold.kernel.output.sql_text import identifier, literal


def column_states(stage: StageTable) -> str:
    """Return SQL that compares an updated row with its live row, and gives one letter for each changed column.

    The letter (merge.py) says whether the column is unchanged in this row, or is as AFTER, as BEFORE, or newer.
    """
    return _letters(
        f"""CASE WHEN {stage.before(name)} IS NOT DISTINCT FROM {stage.after(name)} THEN '{UNCHANGED}'
                 WHEN {stage.live(name)} IS NOT DISTINCT FROM {stage.after(name)} THEN '{AS_AFTER}'
                 WHEN {stage.live(name)} IS NOT DISTINCT FROM {stage.before(name)} THEN '{AS_BEFORE}'
                 ELSE '{NEWER}' END"""
        for name in stage.changed
    )


def states_against_before(stage: StageTable) -> str:
    """Return SQL that gives one letter for each writable column: whether the live value is as BEFORE or not.

    The row's whole BEFORE image must be staged.
    """
    return _letters(
        f"CASE WHEN {equals(stage, [name], stage.before)} THEN '{AS_BEFORE}' ELSE '{NEWER}' END"
        for name in stage.writable
    )


def _letters(cases: Iterable[str]) -> str:
    """Return SQL that joins the one-letter results of these CASE expressions into one text."""
    return f"pg_catalog.array_to_string(ARRAY[{', '.join(cases)}]::text[], '')"


def equals(stage: StageTable, columns: Iterable[str], side: Callable[[str], str]) -> str:
    """Return the SQL condition that the live row has the values of one image, ``side``, in these ``columns``."""
    return " AND ".join(f"{stage.live(name)} IS NOT DISTINCT FROM {side(name)}" for name in columns) or "true"


def unchanged_since(stage: StageTable) -> str:
    """Return the SQL condition that a created row has no newer values, also in columns that were added since."""
    added = [c for name, c in stage.table.columns.items() if name not in stage.places and not c.generated]
    unset = [
        f"""num_nulls({each.sql()}) = 0
            AND concat({each.sql()}) COLLATE "C" = ({literal(each.missing_value)}::text[])[1]"""
        if each.missing_value
        else f"{each.text()} IS NULL"
        for each in added
    ]
    return " AND ".join([equals(stage, stage.writable, stage.after), *unset])


def select(stage: StageTable, rows: Iterable[int], expression: str, lock: str = "") -> str:
    """Return a query for the number of each of these rows that exists, and ``expression``, with an optional lock."""
    return f"SELECT s.n, {expression} FROM {stage.joined} WHERE {among(rows)} {f'FOR {lock} OF t' if lock else ''}"


def guard(stage: StageTable, columns: Iterable[str]) -> str:
    """Return the condition that these live columns still equal AFTER, so that an UPDATE overwrites no newer work."""
    return equals(stage, columns, stage.after)


def update(stage: StageTable, rows: Iterable[int], values: Mapping[str, str], condition: str) -> str:
    """Return the UPDATE of these rows' live rows where ``condition`` holds, which returns the written rows' numbers.

    ``values`` maps each column to an SQL expression of its new text.
    """
    assignments = ", ".join(f"{identifier(name)} = {stage.cast(name, text)}" for name, text in sorted(values.items()))
    return f"""UPDATE {stage.table.only} t SET {assignments} FROM {stage.sql} s
        WHERE {among(rows)} AND {stage.match()} AND {condition} RETURNING s.n"""


def insert(stage: StageTable, rows: Iterable[int], returning: str = "0 AS n") -> str:
    """Return the INSERT that puts deleted rows back into the live table, or in a trial created ones."""
    values = {name: stage.cast(name, stage.original(name)) for name in stage.writable} | stage.insert_values
    return f"""INSERT INTO {stage.table.sql} ({", ".join(map(identifier, values))}) OVERRIDING SYSTEM VALUE
        SELECT {", ".join(values.values())} FROM {stage.sql} s WHERE {among(rows)} ORDER BY s.n RETURNING {returning}"""


def delete(stage: StageTable, rows: Iterable[int]) -> str:
    """Return the DELETE of these staged rows' live rows, which returns the deleted rows' numbers."""
    return f"DELETE FROM {stage.table.only} t USING {stage.sql} s WHERE {among(rows)} AND {stage.match()} RETURNING s.n"


def together(statements: Sequence[str]) -> str:
    """Combine several writes into one statement, whose rows may then reference each other.

    Foreign keys are checked at the end of a statement.
    """
    if len(statements) == 1:
        return statements[0]
    parts = ", ".join(f"part{number} AS ({statement})" for number, statement in enumerate(statements))
    return f"WITH {parts} " + " UNION ALL ".join(f"SELECT n FROM part{number}" for number in range(len(statements)))


def follow_keys(stage: StageTable, rows: Sequence[int], values: Mapping[str, str]) -> Iterator[str]:
    """Yield the statements that record in the stages the keys that an update to ``values`` has written.

    They cover the updated rows and the rows that the update cascaded to, so that all can still be found.
    """
    for child, columns in cascades(stage):
        moved = [f"k{child.places[c]} = {values[p]}" for c, p in columns.items() if c in child.key and p in values]
        if moved:
            same = " AND ".join(
                f"{child.current(c, 'c') if c in child.key else child.after(c, 'c')} = {stage.current(p)}"
                for c, p in columns.items()
            )
            yield f"""UPDATE {child.sql} c SET {", ".join(moved)} FROM {stage.sql} s
                WHERE {among(rows)} AND c.kind <> '{DELETED}' AND {same}"""
    tracked = {*stage.key, *(name for _, columns in cascades(stage) for name in columns.values())}
    if own := [f"k{stage.places[name]} = {text}" for name, text in values.items() if name in tracked]:
        yield f"UPDATE {stage.sql} s SET {', '.join(own)} WHERE {among(rows)}"


def follow_addresses(stage: StageTable, rows: Iterable[int]) -> str:
    """Return the statement that records the current addresses of rows without a key, after updates have moved them.

    currtid2 follows a row to its newest version.
    """
    newest = "currtid2(rel::regclass::text, tid)"
    return f"UPDATE {stage.sql} s SET tid = {newest} WHERE {among(rows)} AND tid <> {newest}"


def text_array(texts: Iterable[str]) -> str:
    """Return SQL for a text array of these SQL expressions."""
    return f"ARRAY[{', '.join(texts)}]::text[]"


def digest(texts: Iterable[str]) -> str:
    """Return SQL for one hash of these text expressions, by which whole rows or keys are compared."""
    return f"sha256(pg_catalog.array_send({text_array(texts)}))"


def numbered(columns: str, row_digest: str, source: str, order: str) -> str:
    """Return a subquery that numbers the rows of ``source`` with the same digest, as ``copy`` 1, 2, and so on.

    A join on the digest and that number pairs equal rows one to one.
    """
    return f"""(SELECT *, row_number() OVER (PARTITION BY digest ORDER BY {order}) AS copy
        FROM (SELECT {columns}, {row_digest} AS digest FROM {source}) digested)"""
