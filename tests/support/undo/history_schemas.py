"""The schemas of the random histories: their SQL, and a description that does not come from the engine's catalog."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

Row = dict[str, Any]
State = dict[str, list[Row]]  # table → rows


@dataclass(frozen=True)
class Shape:
    """A table. ``values``: its free text columns. ``references``: columns → the table whose key they hold.

    ``moves``: the key has a column ``zone`` that updates change, so only ``id`` identifies a row over time.
    ``counters``: column → the table whose referencing rows a trigger counts. ``stamp``: a trigger increments it.
    """

    name: str
    key: tuple[str, ...] = ("id",)
    values: tuple[str, ...] = ("a", "b")
    unique: tuple[str, ...] = ()
    references: Mapping[tuple[str, ...], str] = field(default_factory=dict)
    moves: bool = False
    counters: Mapping[str, str] = field(default_factory=dict)
    stamp: str = ""

    def key_of(self, row: Row) -> tuple:
        return values_of(row, self.key)

    def identity_of(self, row: Row) -> tuple:
        return (row["id"],) if self.moves else self.key_of(row)

    def own(self, row: Row) -> Row:
        """The row without the columns that triggers write."""
        return {name: value for name, value in row.items() if name not in self.counters and name != self.stamp}


class Schema:
    """``shapes``: parents first."""

    def __init__(self, name: str, sql: str, *shapes: Shape) -> None:
        self.name = name
        self.sql = sql
        self.shapes = {shape.name: shape for shape in shapes}

    def read(self, client) -> State:
        """All rows, in one snapshot."""
        tables = ", ".join(f"(SELECT coalesce(json_agg(r ORDER BY r), '[]') FROM {name} r)" for name in self.shapes)
        return dict(zip(self.shapes, client.execute(f"SELECT {tables}").fetchone(), strict=True))


def values_of(row: Row, columns: tuple[str, ...]) -> tuple:
    return tuple(row[name] for name in columns)


def _counter(child: str, parent: str) -> str:
    return f"""
        CREATE FUNCTION count_{child}() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
            UPDATE {parent} SET children = children - 1 WHERE id = OLD.up;
            UPDATE {parent} SET children = children + 1 WHERE id = NEW.up;
            RETURN NULL;
        END $$;
        CREATE TRIGGER counter AFTER INSERT OR UPDATE OF up OR DELETE ON {child}
            FOR EACH ROW EXECUTE FUNCTION count_{child}();"""


_BASE = "id int PRIMARY KEY, a text, b text"
_UP = ("up",)

SCHEMAS = [
    Schema(
        "cascades",
        f"""CREATE TABLE shops ({_BASE}, u text UNIQUE);
        CREATE TABLE orders ({_BASE}, up int NOT NULL REFERENCES shops ON DELETE CASCADE);
        CREATE TABLE items ({_BASE}, up int REFERENCES orders ON DELETE CASCADE,
                            shop int REFERENCES shops ON DELETE SET NULL)""",
        Shape("shops", unique=("u",)),
        Shape("orders", references={_UP: "shops"}),
        Shape("items", references={_UP: "orders", ("shop",): "shops"}),
    ),
    Schema(
        "cycles",
        f"""CREATE TABLE teams ({_BASE}, lead int);
        CREATE TABLE people ({_BASE}, u text UNIQUE, up int REFERENCES teams ON DELETE CASCADE,
                             boss int REFERENCES people ON DELETE CASCADE);
        ALTER TABLE teams ADD FOREIGN KEY (lead) REFERENCES people ON DELETE SET NULL""",
        Shape("teams", references={("lead",): "people"}),
        Shape("people", unique=("u",), references={_UP: "teams", ("boss",): "people"}),
    ),
    Schema(
        "unique_values",
        f"CREATE TABLE logins ({_BASE}, u text NOT NULL UNIQUE, v text UNIQUE, up int REFERENCES logins)",
        Shape("logins", unique=("u", "v"), references={_UP: "logins"}),
    ),
    Schema(
        "composite_keys",
        """CREATE TABLE parts (id int, a text, b text, zone text, PRIMARY KEY (zone, id));
        CREATE TABLE prices (id int, a text, b text, zone text, part int, PRIMARY KEY (part, zone, id),
                             FOREIGN KEY (zone, part) REFERENCES parts ON DELETE CASCADE)""",
        Shape("parts", key=("zone", "id")),
        Shape("prices", key=("part", "zone", "id"), references={("zone", "part"): "parts"}),
    ),
    Schema(
        "partitions",
        f"""CREATE TABLE senders ({_BASE});
        CREATE TABLE parcels (id int, zone text, a text, b text, up int REFERENCES senders ON DELETE CASCADE,
                              PRIMARY KEY (id, zone)) PARTITION BY LIST (zone);
        CREATE TABLE parcels_north PARTITION OF parcels FOR VALUES IN ('north');
        CREATE TABLE parcels_rest (up int, b text, a text, zone text NOT NULL, id int NOT NULL);
        ALTER TABLE parcels ATTACH PARTITION parcels_rest DEFAULT""",
        Shape("senders"),
        Shape("parcels", key=("id", "zone"), references={_UP: "senders"}, moves=True),
    ),
    Schema(
        "keyless",
        f"CREATE TABLE photos ({_BASE}); CREATE TABLE tags (a text, up int REFERENCES photos ON DELETE CASCADE)",
        Shape("photos"),
        Shape("tags", key=(), values=("a",), references={_UP: "photos"}),
    ),
    Schema(
        "counters",
        f"""CREATE TABLE forums ({_BASE}, children int NOT NULL DEFAULT 0);
        CREATE TABLE topics ({_BASE}, children int NOT NULL DEFAULT 0, up int REFERENCES forums ON DELETE SET NULL,
                             version int NOT NULL DEFAULT 0);
        CREATE TABLE posts ({_BASE}, u text UNIQUE, up int REFERENCES topics ON DELETE CASCADE);
        {_counter("topics", "forums")} {_counter("posts", "topics")}
        CREATE FUNCTION stamp() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
            NEW.version = OLD.version + 1; RETURN NEW;
        END $$;
        CREATE TRIGGER stamp BEFORE UPDATE ON topics FOR EACH ROW EXECUTE FUNCTION stamp()""",
        Shape("forums", counters={"children": "topics"}),
        Shape("topics", references={_UP: "forums"}, counters={"children": "posts"}, stamp="version"),
        Shape("posts", unique=("u",), references={_UP: "topics"}),
    ),
]
