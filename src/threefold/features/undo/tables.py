"""Describes tables: columns, keys, triggers, and the foreign keys that order them. Pure.

A partitioned table is one table.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Final, TypeVar

from threefold.features.undo.names import choose_table
from threefold.kernel.output.sql_text import identifier

INTEGERS: Final = frozenset({"pg_catalog.int2", "pg_catalog.int4", "pg_catalog.int8"})
TEXTS: Final = frozenset({"pg_catalog.text", 'pg_catalog."varchar"'})
_EXACT_CASTS: Final = INTEGERS | TEXTS | {"pg_catalog.bool"}
_SHOWN_CHARACTERS: Final = 200
_LARGE_TABLE_PAGES: Final = 1000
_NAMED_KEYS: Final = 3

T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class UserColumn:
    """One column of a table, with the SQL that turns its values into text and back.

    ``type`` is the qualified base type without a length, so that a value that is too long fails and is not cut.
    """

    number: int
    name: str
    type: str
    type_oid: int
    modifier: int
    category: str  # pg_type.typcategory
    not_null: bool
    generated: bool
    equal: str  # the operator; that of an extension may be outside of the search_path
    collate: str  # the COLLATE clause, or empty
    missing_value: str | None  # as an array: the value in rows that are older than the column

    def sql(self, alias: str = "t") -> str:
        """Return SQL that names this column in the row ``alias``."""
        return f"{alias}.{identifier(self.name)}"

    def typed(self, alias: str = "t") -> str:
        """Return SQL for the column's value cast to its base type, which has the operators."""
        return f"{self.sql(alias)}::{self.type}"

    def equals(self, value: str, alias: str = "t") -> str:
        """Return the SQL condition that the column equals ``value`` as keys compare, so that an index can answer."""
        return f"{self.typed(alias)}{self.collate} {self.equal} {value}"

    def text(self, alias: str = "t") -> str:
        """Return SQL for the column's value as a text that is compared byte by byte.

        The types' own equality does not serve: json has none, and that of citext ignores the case.
        """
        value = self.sql(alias)
        if self._as_oid:
            text = f"{value}{self._as_oid}::text"
        elif self.type in _EXACT_CASTS:
            text = f"{value}::text"
        else:  # concat calls the output function; IS NULL would be true for a row value of NULLs
            text = f"CASE WHEN pg_catalog.num_nulls({value}) = 0 THEN pg_catalog.concat({value}) END"
        return f'({text} COLLATE "C")'

    def parsed(self, text: str) -> str:
        """Return SQL that turns the SQL expression ``text``, as `text` produces it, into a value of the column."""
        return f"({text}){self._as_oid}::{self.type}"

    @property
    def _as_oid(self) -> str:
        """Return the cast to oid that regclass and its relatives need, or "" for any other type.

        Their own text depends on the search_path.
        """
        if self.type.startswith(("pg_catalog.reg", "pg_catalog._reg")):
            return "::oid[]" if self.category == "A" else "::oid"
        return ""

    def has_text_of(self, other: UserColumn) -> bool:
        """Tell whether a value has the same text in this column and in ``other``, so that the two can be compared."""
        types = {self.type, other.type}
        same_type = len(types) == 1 or self.type_oid == other.type_oid
        return (same_type and self.modifier == other.modifier) or types <= INTEGERS or types <= TEXTS


def shortened(text: str) -> str:
    """Return SQL that cuts the SQL expression ``text`` to 200 characters for display, and marks a cut with dots."""
    return (
        f"(left({text}, {_SHOWN_CHARACTERS}) || CASE WHEN length({text}) > {_SHOWN_CHARACTERS} THEN '...' ELSE '' END)"
    )


@dataclass(frozen=True, slots=True)
class Unique:
    """A unique index on plain columns, without an expression or a WHERE clause."""

    name: str
    columns: tuple[str, ...]
    deferrable: bool


@dataclass(frozen=True, slots=True)
class Trigger:
    """A trigger or a rule of a table.

    ``events`` has the letters (merge.py) of the kinds of changes that fire it. ``source`` is the source code of its
    function and of the functions that this one calls, and is empty for a rule.
    """

    events: str
    source: str
    arguments: tuple[str, ...]


