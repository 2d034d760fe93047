"""Random transactions that renumber, delete and create rows with few distinct keys, so that keys change their rows.

There is no newer work. So an undo that removes created rows and reports no skipped row must give the original rows.
"""

from __future__ import annotations

from contextlib import suppress
from random import Random

import psycopg
from tests.invariant import check_invariant
from tests.records.engine import Choice, Engine
from tests.records.history_schemas import Schema, Shape
from tests.records.schema_cases import counts_of

_CASCADE = "ON UPDATE CASCADE ON DELETE CASCADE"
KEY_SCHEMA = Schema(
    "key_changes",
    f"""CREATE TABLE books (id int PRIMARY KEY, a text);
    CREATE TABLE pages (book int REFERENCES books {_CASCADE}, n int, a text, PRIMARY KEY (book, n));
    CREATE TABLE loans (id int PRIMARY KEY, book int REFERENCES books {_CASCADE})""",
    *map(Shape, ("books", "pages", "loans")),
)
_ROWS = """TRUNCATE books CASCADE; INSERT INTO books VALUES (1, 'a'), (2, 'b'), (3, 'c');
    INSERT INTO pages VALUES (1, 1, 'a1'), (1, 2, 'a2'), (2, 1, 'b1'), (3, 3, 'c3');
    INSERT INTO loans VALUES (1, 1), (2, 2), (3, 2)"""
_STATEMENTS = [
    "UPDATE books SET id = {0} WHERE id = {1}",
    "UPDATE books SET id = -id WHERE id IN ({0}, {1}); UPDATE books SET id = {0} + {1} + id WHERE id < 0",
    "UPDATE books SET id = -id; UPDATE books SET id = 1 - id",
    "DELETE FROM books WHERE id = {0}",
    "INSERT INTO books VALUES ({0}, 'new')",
    "UPDATE pages SET n = {0} WHERE n = {1}",
    "UPDATE pages SET book = {0} WHERE book = {1}",
    "UPDATE pages SET a = a || '!' WHERE book = {0}",
    "DELETE FROM pages WHERE n = {0}",
    "INSERT INTO pages VALUES ({0}, {1}, 'new')",
    "UPDATE loans SET book = {0} WHERE id = {1}",
    "DELETE FROM loans WHERE id = {0}",
]
_SKIPPED = ("kept_newer", "key_taken", "parent_gone", "rejected")


async def play_key_changes(engine: Engine, seed: int) -> bool:
    """Returns whether the original rows are back. Raises InvariantViolation if the report hides a difference."""
    random, client, log = Random(seed), engine.client, []
    client.execute(_ROWS)
    original = KEY_SCHEMA.read(client)
    async with engine.recording():
        with client.transaction():
            while len(log) < 2 + seed % 3 or KEY_SCHEMA.read(client) == original:
                statement = random.choice(_STATEMENTS).format(*random.sample(range(1, 5), 2))
                with suppress(psycopg.IntegrityError), client.transaction():
                    log += [statement] * bool(client.execute(statement).rowcount)
    report = await engine.write(Choice(remove_created=True))
    result = KEY_SCHEMA.read(client)
    wrong = {name: [tuple(row.values()) for row in rows] for name, rows in result.items() if rows != original[name]}
    reported = any(table[outcome] for table in report["tables"] for outcome in _SKIPPED)
    if any("gave keys of" in note for note in report["notes"]):
        # A documented limit: a reference that was assigned the row which now has its old key looks unchanged.
        reported |= all(
            any(each.startswith((f"UPDATE {name} SET book", f"INSERT INTO {name}")) for each in log) for name in wrong
        )
    check_invariant(reported or not wrong, f"seed {seed}: {'; '.join(log)} ends as {wrong} with {counts_of(report)}")
    return not wrong
