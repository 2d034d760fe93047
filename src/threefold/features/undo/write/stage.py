"""A stage: the temporary table in the live database that holds the images of one table, and SQL for its values. Pure.

Its columns are ``n`` (the row's number), ``kind``, ``b0``, ``b1``, ... (BEFORE) and ``a0``, ``a1``, ... (AFTER), all as
text. The live row is found by its key, with ``k0``, ``k1``, ... once the undo has changed that; or, without a key, by
``rel`` and ``tid``. In all statements, ``s`` is the stage and ``t`` the live table.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import permutations

from threefold.features.undo.merge import DELETED, INSERTED, UPDATED
from threefold.features.undo.tables import ForeignKey, UserTable, parents_first, reachable
from threefold.features.undo.write.trigger_source import returns_after


@dataclass(eq=False, slots=True)
class StageTable:
    """The temporary table with the images of one table's rows, and what the write has found out about these rows.

    ``sql`` is the temporary table's name. Rows are known by their numbers in it.
    """

    table: UserTable  # as it is now
    sql: str
    places: dict[str, int]  # for each column that existed then and exists now, its position in the images
    wide: bool  # the values are in the arrays ``b`` and ``a``
    key: tuple[str, ...] = ()
    changed: tuple[str, ...] = ()  # the writable columns that differ in some updated row
    rows: dict[str, set[int]] = field(default_factory=lambda: {UPDATED: set(), DELETED: set(), INSERTED: set()})
    unchosen: set[int] = field(default_factory=set)  # not written: `left_out`, erased, or `back`
    left_out: set[int] = field(default_factory=set)  # not chosen by the user, and not erased
    erased: set[int] = field(default_factory=set)
    back: set[int] = field(default_factory=set)  # rows that are already as before (write_preparation.py)
    gone: set[int] = field(default_factory=set)  # updated rows that were deleted since; another may get their key
    reassigned: dict[str, set[int]] = field(
        default_factory=dict
    )  # by column: rows with the same value, but a new parent
    paired: set[int] = field(default_factory=set)  # updated by a delete and an insert
    replaced: set[int] = field(default_factory=set)  # another row has their key now, or none (reused_keys.py)
    orphans: dict[ForeignKey, set[int]] = field(default_factory=dict, repr=False)  # the same for their former parent
    search_path: str = ""  # for its triggers, where it differs between the tables
    insert_values: dict[str, str] = field(default_factory=dict)
    parents: list[tuple[ForeignKey, StageTable]] = field(default_factory=list, repr=False)
    children: list[tuple[ForeignKey, StageTable]] = field(default_factory=list, repr=False)

    @property
    def writable(self) -> tuple[str, ...]:
        """Return the columns that can be set back: they existed then, exist now, and are not generated."""
        return tuple(name for name in self.places if not self.table.columns[name].generated)

    @property
    def key_changed(self) -> bool:
        """Tell whether the transaction has changed the key of some row of this table."""
        return not set(self.key).isdisjoint(self.changed)

    @property
    def moving_parents(self) -> list[tuple[ForeignKey, StageTable]]:
        """Return the foreign keys, with their parents' stages, whose referenced columns the transaction changed."""
        return [(key, parent) for key, parent in self.parents if set(key.columns.values()) & set(parent.changed)]

    @property
    def all_rows(self) -> set[int]:
        """Return the numbers of all rows that the transaction updated, deleted or inserted, chosen or not."""
        return set().union(*self.rows.values())

    def chosen(self, kind: str) -> set[int]:
        """Return the rows with this ``kind`` of change that the undo may write. The caller must not change the set."""
        return self.rows[kind] - self.unchosen if self.unchosen else self.rows[kind]

    def has(self, columns: Iterable[str]) -> bool:
        """Tell whether the stage has values for all of these columns of the live table."""
        return all(name in self.places for name in columns)

    def slot(self, side: str, name: str) -> str:
        """Return the stage's column for the column ``name`` on ``side`` "b" (BEFORE) or "a" (AFTER), such as b3."""
        return f"{side}[{self.places[name] + 1}]" if self.wide else f"{side}{self.places[name]}"

    def before(self, name: str, alias: str = "s") -> str:
        """Return SQL for the text that the column ``name`` had before the transaction, in the staged row ``alias``."""
        return f"{alias}.{self.slot('b', name)}"

    def after(self, name: str, alias: str = "s") -> str:
        """Return SQL for the text that the column ``name`` had after the transaction, in the staged row ``alias``."""
        return f"{alias}.{self.slot('a', name)}"

    def live(self, name: str) -> str:
        """Return SQL for the text that the column ``name`` has now, in the live row ``t``."""
        return self.table.columns[name].text()

    def cast(self, name: str, text: str) -> str:
        """Return SQL that converts the SQL expression ``text`` to the type of the live column ``name``."""
        return self.table.columns[name].parsed(text)

    def original(self, name: str, alias: str = "s") -> str:
        """Return SQL for a column's BEFORE text, or for its AFTER text where BEFORE is NULL.

        This gives the old key of an updated row, and any value of a deleted or a created row.
        """
        return f"coalesce({self.before(name, alias)}, {self.after(name, alias)})"

    def current(self, name: str, alias: str = "s") -> str:
        """Return SQL for the text that a key column should have in the live row now, by which that row is found.

        It is the value that the undo has written, or else AFTER, or else BEFORE. Newer work may have changed it.
        """
        return f"coalesce({alias}.k{self.places[name]}, {self.after(name, alias)}, {self.before(name, alias)})"

    def match(self, live: str = "t", alias: str = "s") -> str:
        """Return the SQL condition that joins the staged row ``alias`` to its ``live`` row, by key or by address."""
        if not self.key:
            return f"{live}.tableoid = {alias}.rel AND {live}.ctid = {alias}.tid"
        columns = self.table.columns
        return " AND ".join(columns[c].equals(self.cast(c, self.current(c, alias)), live) for c in self.key)

    @property
    def joined(self) -> str:
        """Return a FROM clause that joins each staged row ``s`` to its live row ``t``."""
        return f"{self.sql} s JOIN {self.table.only} t ON {self.match()}"