class NotFetched(Exception):
    """The past copy lacks these files. `Past.answer` asks the question again with a copy that has them."""

    def __init__(self, what: str, files: frozenset[int]) -> None:
        """Name ``what`` the past copy lacks. ``files`` has the numbers of the relation files that are needed."""
        super().__init__(f"the past copy lacks {what}")
        self.files = files


@dataclass(frozen=True, slots=True)
class Heap:
    """A relation that stores rows: the table itself, or one of its partitions.

    ``to_fetch`` is empty unless a past copy lacks the heap's file, its TOAST or an index. The heap then gives no name
    for a query.
    """

    oid: int
    file: int
    _sql: str
    to_fetch: frozenset[int] = frozenset()

    @property
    def sql(self) -> str:
        """Return the heap's quoted name for a query. Raises NotFetched if the past copy lacks one of its files."""
        self.require_fetched()
        return self._sql

    def require_fetched(self) -> None:
        """Raise NotFetched if the past copy lacks a file of this heap, so that no query reads a placeholder."""
        if self.to_fetch:
            raise NotFetched(self._sql, self.to_fetch)


@dataclass(eq=False, slots=True)
class UserTable:
    """One table of the application, live or in the past copy, with its columns, heaps, keys and triggers."""

    oid: int
    schema: str
    relation: str
    partitioned: bool
    logged: bool
    privileges: frozenset[str]  # of the session's role, with USAGE for the schema
    row_security: bool  # policies apply to the session's role
    pages: int = 0  # PostgreSQL's estimate
    columns: dict[str, UserColumn] = field(default_factory=dict)
    heaps: list[Heap] = field(default_factory=list)
    uniques: list[Unique] = field(default_factory=list)  # the best key first
    triggers: list[Trigger] = field(default_factory=list)
    references: list[ForeignKey] = field(default_factory=list, repr=False)
    referrers: list[ForeignKey] = field(default_factory=list, repr=False)

    @property
    def name(self) -> str:
        """Return the table's name as schema.table, without quotes, for messages and lookups."""
        return f"{self.schema}.{self.relation}"

    @property
    def sql(self) -> str:
        """Return the table's quoted name for a query. Raises NotFetched if the past copy lacks one of its files."""
        for heap in self.heaps:
            heap.require_fetched()
        return f"{identifier(self.schema)}.{identifier(self.relation)}"

    @property
    def only(self) -> str:
        """Return SQL that names the table with its partitions, but without its inheritance children."""
        return self.sql if self.partitioned else f"ONLY {self.sql}"

    @property
    def key(self) -> tuple[str, ...]:
        """Return the columns by which users name a row: those of the best unique index, or () without one."""
        return self.uniques[0].columns if self.uniques else ()

    @property
    def with_ancestors(self) -> frozenset[UserTable]:
        """Return this table and all tables that it references, directly or through other tables."""
        return reachable(self, lambda table: (key.parent for key in table.references))

    @property
    def readable(self) -> bool:
        """Tell whether the session's role can read all rows: it has the privileges, and no policy applies."""
        return {"SELECT", "USAGE"} <= self.privileges and not self.row_security

    @property
    def text_by_name(self) -> dict[str, str]:
        """Return for each column's name the SQL for its value as text in the row ``t``."""
        return {name: column.text() for name, column in self.columns.items()}

    def texts(self, names: Sequence[str] | None = None) -> str:
        """Return an SQL select list with the values of these columns of the row ``t`` as text, by default of all."""
        return ", ".join(self.columns[name].text() for name in (self.columns if names is None else names))


