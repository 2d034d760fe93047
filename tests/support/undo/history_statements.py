"""Generates the statements of a random history. A statement may violate a constraint: the caller rolls it back."""

from __future__ import annotations

from itertools import count
from random import Random

from psycopg.sql import quote

from tests.support.undo.history_schemas import Row, Schema, Shape, State

_ZONES = ("north", "south", "west")
EDIT_MARK = "+"  # an update of a keyless row appends this and a word, so that the check can tell the row's origin


class Statements:
    """``word`` begins each new value. Once ``before`` and ``after`` are set, statements aim at the damaged rows."""

    def __init__(self, schema: Schema, random: Random) -> None:
        self.word = "old"
        self.before: State = {}
        self.after: State = {}
        self._schema = schema
        self._random = random
        self._numbers = count(1)

    def first_rows(self) -> str:
        """One statement, so that rows can reference each other in cycles."""
        shapes = self._schema.shapes.values()
        state: State = {shape.name: [] for shape in shapes}
        for shape in shapes:
            for _ in range(self._random.randint(3, 7)):
                state[shape.name] += self._new_rows(shape, state)
        for shape in shapes:
            for row in state[shape.name] if shape.key else ():
                for columns in shape.references:
                    if row[columns[0]] is None:
                        row.update(self._reference(shape, columns, state))
        return f"WITH {', '.join(f'new_{name} AS ({_insert(name, rows)})' for name, rows in state.items())} SELECT"

    def change(self, state: State, max_rows: int) -> str:
        shape = self._random.choice(list(self._schema.shapes.values()))
        kind = self._random.choices(["insert", "update", "delete"], [3, 5, 2])[0]
        if kind == "insert" or not state[shape.name]:
            return _insert(shape.name, self._new_rows(shape, state))
        rows = [self._row(shape, state) for _ in range(self._random.randint(1, max_rows))]
        if kind == "delete":
            return f"DELETE FROM {shape.name} WHERE {self._where(shape, rows[:3])}"
        if not shape.key:
            return f"UPDATE {shape.name} SET a = a || '{EDIT_MARK}{self._value()}' WHERE {self._where(shape, rows)}"
        if shape.unique and self._chance(0.4):
            return self._change_unique(shape, rows)
        return self._update(shape, rows, self._new_values(shape, rows[0], state))

    def _new_values(self, shape: Shape, row: Row, state: State) -> Row:
        names = self._random.sample(shape.values, self._random.randint(1, len(shape.values)))
        values = {name: None if self._chance(0.1) else self._value() for name in names}
        for old in self.before.get(shape.name, ()):
            if shape.key_of(old) == shape.key_of(row) and self._chance(0.1):  # a repair by hand
                values[names[0]] = old[names[0]]
        for columns in shape.references:
            if columns[0] not in shape.key and self._chance(0.35):
                values |= self._reference(shape, columns, state)
        if shape.moves and self._chance(0.4):
            values["zone"] = self._random.choice(_ZONES)
        return values

    def _change_unique(self, shape: Shape, rows: list[Row]) -> str:
        """Gives the rows other values, or rotates their values."""
        name = self._random.choice(shape.unique)
        rows = list({shape.key_of(row): row for row in rows}.values())
        steps = [self._update(shape, [row], {name: self._unique_value(shape, name)}) for row in rows]
        if len(rows) > 1 and self._chance(0.6):
            steps += [self._update(shape, [row], {name: rows[at - 1][name]}) for at, row in enumerate(rows)]
        return "; ".join(steps)

    def _new_rows(self, shape: Shape, state: State) -> list[Row]:
        row: Row = {name: self._value() for name in shape.values}
        row |= {name: self._unique_value(shape, name) for name in shape.unique}
        row |= {name: self._random.choice(_ZONES) if name == "zone" else next(self._numbers) for name in shape.key}
        for columns in shape.references:
            row |= self._reference(shape, columns, state)
        if not shape.key:
            return [row] * self._random.randint(1, 3)
        present = set(map(shape.identity_of, state[shape.name]))
        gone = [old for old in self.before.get(shape.name, ()) if shape.identity_of(old) not in present]
        # Within the wrong transaction, the check could not tell a reused id from a moved row.
        if gone and self._chance(0.35) and not (shape.moves and self.word == "wrong"):
            old = self._random.choice(gone)
            row |= shape.own(old) if self._chance(0.2) else {name: old[name] for name in shape.key}
        return [row]

    def _unique_value(self, shape: Shape, name: str) -> str:
        """A new value, or an old one that may be free now."""
        if self.before and self._chance(0.3):
            return self._random.choice(self.before[shape.name])[name]
        return self._value()

    def _reference(self, shape: Shape, columns: tuple[str, ...], state: State) -> Row:
        parent = self._schema.shapes[shape.references[columns]]
        if not state[parent.name] or (self.before and self._chance(0.1)):
            return dict.fromkeys(columns)
        return dict(zip(columns, parent.key_of(self._row(parent, state)), strict=True))

    def _row(self, shape: Shape, state: State) -> Row:
        rows = state[shape.name]
        damaged = [row for row in rows if row in self.after.get(shape.name, ()) and row not in self.before[shape.name]]
        return self._random.choice(damaged if damaged and self._chance(0.6) else rows)

    def _update(self, shape: Shape, rows: list[Row], values: Row) -> str:
        assignments = ", ".join(f"{name} = {quote(value)}" for name, value in values.items())
        return f"UPDATE {shape.name} SET {assignments} WHERE {self._where(shape, rows)}"

    def _where(self, shape: Shape, rows: list[Row]) -> str:
        if shape.key:
            return f"id IN ({', '.join(str(row['id']) for row in rows)})"
        equal = f"SELECT ctid FROM {shape.name} WHERE a IN ({', '.join(quote(row['a']) for row in rows)}) ORDER BY a"
        return f"ctid IN ({equal} LIMIT {self._random.randint(1, 2 * len(rows))})"

    def _value(self) -> str:
        return f"{self.word}{next(self._numbers)}"

    def _chance(self, share: float) -> bool:
        return self._random.random() < share


def _insert(table: str, rows: list[Row]) -> str:
    values = ", ".join(f"({', '.join(map(quote, row.values()))})" for row in rows)
    return f"INSERT INTO {table} ({', '.join(rows[0])}) VALUES {values}"
