"""Judges an undo by the rows alone, in plain Python and without any code of the engine.

1. Each difference that the undo has made takes back damage. Any other one is a lost newer value.
2. Of the damage that remains, a constraint or newer work explains each part.
3. Counters equal their children, and the report has the numbers of the written rows.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, field

from tests.support.invariant import check_invariant
from tests.support.undo.engine import Choice, Report
from tests.support.undo.history_schemas import Row, Schema, Shape, State, values_of
from tests.support.undo.history_statements import EDIT_MARK


@dataclass(eq=False)
class Damage:
    """One row before and after the wrong transaction; None where it did not exist."""

    shape: Shape
    before: Row | None
    after: Row | None

    @property
    def columns(self) -> list[str]:
        return [name for name, value in self.shape.own(self.before).items() if value != self.after[name]]


@dataclass(eq=False)
class _Repair:
    """A write that the undo has left out: of one column of ``live``, an insert (no ``live``), or a removal."""

    shape: Shape = field(repr=False)
    live: Row | None
    values: Row | None

    def keys(self) -> set[tuple]:
        """(table, key) of the row, and of the rows that it would reference."""
        own = {(self.shape.name, self.shape.key_of(self.live))} if self.live and self.values else set()
        return own | _targets(self.shape, self.values and (self.live or {}) | self.values)


def find_damage(schema: Schema, before: State, after: State) -> list[Damage]:
    found = []
    for name, shape in schema.shapes.items():
        old, new = _without(before[name], after[name]), _without(after[name], before[name])
        identity = shape.identity_of if shape.key else lambda row: row["a"].partition(EDIT_MARK)[0]
        for row in new:
            origin = next((each for each in old if identity(each) == identity(row)), None)
            found.append(Damage(shape, origin, row))
            old = _without(old, [origin])
        found += [Damage(shape, row, None) for row in old]
    return found


def reused_keys(schema: Schema, states: list[State]) -> set[tuple]:
    """(table, key) of the first state's rows that were gone in a later state, and whose key a row had after that."""
    first, *later = (
        {(name, shape.key_of(row)) for name, shape in schema.shapes.items() for row in state[name]} for state in states
    )
    gone, reused = set(), set()
    for keys in later:
        reused |= gone & keys
        gone |= first - keys
    return reused


def key_text(shape: Shape, row: Row) -> str:
    return ",".join(map(str, shape.key_of(row)))


def chosen_damage(damage: list[Damage], choice: Choice) -> list[Damage]:
    """The named rows, and the deleted rows that referenced the deleted ones among them."""
    chosen = [
        each
        for each in damage
        if choice.table in {None, each.shape.name}
        and (not choice.keys or key_text(each.shape, each.before or each.after) in choice.keys)
    ]
    for parent in chosen:  # the list grows
        for child in damage:
            if child not in chosen and not (child.after or parent.after):
                target = (parent.shape.name, parent.shape.key_of(parent.before))
                chosen += [child] * (target in _targets(child.shape, child.before))
    return [each for each in chosen if each.before or choice.remove_created]


