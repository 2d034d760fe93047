"""Random transactions that renumber, delete and create rows with few distinct keys, so that keys change their rows.

Each row has a ``tag`` that no statement changes. After an undo, a row references the parent that it had before the
transaction, or the one that it had before the undo. Without newer work, an undo that reports no skipped row gives the
original rows.
"""

from __future__ import annotations

from contextlib import suppress
from random import Random

import psycopg

from tests.support.invariant import check_invariant
from tests.support.undo.engine import Choice, Engine
from tests.support.undo.schema_cases import counts_of

_ACTIONS = [
    "ON UPDATE CASCADE ON DELETE CASCADE",
    "ON UPDATE CASCADE ON DELETE CASCADE",
    "ON UPDATE CASCADE DEFERRABLE INITIALLY DEFERRED",
    "DEFERRABLE INITIALLY DEFERRED",
    "ON UPDATE SET NULL ON DELETE CASCADE",
]
_TAG = "tag serial"
_SCHEMA = f"""CREATE SCHEMA keys_{{0}}; SET search_path = keys_{{0}};
    CREATE TABLE books (id int PRIMARY KEY, sequel int REFERENCES books {{1}}, {_TAG});
    CREATE TABLE pages (book int REFERENCES books {{1}}, n int, a text, {_TAG}, PRIMARY KEY (book, n));
    CREATE TABLE marks (id int PRIMARY KEY, book int, n int, {_TAG}, FOREIGN KEY (book, n) REFERENCES pages {{1}});
    CREATE TABLE loans (id int PRIMARY KEY, book int REFERENCES books {{1}}, {_TAG});
    CREATE TABLE stars (book int REFERENCES books {{1}}, {_TAG}); RESET search_path"""
# table → (its key, its parent, the condition that joins them)
_TABLES = {
    "books": ("c.id", "books", "p.id = c.sequel"),
    "pages": ("c.book, c.n", "books", "p.id = c.book"),
    "marks": ("c.id", "pages", "(p.book, p.n) = (c.book, c.n)"),
    "loans": ("c.id", "books", "p.id = c.book"),
    "stars": ("c.tag", "books", "p.id = c.book"),
}
_ROWS = """DELETE FROM marks; DELETE FROM pages; DELETE FROM loans; DELETE FROM stars; DELETE FROM books;
    INSERT INTO books VALUES (1, NULL), (2, NULL), (3, 1); INSERT INTO stars VALUES (1), (2);
    INSERT INTO pages VALUES (1, 1, 'a1'), (1, 2, 'a2'), (2, 1, 'b1'), (3, 3, 'c3');
    INSERT INTO marks VALUES (1, 1, 1), (2, 2, 1); INSERT INTO loans VALUES (1, 1), (2, 2), (3, 2)"""
_MOVES = [
    "UPDATE books SET id = {0} WHERE id = {1}",
    "UPDATE books SET id = -id WHERE id IN ({0}, {1}); UPDATE books SET id = {0} + {1} + id WHERE id < 0",
    "UPDATE books SET id = -id; UPDATE books SET id = 1 - id",
    "DELETE FROM books WHERE id = {0}; UPDATE books SET id = {0} WHERE id = {1}",
    "UPDATE pages SET n = {0} WHERE n = {1}",
    "UPDATE pages SET book = {0} WHERE book = {1}",
]
_EDITS = [
    "DELETE FROM books WHERE id = {0}",
    "INSERT INTO books VALUES ({0})",
    "UPDATE books SET sequel = {0} WHERE id = {1}",
    "UPDATE pages SET a = a || '!' WHERE book = {0}",
    "DELETE FROM pages WHERE n = {0}",
    "INSERT INTO pages VALUES ({0}, {1}, 'new'), ({1}, 1, 'new') ON CONFLICT DO NOTHING",
    "UPDATE marks SET book = {0} WHERE book = {1}",
    "UPDATE loans SET book = {0} WHERE id = {1}",
    "UPDATE loans SET book = {0} + {1} - book WHERE book IN ({0}, {1})",
    "DELETE FROM loans WHERE id = {0}",
    "INSERT INTO loans VALUES ({0} + 3, {1})",
    "UPDATE stars SET book = {0} WHERE book = {1}",
]
_SKIPPED = ("kept_newer", "key_taken", "parent_gone", "rejected")

