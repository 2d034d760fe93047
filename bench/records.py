"""Measures `threefold records`: the past copy, further questions, a large undo, and reading the log.

    python -m bench.records

The peers, in the same run: `threefold recover` to the same moment, which is the first step of a repair by hand, and the
wrong UPDATE itself, which writes the same rows.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import os
import shutil
import time
from pathlib import Path
from typing import Any
from unittest.mock import patch

from psycopg.conninfo import make_conninfo

from bench import child
from bench.machine import machine
from bench.records_log import measure_log_reading
from bench.rig import Rig
from threefold.features.undo.records_results import Author, RestoreRequest, UndoRequest
from threefold.features.undo.undo_wiring import open_records
from threefold.kernel.output.progress import NoProgress
from threefold.postgres.server.process import Server
from threefold.protect.components import open_parts
from threefold.settings.sections.sections import load

_ORDER_BYTES = 440  # with its index entries
_CUSTOMER_BYTES = 170
_SCHEMA = """
CREATE TABLE customers (id int PRIMARY KEY, name text, email text, phone text, city text, updated_at timestamptz);
INSERT INTO customers SELECT n, 'customer ' || n, md5(n::text) || '@example.org', '+49 40 ' || n, 'city ' || n % 900,
    now() FROM generate_series(1, {customers}) n;
CREATE TABLE orders AS SELECT n AS id, 1 + n % {customers} AS customer,
    sha512(int4send(n))::text || sha512(int4send(-n))::text || repeat('note ', 22) AS note
    FROM generate_series(1, {orders}) n;
ALTER TABLE orders ADD PRIMARY KEY (id), ADD FOREIGN KEY (customer) REFERENCES customers ON DELETE CASCADE;
CREATE INDEX ON orders (customer);
CREATE FUNCTION stamp() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN NEW.updated_at := now(); RETURN NEW; END';
CREATE TRIGGER stamp BEFORE UPDATE ON customers FOR EACH ROW EXECUTE FUNCTION stamp()
"""


def measure(megabytes: int, rows: int, folder: Path | None) -> dict[str, Any]:
    with Rig(folder) as rig:
        orders = max((megabytes * 10**6 - rows * _CUSTOMER_BYTES) // _ORDER_BYTES, rows)
        rig.sql(_SCHEMA.format(customers=rows + 2, orders=orders))
        rig.sql("VACUUM ANALYZE")
        rig.sql("CHECKPOINT")
        with rig.ours():
            rig.json("snapshot")
            size = rig.sql("SELECT pg_database_size(current_database())")[0][0]
            own = {
                "THREEFOLD_RECORDS__DSN": make_conninfo(**rig.conninfo),
                "THREEFOLD_RECORDS__WORK_DIR": str(rig.base),
            }
            with patch.dict(os.environ, own):
                return {"database_mb": round(size / 1e6), **_one_customer(rig, rows), **_mass_update(rig, rows)}


def _commit(rig: Rig, statement: str) -> int:
    with rig.connect() as connection, connection.transaction():
        connection.execute(statement)
        return int(connection.execute("SELECT pg_current_xact_id()::text").fetchone()[0])


def _command(rig: Rig, *arguments: str) -> child.ProcessResult:
    return child.run(rig.threefold(*arguments, "--json", "--config", str(rig.config)))


def _one_customer(rig: Rig, rows: int) -> dict[str, Any]:
    moment = rig.sql("SELECT clock_timestamp()")[0][0]
    wrong = _commit(rig, f"DELETE FROM customers WHERE id > {rows}")
    into = rig.base / "recovered"
    recovery = _command(
        rig, "recover", "--to", moment.isoformat(), "--into", str(into), "--start", "--port", str(_recovery_port(rig))
    )
    asyncio.run(Server(rig.binaries, into, 0).stop("immediate"))
    shutil.rmtree(into)
    preview = _command(rig, "records", "undo", str(wrong))
    return {
        "recover_s": round(recovery.seconds, 2),
        "first_preview_s": round(preview.seconds, 2),
        "first_preview_to_recover": round(preview.seconds / recovery.seconds, 2),
        "questions_s": asyncio.run(_questions(rig, moment, wrong, str(rows + 1))),
    }


def _recovery_port(rig: Rig) -> int:
    return int(rig.home.settings.recovery.listen.rpartition(":")[2])


async def _questions(rig: Rig, moment, wrong: int, key: str) -> dict[str, float]:
    """In one process, as `records serve` asks them. The first one includes the past copy."""
    silent, author, seconds = NoProgress(), Author("benchmark"), {}

    async def timed(name, question):
        began = time.monotonic()
        answer = await question
        seconds[name] = round(time.monotonic() - began, 2)
        return answer

    async with open_parts(load(rig.config)) as parts, open_records(parts) as records:
        assert (await timed("first_find", records.find(silent, f"customer {key}", moment, "customers"))).rows
        assert (await timed("find_in_one_table", records.find(silent, f"customer {key}", moment, "customers"))).rows
        assert (await timed("find_in_all_tables", records.find(silent, f"customer {key}", moment))).rows
        restore = RestoreRequest("customers", (key,), moment, apply=True)
        assert (await timed("restore", records.restore(silent, restore, author))).rows_written > 1
        assert (await timed("undo", records.undo(silent, UndoRequest(wrong, apply=True), author))).rows_written > 1
    return seconds


def _mass_update(rig: Rig, rows: int) -> dict[str, Any]:
    began = time.monotonic()
    wrong = _commit(rig, f"UPDATE customers SET phone = '', city = 'x' WHERE id <= {rows}")
    update_s = time.monotonic() - began
    rig.sql("UPDATE customers SET phone = 'newer' WHERE id <= 100")
    undo = _command(rig, "records", "undo", str(wrong), "--apply")
    assert rig.sql("SELECT count(*) FROM customers WHERE phone <> '+49 40 ' || id OR city = 'x'") == [(100,)]
    return {
        "rows": rows,
        "update_s": round(update_s, 2),
        "undo_s": round(undo.seconds, 2),
        "undo_to_update": round(undo.seconds / update_s, 1),
        "undo_peak_mb": round(undo.peak_mb),
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--megabytes", type=int, default=1000, help="the size of the database")
    parser.add_argument("--rows", type=int, default=200_000, help="the rows of the wrong UPDATE")
    parser.add_argument("--log-gigabytes", type=float, default=10, help="the log that `changes` reads; 0 skips it")
    parser.add_argument("--folder", type=Path, help="the folder for the database and the stores")
    options = parser.parse_args()
    found = {"machine": machine(), **measure(options.megabytes, options.rows, options.folder)}
    if options.log_gigabytes:
        found["changes"] = measure_log_reading(options.log_gigabytes, options.folder)
    print(json.dumps(found, indent=2))


if __name__ == "__main__":
    main()