Batch = dict[StageTable, list[int]]


def among(rows: Iterable[int], alias: str = "s") -> str:
    """Return the SQL condition that the staged row ``alias`` has one of these row numbers."""
    numbers = sorted(rows)
    if numbers and numbers[-1] - numbers[0] == len(numbers) - 1:
        return f"{alias}.n BETWEEN {numbers[0]} AND {numbers[-1]}"
    return f"{alias}.n = ANY ('{{{','.join(map(str, numbers))}}}'::int[])"


def link(stages: Iterable[StageTable]) -> None:
    """Fill in the stages' ``parents`` and ``children``, for each foreign key whose columns both stages have."""
    by_table = {stage.table: stage for stage in stages}
    for child in by_table.values():
        for key in child.table.references:
            parent = by_table.get(key.parent)
            if parent and child.has(key.columns) and parent.has(key.columns.values()):
                child.parents.append((key, parent))
                parent.children.append((key, child))


def in_order(stages: Sequence[StageTable]) -> list[list[StageTable]]:
    """Sort the stages into groups in the order in which their rows can be inserted: parents first.

    The stages of a cycle of foreign keys form one group. The order that insert triggers need counts too, where it makes
    no cycle.
    """
    earlier = {stage: [parent for _, parent in stage.parents] for stage in stages}
    for stage, other in permutations([each for each in stages if each.rows[DELETED]], 2):
        if returns_after(stage.table, other.table) and stage not in reachable(other, earlier.__getitem__):
            earlier[stage].append(other)
    return parents_first(stages, earlier.__getitem__)


def cascades(stage: StageTable) -> Iterator[tuple[StageTable, Mapping[str, str]]]:
    """Yield each stage that ON UPDATE CASCADE reaches from ``stage``, directly or through other stages.

    Each comes with a map from its columns to the columns of ``stage`` that they follow.
    """
    waiting = [(child, key.columns, {key}) for key, child in stage.children if key.on_update == "c"]
    while waiting:
        child, columns, path = waiting.pop()
        yield child, columns
        for key, grandchild in child.children:
            if key.on_update == "c" and key not in path and columns.keys() <= set(key.columns.values()):
                carried = {own: columns[other] for own, other in key.columns.items() if other in columns}
                waiting.append((grandchild, carried, path | {key}))
