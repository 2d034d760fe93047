"""The SQL that compares staged rows with live rows, and writes them. Pure."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence

from threefold.engine.undo.merge import AS_AFTER, AS_BEFORE, DELETED, NEWER, UNCHANGED
from threefold.engine.undo.write.stage import Stage, among, cascades
from threefold.kernel.sql_text import identifier, literal


def column_states(stage: Stage) -> str:
    """An expression with one letter (merge.py) for each changed column of an updated row."""
    return _letters(
        f"""CASE WHEN {stage.before(name)} IS NOT DISTINCT FROM {stage.after(name)} THEN '{UNCHANGED}'
                 WHEN {stage.live(name)} IS NOT DISTINCT FROM {stage.after(name)} THEN '{AS_AFTER}'
                 WHEN {stage.live(name)} IS NOT DISTINCT FROM {stage.before(name)} THEN '{AS_BEFORE}'
                 ELSE '{NEWER}' END"""
        for name in stage.changed
    )


def states_against_before(stage: Stage) -> str:
    """An expression with one letter for each writable column of a row whose whole BEFORE image is staged."""
    return _letters(
        f"CASE WHEN {equals(stage, [name], stage.before)} THEN '{AS_BEFORE}' ELSE '{NEWER}' END"
        for name in stage.writable
    )


def _letters(cases: Iterable[str]) -> str:
    return f"pg_catalog.array_to_string(ARRAY[{', '.join(cases)}]::text[], '')"


def equals(stage: Stage, columns: Iterable[str], side: Callable[[str], str]) -> str:
    """The condition that the live row has the values of an image."""
    return " AND ".join(f"{stage.live(name)} IS NOT DISTINCT FROM {side(name)}" for name in columns) or "true"


def unchanged_since(stage: Stage) -> str:
    """The condition that a created row has no newer values, also in columns that were added since."""
    added = [c for name, c in stage.table.columns.items() if name not in stage.places and not c.generated]
    unset = [
        f"""num_nulls({each.sql()}) = 0
            AND concat({each.sql()}) COLLATE "C" = ({literal(each.missing_value)}::text[])[1]"""
        if each.missing_value
        else f"{each.text()} IS NULL"
        for each in added
    ]
    return " AND ".join([equals(stage, stage.writable, stage.after), *unset])


def select(stage: Stage, rows: Iterable[int], expression: str, lock: str = "") -> str:
    """(number, expression) of the rows that exist."""
    return f"SELECT s.n, {expression} FROM {stage.joined} WHERE {among(rows)} {f'FOR {lock} OF t' if lock else ''}"


def guard(stage: Stage, columns: Iterable[str]) -> str:
    """The comparison that an UPDATE repeats, so that it writes only over the transaction's own values."""
    return equals(stage, columns, stage.after)


def update(stage: Stage, rows: Iterable[int], values: Mapping[str, str], condition: str) -> str:
    """``values``: column → an expression of its new text."""
    assignments = ", ".join(f"{identifier(name)} = {stage.cast(name, text)}" for name, text in sorted(values.items()))
    return f"""UPDATE {stage.table.only} t SET {assignments} FROM {stage.sql} s
        WHERE {among(rows)} AND {stage.match()} AND {condition} RETURNING s.n"""


def insert(stage: Stage, rows: Iterable[int], returning: str = "0 AS n") -> str:
    """Insert deleted rows, or in a trial created ones."""
    values = {name: stage.cast(name, stage.original(name)) for name in stage.writable} | stage.insert_values
    return f"""INSERT INTO {stage.table.sql} ({", ".join(map(identifier, values))}) OVERRIDING SYSTEM VALUE
        SELECT {", ".join(values.values())} FROM {stage.sql} s WHERE {among(rows)} ORDER BY s.n RETURNING {returning}"""


def delete(stage: Stage, rows: Iterable[int]) -> str:
    return f"DELETE FROM {stage.table.only} t USING {stage.sql} s WHERE {among(rows)} AND {stage.match()} RETURNING s.n"


def together(statements: Sequence[str]) -> str:
    """One statement that runs all. Foreign keys are checked at its end, so its rows may reference each other."""
    if len(statements) == 1:
        return statements[0]
    parts = ", ".join(f"part{number} AS ({statement})" for number, statement in enumerate(statements))
    return f"WITH {parts} " + " UNION ALL ".join(f"SELECT n FROM part{number}" for number in range(len(statements)))


def follow_keys(stage: Stage, rows: Sequence[int], values: Mapping[str, str]) -> Iterator[str]:
    """Statements that record the new keys after an update: of the rows themselves, and of those that it cascaded to."""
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


def follow_addresses(stage: Stage, rows: Iterable[int]) -> str:
    """Record the addresses of rows without a key after updates. currtid2 follows a row to its newest version."""
    newest = "currtid2(rel::regclass::text, tid)"
    return f"UPDATE {stage.sql} s SET tid = {newest} WHERE {among(rows)} AND tid <> {newest}"


def text_array(texts: Iterable[str]) -> str:
    return f"ARRAY[{', '.join(texts)}]::text[]"


def digest(texts: Iterable[str]) -> str:
    return f"sha256(pg_catalog.array_send({text_array(texts)}))"


def numbered(columns: str, row_digest: str, source: str, order: str) -> str:
    """A subquery that numbers the rows with the same digest."""
    return f"""(SELECT *, row_number() OVER (PARTITION BY digest ORDER BY {order}) AS copy
        FROM (SELECT {columns}, {row_digest} AS digest FROM {source}) digested)"""
