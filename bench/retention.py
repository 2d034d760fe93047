"""Measures the log that is kept for a week of exact moments and twelve monthly copies: python -m bench.retention.

Each simulated day has a new epoch, a snapshot and a prune, with the default [retention]. The real log and the real
prune run on three stores in memory, with small segments. Then each kept recovery point is read. Nothing is timed.
"""

from __future__ import annotations

import argparse
import asyncio
import json
from dataclasses import replace

from tests.support.storage.old_copies import check_points
from tests.support.storage.pruning import DAY, prune
from tests.support.storage.stored_data import SEGMENT, T0, EpochWriter, create_stored_data, keys_of

from threefold.kernel.lsn import Lsn
from threefold.settings.sections.snapshot_sections import RetentionSection
from threefold.storage.quorum.object_keys import SEGMENT_BYTES
from threefold.storage.vault.retention import RetentionPolicy
from threefold.upkeep.prune.reachability import FORK_BYTES


async def play(policy: RetentionPolicy, days: int, segments_a_day: int) -> dict[str, float]:
    """Simulate the days, and describe what the stores hold after the last prune, including what it has only marked."""
    system = await create_stored_data(epochs=0)
    for day in range(days):
        writer = await EpochWriter(system.stores).begin()
        await system.write(writer, segments_a_day * SEGMENT)
        await writer.trim()
        await writer.end()
        begin = Lsn(len(system.wal) - SEGMENT + 100)
        await system.snapshot(at=T0 + day * DAY, start=begin, stop=Lsn(begin + 200), share=0)
        report = await prune(system, T0 + day * DAY, policy, fork_bytes=FORK_BYTES // SEGMENT_BYTES * SEGMENT)
    snapshots = (await check_points(system, report.kept)).summaries
    with_log = [each for each in snapshots if not each.is_single]
    return {
        "days of log stored": round(len(keys_of(system.stores, "wal/")) / segments_a_day, 1),
        "of these, days that wait for grace": round(
            sum(key.startswith("wal/") for key in report.marked) / segments_a_day, 1
        ),
        "days of exact moments": (with_log[-1].stopped - with_log[0].stopped).days,
        "single moments": len(snapshots) - len(with_log),
        "age of the oldest copy in days": (snapshots[-1].stopped - snapshots[0].stopped).days,
    }


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.retention", description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--days", type=int, default=380)
    parser.add_argument("--segments", type=int, default=16, help="WAL of a day, in segments that stand for 16 MiB")
    parser.add_argument("--keep-log", action="store_true", help="set log_between_copies = true; this takes much longer")
    options = parser.parse_args()
    rules = RetentionSection()
    policy = RetentionPolicy(rules.pitr, rules.daily, rules.weekly, rules.monthly, rules.grace)
    found = asyncio.run(play(replace(policy, log_between_copies=options.keep_log), options.days, options.segments))
    print(json.dumps(found, indent=1))


if __name__ == "__main__":
    main()
