"""Measures `threefold records changes` over a large log, and pg_waldump over the same WAL.

    python -m bench.records_log --gigabytes 10

The WAL is real: rounds of small transactions like pgbench's, a bulk update, a vacuum and a checkpoint. The command's
time includes its start, and fetching, decrypting and decompressing the log. pg_waldump reads plain local files.
"""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import time
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

from bench.machine import machine
from bench.rig import Rig
from threefold.kernel.lsn import Lsn
from threefold.postgres.wal import heap_counts
from threefold.postgres.wal import readers as wal_readers
from threefold.postgres.wal.layout import SEGMENT_BYTES_DEFAULT, segment_name

_SMALL_PER_ROUND = 40_000
_BULK_ROWS = 100_000
_PARSED_SEGMENTS = 12
_SCHEMA = f"""
CREATE TABLE accounts (id int PRIMARY KEY, balance int, note text);
INSERT INTO accounts SELECT i, 0, md5(i::text) || repeat(' ', 60) FROM generate_series(1, {_BULK_ROWS}) i;
CREATE TABLE history (account int, delta int, at timestamptz);
CREATE PROCEDURE transfers(number int) LANGUAGE plpgsql AS $$
DECLARE account int;
BEGIN
  SET synchronous_commit = off;
  FOR i IN 1..number LOOP
    account := 1 + floor(random() * {_BULK_ROWS});
    UPDATE accounts SET balance = balance + i % 100 WHERE id = account;
    UPDATE accounts SET balance = balance - i % 100 WHERE id = {_BULK_ROWS} + 1 - account;
    INSERT INTO history VALUES (account, i % 100, now());
    COMMIT;
  END LOOP;
END $$
"""


def measure_log_reading(gigabytes: float = 10, folder: Path | None = None) -> dict[str, Any]:
    """Needs about twice the log's size on disk, and removes it afterwards."""
    settings = {"wal_keep_size": f"{int(gigabytes) + 2}GB"}
    with Rig(folder, settings=settings) as rig, rig.ours():
        rig.sql(_SCHEMA)
        rig.sql("CHECKPOINT")
        since, start = datetime.now(UTC), _position(rig)
        rounds = []
        while (end := _position(rig)) - start < gigabytes * 1e9:
            rounds.append((datetime.now(UTC), end))
            _write_round(rig)
        whole = _changes(rig, since, end - start)
        assert whole["transactions"] == len(rounds) * (_SMALL_PER_ROUND + 1), whole
        return {
            "whole_log": whole,
            "last_round": _changes(rig, rounds[-1][0], end - rounds[-1][1]),
            "pg_waldump": _waldump(rig, start, end),
            "compiled": wal_readers.COMPILED,
            "parser_mb_per_s": _parser_rate(rig, wal_readers.ChangeCounter(0), start, end),
            "python_parser_mb_per_s": _parser_rate(rig, heap_counts.ChangeCounter(0), start, end),
        }


def _position(rig: Rig) -> Lsn:
    return Lsn.parse(str(rig.sql("SELECT pg_current_wal_flush_lsn()::text")[0][0]))


def _write_round(rig: Rig) -> None:
    rig.sql(f"CALL transfers({_SMALL_PER_ROUND})")
    rig.sql("UPDATE accounts SET balance = balance + 1")
    rig.sql("VACUUM accounts")
    rig.sql("CHECKPOINT")


def _timed(command: list[str], size: int) -> tuple[dict[str, Any], bytes]:
    began = time.monotonic()
    with subprocess.Popen(command, stdout=subprocess.PIPE) as process:
        output = process.stdout.read()
        _, status, usage = os.wait4(process.pid, 0)
    seconds = time.monotonic() - began
    assert status == 0, output[-2000:]
    cpu = usage.ru_utime + usage.ru_stime
    figures = {
        "wal_mb": size / 1e6,
        "seconds": seconds,
        "cpu_seconds": cpu,
        "mb_per_s": size / 1e6 / seconds,
        "peak_memory_mb": usage.ru_maxrss * 1024 / 1e6,
    }
    return {name: round(value, 1) for name, value in figures.items()}, output


def _changes(rig: Rig, since: datetime, size: int) -> dict[str, Any]:
    options = ["--since", since.isoformat(), "--database", "postgres", "--json", "--config", str(rig.config)]
    figures, output = _timed(rig.threefold("records", "changes", *options), size)
    result = json.loads(output.splitlines()[-1])
    assert result["transactions"][0]["rows"] == _BULK_ROWS, result
    return figures | {"transactions": result["total"], "read_mb": round(result["bytes_read"] / 1e6, 1)}


def _waldump(rig: Rig, start: Lsn, end: Lsn) -> dict[str, Any]:
    """``--stats`` is its fastest mode that counts records."""
    options = ["--stats", "--path", str(rig.home.primary / "pg_wal"), "--start", str(start), "--end", str(end)]
    figures, _ = _timed([rig.program("pg_waldump"), *options], end - start)
    del figures["peak_memory_mb"]  # a small child reports the memory of the process that started it
    return figures


def _parser_rate(rig: Rig, counter: heap_counts.ChangeCounter, start: Lsn, end: Lsn) -> int:
    """MB for each second of processor time, from memory."""
    size = SEGMENT_BYTES_DEFAULT
    numbers = range(start // size + 1, end // size)[:_PARSED_SEGMENTS]
    data = b"".join((rig.home.primary / "pg_wal" / segment_name(1, each, size)).read_bytes() for each in numbers)
    counter.seek(numbers[0] * size, size)
    began = time.process_time()
    for at in range(0, len(data), 2**20):
        counter.feed(data[at : at + 2**20])
        counter.take()
    return round(len(data) / 1e6 / (time.process_time() - began))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--gigabytes", type=float, default=10, help="the size of the log")
    parser.add_argument("--folder", type=Path, help="the folder for the database and the stores")
    options = parser.parse_args()
    print(json.dumps({"machine": machine(), **measure_log_reading(options.gigabytes, options.folder)}, indent=2))


if __name__ == "__main__":
    main()
