"""Reads the cases in cases/*.toml, plays one, and compares the result with its hand-written expectation."""

from __future__ import annotations

import tomllib
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path

import psycopg
import pytest

from tests.support.undo.engine import Choice, Report
from threefold.kernel.errors import ThreefoldError

_WRITES = ("updated_back", "inserted_back", "removed")
_TABLES = """SELECT oid::regclass::text, CASE relkind WHEN 'r' THEN 'ONLY' ELSE '' END FROM pg_class
    WHERE oid >= 16384 AND relkind IN ('r', 'p') AND NOT relispartition AND relpersistence = 'p'"""
_SCHEMAS = "SELECT oid::regnamespace::text FROM pg_namespace WHERE nspname !~ '^(pg_|information_schema)'"


@dataclass(frozen=True)
class Case:
    """``before``, ``wrong``, ``later``: the SQL of the correct data, the wrong transaction and the newer work.

    ``rows``: table → its rows at the end, as PostgreSQL writes them without parentheses, separated by " | ". A table
    that is neither here nor in ``unchecked`` must be as it was before the wrong transaction.
    ``counts``: table → all numbers of the report that are not 0. ``true``: conditions that hold at the end.
    ``left_out``: table → the changes and keys of the rows that the report names as left out.
    ``error``: the undo fails with this message, and changes nothing. ``note``: the report has this text.
    ``limit``: the documented limit because of which the engine does not meet the expectation.
    ``database``: options of CREATE DATABASE. ``settings``: of that database.

    In a file, ``uses`` names entries of its section ``shared``, which run ahead of ``before``.
    """

    name: str
    before: str
    wrong: str
    counts: Mapping[str, str] = field(default_factory=dict)
    later: str = ""
    choice: Choice = field(default_factory=Choice)
    rows: Mapping[str, str] = field(default_factory=dict)
    unchecked: Sequence[str] = ()
    true: Sequence[str] = ()
    left_out: Mapping[str, str] | None = None
    error: str = ""
    note: str = ""
    limit: str = ""
    min_major: int = 15
    database: str = ""
    settings: Sequence[str] = ()


def read_cases(*files: str) -> list[Case]:
    cases = []
    for file in files:
        sections = tomllib.loads((Path(__file__).parent / "cases" / f"{file}.toml").read_text(encoding="utf-8"))
        shared = sections.pop("shared", {})
        for name, fields in sections.items():
            before = ";".join([*(shared[each] for each in fields.pop("uses", ())), fields.pop("before", "")])
            cases.append(Case(name, before, choice=Choice(**fields.pop("choice", {})), **fields))
    return cases


def empty_database(client: psycopg.Connection) -> None:
    schemas = ", ".join(name for (name,) in client.execute(_SCHEMAS))
    client.execute(f"RESET ALL; DROP SCHEMA {schemas} CASCADE; CREATE SCHEMA public")


def create_database(client: psycopg.Connection, case: Case) -> None:
    client.execute(f"CREATE DATABASE {case.name} TEMPLATE template0 {case.database}")
    for setting in case.settings:
        client.execute(f"ALTER DATABASE {case.name} SET {setting}")


def all_rows(client: psycopg.Connection) -> dict[str, list[str]]:
    """Values are read as bytes, because a SQL_ASCII database can hold invalid text."""
    encoding = "SQL_ASCII" if client.info.parameter_status("server_encoding") == "SQL_ASCII" else "UTF8"
    rows = {}
    for table, only in client.execute(_TABLES).fetchall():
        found = client.execute(f"SELECT convert_to(ROW(r.*)::text, '{encoding}') FROM {only} {table} r")
        rows[table] = sorted(row[1:-1].decode(errors="backslashreplace") for (row,) in found)
    return rows


def counts_of(report: Report) -> dict[str, set[str]]:
    counts = {
        table["table"].removeprefix("public."): {f"{k}={v}" for k, v in table.items() if isinstance(v, int) and v}
        for table in report["tables"]
    }
    return {table: numbers for table, numbers in counts.items() if numbers}


async def play(engine, case: Case) -> None:
    """``engine``: an `Engine` or a `WholeCommand`."""
    client = engine.client
    empty_database(client)
    client.execute(case.before)
    engine.schema_changed()
    original = all_rows(client)
    async with engine.recording(case.choice):
        with client.transaction():
            client.execute(case.wrong)
    client.execute(case.later)
    if any(word in case.later for word in ("ALTER", "CREATE", "DROP", "CLUSTER")):
        engine.schema_changed()

    damaged = all_rows(client)
    if case.error:
        with pytest.raises(ThreefoldError, match=case.error):
            await engine.write(case.choice)
        _expect("rows after the error", all_rows(client), damaged)
        return
    preview = await engine.write(case.choice, apply=False)
    _expect("rows after the preview", all_rows(client), damaged)
    report = await engine.write(case.choice)
    result = all_rows(client)
    expected = original | {table: sorted(filter(None, rows.split(" | "))) for table, rows in case.rows.items()}
    checked = {*result, *case.rows} - set(case.unchecked)
    _expect("rows", {t: result[t] for t in checked}, {t: expected[t] for t in checked})
    for condition in case.true:
        assert client.execute(f"SELECT {condition}").fetchall() == [(True,)], f"not true: {condition}"
    _expect("counts", counts_of(report), {table: set(numbers.split()) for table, numbers in case.counts.items()})
    _expect("counts of the preview", counts_of(preview), counts_of(report))
    if case.left_out is not None:
        named = {
            each["table"].removeprefix("public."): ", ".join(
                f"{row['change']} {row['key']}" for row in each["examples"]
            )
            for each in report["left_out"]
        }
        _expect("rows left out", named, case.left_out)
    assert case.note in " ".join(report["notes"]), f"notes: {report['notes']}"

    again = await engine.write(case.choice)
    _expect("rows after a second run", all_rows(client), result)
    written = sum(table[name] for table in again["tables"] for name in _WRITES)
    assert not written, f"a second run writes: {counts_of(again)}"


def _expect(what: str, found: Mapping[str, object], expected: Mapping[str, object]) -> None:
    differences = [
        f"{table} has {found.get(table)!s:.600}, expected {expected.get(table)!s:.600}"
        for table in sorted({*found, *expected})
        if found.get(table) != expected.get(table)
    ]
    assert not differences, f"{what}: {'; '.join(differences)}"