@dataclass(eq=False, frozen=True, slots=True)
class ForeignKey:
    """A reference from columns of a child table to columns of a parent table.

    ``enforced`` says that PostgreSQL checks it for the whole tables, and not only for a partition.
    """

    name: str
    child: UserTable
    parent: UserTable
    columns: dict[str, str]  # of the child → of the parent
    on_update: str = "a"  # pg_constraint.confupdtype
    enforced: bool = False
    indexed: bool = True

    def joins(self, child: str, parent: str) -> str:
        """Return the SQL condition that the row with the alias ``child`` references the row ``parent`` by this key."""
        pairs = ((self.child.columns[own], self.parent.columns[other]) for own, other in self.columns.items())
        return " AND ".join(other.equals(own.typed(child), parent) for own, other in pairs)

    def attach(self) -> None:
        """Register this key among its child's ``references`` and its parent's ``referrers``."""
        self.child.references.append(self)
        self.parent.referrers.append(self)


def slow_search_notes(keys: Iterable[ForeignKey]) -> list[str]:
    """Return a note that warns of the foreign keys without an index in large tables, or [] if there are none.

    The note names the three largest tables.
    """
    slow = {key for key in keys if not key.indexed and key.child.pages >= _LARGE_TABLE_PAGES}
    largest = sorted(slow, key=lambda key: (-key.child.pages, key.child.name, key.name))[:_NAMED_KEYS]
    names = ", ".join(f"{key.child.name} ({', '.join(key.columns)})" for key in largest)
    more = f" and {len(slow) - len(largest)} more" if len(slow) > len(largest) else ""
    return [f"whole tables are read, because foreign keys have no index: {names}{more}"] if slow else []


class DatabaseCatalog:
    """The application's tables in one database."""

    def __init__(self, tables: Sequence[UserTable]) -> None:
        """Index ``tables`` by OID, by name and by the number of each relation file."""
        self.by_oid = {table.oid: table for table in tables}
        self.by_name = {table.name: table for table in tables}
        self.by_file = {heap.file: (table, heap) for table in tables for heap in table.heaps}

    def __iter__(self) -> Iterator[UserTable]:
        """Iterate over the application's tables."""
        return iter(self.by_oid.values())

    def structure(self) -> object:
        """Return a value that changes with the tables' columns, keys and triggers, to detect a change of schema."""
        return [(t.oid, t.columns, t.uniques, t.triggers, [key.name for key in t.references]) for t in self]

    def named(self, typed: str) -> UserTable:
        """Return the table that a user has named. Raises BadInput if there is none, or several."""
        return self.by_name[choose_table(typed, self.by_name)]

    def counterpart(self, other: UserTable) -> UserTable | None:
        """Find in this catalog the table that ``other`` describes at another time, or return None.

        It is found by its OID if it was renamed, and by its name if it was dropped and created again.
        """
        return self.by_oid.get(other.oid) or self.by_name.get(other.name)


def same_columns(past: UserTable, live: UserTable) -> dict[str, UserColumn]:
    """Match the columns of a table then and now, and return the past column for the name of each live one.

    A renamed column is found by its number. In a table that was created again, columns are matched by name. Columns
    that exist at only one of the two times are omitted.
    """
    if past.oid != live.oid:
        return {name: past.columns[name] for name in live.columns if name in past.columns}
    by_number = {column.number: column for column in past.columns.values()}
    return {name: by_number[column.number] for name, column in live.columns.items() if column.number in by_number}


def reachable(start: T, neighbours: Callable[[T], Iterable[T]]) -> frozenset[T]:
    """Return ``start`` and everything that can be reached from it by following ``neighbours`` repeatedly."""
    found, waiting = {start}, [start]
    while waiting:
        new = set(neighbours(waiting.pop())) - found
        found |= new
        waiting += new
    return frozenset(found)


def parents_first(tables: Sequence[T], parents: Callable[[T], Iterable[T]]) -> list[list[T]]:
    """Sort tables into groups so that each group comes after the groups that it references.

    The tables of a cycle form one group, and any other table is a group of its own. This works because the tables of
    one cycle have the same ancestors, and a child outside of the cycle has more.
    """
    groups: dict[frozenset[T], list[T]] = {}
    for table in tables:
        groups.setdefault(reachable(table, parents), []).append(table)
    return [groups[ancestors] for ancestors in sorted(groups, key=len)]
