"""Measures the space that partly needed packs use, and how much repacking saves: python -m bench.repack.

A part of the database changes every day, and a snapshot and a prune run daily with the default [retention]. The real
writers are used, with three stores in memory. The benchmark compares the size of `packs/` on one store with the part
that the kept snapshots reference. Nothing is timed.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import sys
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Any, Final

from tests.support.storage.memory import MemoryStore

from bench.scale_data import SYSTEM, T0, WAL_SEGMENT, Churn, Shape, write_epochs, write_snapshots
from threefold.kernel.clock import SystemClock
from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.lsn import Lsn
from threefold.kernel.output.progress import NoProgress
from threefold.storage.quorum import object_keys
from threefold.storage.quorum.history_files import seal_history
from threefold.storage.quorum.objects import Codec
from threefold.storage.quorum.store_status import Format
from threefold.storage.vault.chunk_store import Vault
from threefold.storage.vault.retention import RetentionPolicy
from threefold.upkeep.prune.prune import Prune
from threefold.upkeep.prune.sparse import Thresholds

_KEYRING: Final = Keyring(bytes(range(32)))
_POLICY: Final = RetentionPolicy(timedelta(days=7), daily=7, weekly=4, monthly=12)


class _Day(SystemClock):
    """The system's clock, except that `now` returns the simulated date."""

    at = T0

    def now(self) -> datetime:
        return self.at


@dataclass
class Year:
    """The results of the simulated days."""

    stored: list[int]
    needed: list[int]
    copied: int = 0
    revised: int = 0


async def play(churn: Churn, thresholds: Thresholds | None) -> dict[str, Any]:
    stores = {name: MemoryStore(name) for name in ("S1", "S2", "S3")}
    for number, store in enumerate(stores.values()):
        await store.create(object_keys.FORMAT, Format(SYSTEM, _KEYRING.key_id, f"{number:032x}").encode())
        await store.create(object_keys.timeline_key(1), seal_history(_KEYRING, 1, b""))
    shape = Shape(entries=60, epochs=2, bytes_each=1_000_000, tiny=1)
    end = await write_epochs(stores, Codec(_KEYRING, SYSTEM), shape, lambda _: None)
    clock, year = _Day(), Year([], [])

    async def prune(at: datetime) -> None:
        clock.at = at + timedelta(hours=1)
        report = await Prune(stores, _KEYRING, clock, NoProgress(), _POLICY, repack=thresholds).run()
        year.copied += report.repack.copied_bytes // 3
        year.revised += len(report.repack.revised)
        vault = Vault(stores, _KEYRING, clock)
        places = {place for name in report.kept for place in (await vault.manifest(_latest(stores, name))).places}
        year.needed.append(sum(place.stored for place in places))
        year.stored.append(sum(len(body) for key, body in stores["S1"].objects.items() if key.startswith("packs/")))

    await write_snapshots(stores, _KEYRING, churn, (Lsn(WAL_SEGMENT), end), lambda _: None, then=prune)
    last = len(year.stored) // 4
    stored, needed = sum(year.stored[-last:]) / last, sum(year.needed[-last:]) / last
    return {
        "stored MB": round(stored / 1e6, 1),
        "needed MB": round(needed / 1e6, 1),
        "stored against needed": round(stored / needed, 2),
        "at worst": round(max(one / two for one, two in zip(year.stored, year.needed, strict=True)), 2),
        "copied MB a day": round(year.copied / 1e6 / len(year.stored), 2),
        "rewritten manifests a day": round(year.revised / len(year.stored), 2),
    }


def _latest(stores: dict[str, MemoryStore], snapshot: str) -> str:
    name = snapshot.partition(".")[0]
    return max(key for key in stores["S1"].objects if key.startswith(f"snapshots/{name}")).rpartition("/")[2]


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.repack", description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--days", type=int, default=200)
    parser.add_argument("--megabytes", type=int, default=256, help="database size; all data is kept in memory")
    parser.add_argument("--share", type=float, default=0.02, help="share of the database that changes each day")
    options = parser.parse_args()
    found: dict[str, Any] = {}
    for kind in (False, True):
        churn = Churn(snapshots=options.days, chunks=options.megabytes, share=options.share, hot=kind)
        for name, thresholds in (("never", None), ("below half", Thresholds(min_gain=16 * 2**20))):
            title = f"{'hot' if kind else 'even'} changes, packs rewritten: {name}"
            found[title] = asyncio.run(play(churn, thresholds))
            print(title, file=sys.stderr)
    print(json.dumps(found, indent=1))


if __name__ == "__main__":
    main()
