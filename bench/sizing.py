"""`python -m bench.sizing`: bandwidth, storage, memory and processor time for each GB of WAL.

Bytes sent are the bodies of the requests, as the DRaaS server counts them for `threefold cost`. Bytes stored are the
growth of a store's listing. Each workload is measured in a process of its own.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import re
import time
from collections.abc import Callable
from pathlib import Path
from typing import Final

from bench import backrest_data, commit
from bench.machine import machine
from bench.rig import STORES, Rig
from threefold.protect.components import open_parts
from threefold.storage.stores.store import ObjectStore, Page
from threefold.storage.traffic.traffic_recorder import read_record

_IMPORT: Final = "CREATE TABLE imported AS SELECT * FROM interactions"
_TRIM_S: Final = 5.0  # until the entries that segments cover are deleted


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.sizing", description="Measure the cost of a GB of WAL.")
    parser.add_argument("--megabytes", type=int, default=500, help="size of the import; default: 500")
    parser.add_argument("--seconds", type=float, default=90, help="length of the small commits; default: 90")
    parser.add_argument("--json", action="store_true", help="print only one JSON object to stdout")
    options = parser.parse_args()
    described = machine()
    with Rig() as rig:
        backrest_data.fill(rig, options.megabytes)
        commit.prepare(rig)
        _measure(rig, lambda: rig.sql("CHECKPOINT"))  # creates the log
        found = {
            "small commits": _measure(rig, lambda: commit.measure(rig, 8, options.seconds)),
            "import": _measure(rig, lambda: rig.sql(_IMPORT, backrest_data.DATABASE)),
        }
    if options.json:
        print(json.dumps({"machine": described, **found}))
        return
    print(f"| | {' | '.join(found)} |\n|---|--:|--:|")
    for row in found["import"]:
        print(f"| {row} | {' | '.join(f'{figures[row]:.2f}' for figures in found.values())} |")


def _measure(rig: Rig, workload: Callable[[], object]) -> dict[str, float]:
    before = asyncio.run(_totals(rig))
    with rig.ours():
        position, used = _wal_gb(rig), rig.cpu()["protect"]
        workload()
        written = _wal_gb(rig) - position
        time.sleep(_TRIM_S)
        used = rig.cpu()["protect"] - used
        status = Path(f"/proc/{rig.processes['protect'].pid}/status").read_text()
    after = asyncio.run(_totals(rig))
    return {
        "WAL written, GB": written,
        **{f"{name}, for each GB": (after[name] - before[name]) / written for name in after},
        "processor seconds, for each GB": used / written,
        "peak memory, MB": int(re.findall(r"VmHWM:\s*(\d+)", status)[0]) * 1024 / 1e6,
    }


def _wal_gb(rig: Rig) -> float:
    return float(str(rig.sql("SELECT pg_current_wal_insert_lsn() - '0/0'")[0][0])) / 1e9


async def _totals(rig: Rig) -> dict[str, float]:
    async with open_parts(rig.home.settings) as parts:
        record = await read_record(parts.stores, "protect", parts.keyring)
        stored = [await _listed_bytes(store) for store in parts.stores.values()]
    counts = [count for day in record.days.values() for count in day.values()]
    return {
        "GB sent to each store": sum(count.bytes_out for count in counts) / len(STORES) / 1e9,
        "GB stored on each store": max(stored) / 1e9,
        "requests to each store": sum(count.requests for count in counts) / len(STORES),
    }


async def _listed_bytes(store: ObjectStore) -> int:
    total, after = 0, ""
    while True:
        page = await store.list("", after=after)
        assert isinstance(page, Page), page
        total += sum(each.size for each in page.objects)
        if page.last:
            return total
        after = page.objects[-1].key


if __name__ == "__main__":
    main()
