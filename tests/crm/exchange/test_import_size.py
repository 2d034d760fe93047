"""A large import shows its progress while it runs, and needs no more memory than a small one."""

from __future__ import annotations

import re
import statistics
import time
from pathlib import Path
from typing import Any

import pytest

from tests.support.crm.api_world import Api, api
from tests.support.crm.import_files import large_export
from tests.support.waiting import next_poll
from threefold_crm.exchange import csv_reading


def peak_mb(env: Api) -> float:
    assert env.process is not None
    found = re.search(r"VmHWM:\s+(\d+) kB", Path(f"/proc/{env.process.pid}/status").read_text())
    assert found is not None
    return int(found[1]) / 1000


async def _follow(env: Api, path: str, until: str) -> tuple[dict[str, Any], set[tuple[str, int]], float]:
    """Poll an import. Returns its last state, the progress that was seen, and the median time of a response."""
    seen, waits = set(), []
    while True:
        started = time.monotonic()
        row = (await env.ask("GET", path)).json()
        waits.append(time.monotonic() - started)
        seen.add((row["phase"], row["done"]))
        assert row["status"] != "failed", row["faults"]
        if row[until]:
            return row, seen, statistics.median(waits)
        await next_poll(0.5)


async def import_and_undo(env: Api, rows: int) -> None:
    file, started = large_export(rows), time.monotonic()
    env.people["employee"].timeout = 900
    assert env.process is not None
    Path(f"/proc/{env.process.pid}/clear_refs").write_text("5")  # resets the peak, which hashing passwords has raised
    headers = {"Content-Type": "text/csv"}
    checked = await env.ask("POST", "/imports/contacts", raw=file, headers=headers, dry_run="true", bad_rows="skip")
    assert (checked.status, checked.json()["faulty"]) == (201, rows // 1000), checked.body[:500]
    print(f"{rows} rows, {len(file) / 1e6:.0f} MB: checked in {time.monotonic() - started:.0f} s, {peak_mb(env)} MB")
    path, started = f"/imports/{checked.json()['id']}", time.monotonic()
    assert (await env.ask("POST", f"{path}/run")).status == 202
    done, seen, wait = await _follow(env, path, "finished_at")
    print(f"imported in {time.monotonic() - started:.0f} s, {peak_mb(env)} MB, responses in {wait * 1000:.0f} ms")
    assert (done["created"], done["accounts_created"]) == (rows - rows // 1000, rows // 20)
    assert any(phase == "writing" and 0 < many < rows for phase, many in seen), "no response during the import"
    started = time.monotonic()
    assert (await env.ask("POST", f"{path}/undo")).status in (200, 202)
    undone, _, _ = await _follow(env, path, "undone_at")
    print(f"undone in {time.monotonic() - started:.0f} s, {peak_mb(env)} MB")
    assert undone["undo"]["deleted"] == done["created"] + done["accounts_created"]
    assert undone["undo"]["opt_outs_removed"] == rows // 50


@pytest.mark.slow
async def test_memory_does_not_grow_with_the_file() -> None:
    async with api() as env:
        await import_and_undo(env, csv_reading.MAX_ROWS // 10)
        small = peak_mb(env)
        await import_and_undo(env, csv_reading.MAX_ROWS)
        assert peak_mb(env) < small + 25