class UndoCheck:
    """``states``: the rows at all times at which the undo could have read them. ``result``: after its commit."""

    def __init__(self, schema: Schema, damage: list[Damage], states: list[State], result: State) -> None:
        self._shapes = schema.shapes
        self._damage = damage
        self._states = states
        self._live = states[-1]
        self._result = result
        self._written: Counter[tuple[str, str]] = Counter()
        self._repairs: list[_Repair] = []

    def run(self, report: Report, reused: set[tuple]) -> None:
        """Raises InvariantViolation. Damage may remain in rows whose own key or whose parent's key is ``reused``."""
        for shape in self._shapes.values():
            self._explain_differences(shape)
        for shape in self._shapes.values():
            self._check_counters(shape)
        self._repairs = [each for each in self._repairs if reused.isdisjoint(each.keys())]
        while blocked := set(self._blocked_repairs()):
            self._repairs = [each for each in self._repairs if each not in blocked]
        check_invariant(not self._repairs, f"damage is not undone: {self._repairs}")
        kinds = ("updated_back", "inserted_back", "removed")
        reported = Counter({(t["table"].removeprefix("public."), k): t[k] for t in report["tables"] for k in kinds})
        check_invariant(reported == self._written, f"the report has {+reported}, but the undo wrote {+self._written}")

    def _explain_differences(self, shape: Shape) -> None:
        live, result = (list(map(shape.own, state[shape.name])) for state in (self._live, self._result))
        gone, new = _without(live, result), _without(result, live)
        for damage in self._damage:
            if damage.shape is not shape:
                continue
            if not damage.after:
                self._explain_insert(damage, new)
            elif not damage.before:
                self._explain_removal(damage, gone)
            else:
                self._explain_update(damage, gone, new)
        check_invariant(not (gone or new), f"newer work is lost in {shape.name}: {gone} became {new}")

    def _explain_insert(self, damage: Damage, new: list[Row]) -> None:
        shape, row = damage.shape, damage.shape.own(damage.before)
        if row in new:
            new.remove(row)
            self._written[shape.name, "inserted_back"] += 1
        else:
            self._repairs.append(_Repair(shape, None, row))

    def _explain_removal(self, damage: Damage, gone: list[Row]) -> None:
        shape, row = damage.shape, damage.shape.own(damage.after)
        if row in gone:
            gone.remove(row)
            self._written[shape.name, "removed"] += 1
        elif (kept := _find(shape, self._result, row)) and all(damage.after in s[shape.name] for s in self._states):
            self._repairs.append(_Repair(shape, kept, None))

    def _explain_update(self, damage: Damage, gone: list[Row], new: list[Row]) -> None:
        shape, before, after = damage.shape, damage.before, damage.after
        live, kept = _find(shape, self._live, after), _find(shape, self._result, after)
        if shape.key and not live and shape.key_of(before) != shape.key_of(after):
            live = _find(shape, self._live, before)  # newer work has set its key back, but not its other columns
        if live and (own := shape.own(live)) in gone:
            allowed = own.items() | {(name, before[name]) for name in damage.columns if live[name] == after[name]}
            if written := next((row for row in new if row.items() <= allowed), None):
                gone.remove(own)
                new.remove(written)
                self._written[shape.name, "updated_back"] += 1
                kept = _find(shape, self._result, written)
        versions = [kept, *(_find(shape, state, after) for state in self._states)]
        for name in damage.columns:
            if all(row and row[name] == after[name] for row in versions):
                self._repairs.append(_Repair(shape, kept, {name: before[name]}))

    def _check_counters(self, shape: Shape) -> None:
        for row in self._result[shape.name]:
            for name, table in shape.counters.items():
                children = sum(child["up"] == row["id"] for child in self._result[table])
                check_invariant(row[name] == children, f"wrong counter in {shape.name}: {row} has {children} children")
            if shape.stamp and (live := _find(shape, self._live, row)):
                check_invariant(row[shape.stamp] >= live[shape.stamp], f"the stamp of {live} went back: {row}")

    def _blocked_repairs(self) -> Iterator[_Repair]:
        """The repairs that violate a constraint if all are made.

        An obstacle also counts if the concurrent writer has removed it, because the undo may have met it before.
        """
        rows = self._repaired_rows()
        held = Counter(value for shape, row in rows for value in _unique_values(shape, row))
        referenced = {target for shape, row in rows for target in _targets(shape, row)}
        parents = {(shape.name, shape.key_of(row)) for shape, row in rows}
        for state in self._states[:-1]:
            for name, shape in self._shapes.items():
                for row in _without(state[name], self._live[name]):
                    held.update(_unique_values(shape, row))
                    referenced |= _targets(shape, row)
                parents -= {(name, shape.key_of(row)) for row in self._live[name] if not _find(shape, state, row)}
        for repair in self._repairs:
            shape, live = repair.shape, repair.live
            if repair.values is None:
                if (shape.name, shape.key_of(live)) in referenced:
                    yield repair
                continue
            row = (live or {}) | repair.values
            values = _unique_values(shape, row) - _unique_values(shape, live)
            if any(held[each] > 1 for each in values) or _targets(shape, row) - _targets(shape, live) - parents:
                yield repair

    def _repaired_rows(self) -> list[tuple[Shape, Row]]:
        rows = [(each.shape, each.values) for each in self._repairs if not each.live]
        for name, shape in self._shapes.items():
            for row in self._result[name]:
                changes = [each.values for each in self._repairs if each.live is row]
                if None not in changes:
                    rows.append((shape, row | {column: value for each in changes for column, value in each.items()}))
        return rows


def _find(shape: Shape, state: State, row: Row) -> Row | None:
    """The row with the same key; without a key, an equal one."""
    columns = shape.key or tuple(row)
    return next((each for each in state[shape.name] if values_of(each, columns) == values_of(row, columns)), None)


def _without(rows: list[Row], others: list[Row]) -> list[Row]:
    """The difference of two multisets."""
    rest = list(rows)
    for row in others:
        if row in rest:
            rest.remove(row)
    return rest


def _targets(shape: Shape, row: Row | None) -> set[tuple]:
    """(table, key) of the rows that a row references."""
    return {(table, values_of(row, own)) for own, table in shape.references.items() if row and row[own[0]] is not None}


def _unique_values(shape: Shape, row: Row | None) -> set[tuple]:
    indexes = [shape.key, *((name,) for name in shape.unique)]
    return {(shape.name, columns, values_of(row, columns)) for columns in indexes if row and columns}