State = dict[str, dict[int, tuple]]  # table → tag → (key, the parent's tag, all values)


def create_key_schemas(client: psycopg.Connection) -> None:
    for number, actions in enumerate(_ACTIONS):
        client.execute(_SCHEMA.format(number, actions))


def _read(client: psycopg.Connection) -> State:
    query = "SELECT c.tag, ROW({1})::text, p.tag, c::text FROM {0} c LEFT JOIN {2} p ON {3}"
    return {
        table: {tag: tuple(rest) for tag, *rest in client.execute(query.format(table, *shape))}
        for table, shape in _TABLES.items()
    }


def _values(rows: dict[int, tuple]) -> set[str]:
    return {row[2] for row in rows.values()}


def _commit(client: psycopg.Connection, random: Random, pools: list[list[str]]) -> list[str]:
    """Commits one statement of each pool, each of which changes a row. Returns them."""
    while True:
        log: list[str] = []
        with suppress(psycopg.IntegrityError), client.transaction():
            for _ in range(100):
                statement = random.choice(pools[len(log)]).format(*random.sample(range(1, 5), 2))
                with suppress(psycopg.IntegrityError), client.transaction():
                    log += [statement] * bool(client.execute(statement).rowcount)
                if len(log) == len(pools):
                    break
            client.execute("SET CONSTRAINTS ALL IMMEDIATE")
            return log


def _strays(original: State, after: State, later: State, live: State, result: State) -> list[str]:
    """The rows under a parent that they never had. A created row with a deleted row's key counts as that row."""

    def same(table: str, tag: int | None) -> int | None:
        deleted = {row[0]: old for old, row in original[table].items() if old not in after[table]}
        if tag in original[table] or tag is None:
            return tag
        if tag not in after[table]:
            deleted |= {row[0]: old for old, row in after[table].items() if old not in later[table]}
        return deleted.get((after[table].get(tag) or later[table][tag])[0], tag)

    strays = []
    for table, (_, parent, _) in _TABLES.items():
        had = {
            (same(table, tag), same(parent, row[1])) for each in (original, live) for tag, row in each[table].items()
        }
        for tag, row in result[table].items():
            if (same(table, tag), same(parent, row[1])) not in had:
                strays.append(f"{table} {row[2]}")
    return strays


async def play_key_changes(engine: Engine, seed: int) -> bool | None:
    """Returns whether the original rows are back; None if they need not be. Raises InvariantViolation."""
    random, client, schema = Random(seed), engine.client, f"keys_{seed % len(_ACTIONS)}"
    client.execute(f"SET search_path = {schema}; {_ROWS}")
    original = _read(client)
    async with engine.recording():
        pools = [_MOVES, *[_MOVES + _EDITS] * random.randint(1, 3)]
        log = _commit(client, random, random.sample(pools, len(pools)))
    after = _read(client)
    later = _commit(client, random, [_EDITS] * 2) if random.random() < 0.3 else []
    newest = _read(client)
    changed = [f"{schema}.{table}" for table in _TABLES if _values(after[table]) != _values(original[table])]
    choice = Choice(random.choice(changed) if changed and random.random() < 0.2 else None, (), random.random() < 0.8)
    story = f"seed {seed}: {'; '.join(log)}, later {later}, {choice}"
    for run in ("first", "second"):
        live = _read(client)
        report = await engine.write(choice)
        result = _read(client)
        strays = _strays(original, after, newest, live, result)
        check_invariant(not strays, f"{story}: the {run} undo puts {strays} under another parent: {counts_of(report)}")
        if run == "first":
            exact, reported = result == original, any(each[name] for each in report["tables"] for name in _SKIPPED)
    client.execute("RESET search_path")
    if later or choice != Choice(remove_created=True):
        return None
    check_invariant(exact or reported, f"{story} ends as {live} without a skipped row")
    check_invariant(not exact or result == original, f"{story}: the second undo gives {result}")
    return exact
