"""The snapshots and the range of the log, as `threefold list` and `threefold status` show them."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from dataclasses import asdict, dataclass
from datetime import datetime
from typing import Any

from threefold.engine.recover.replay_plan import why_unusable
from threefold.kernel.clock import Clock
from threefold.kernel.errors import NotFound
from threefold.kernel.json_value import json_value
from threefold.kernel.keys import Keyring
from threefold.storage.quorum.recovery_reader import Extent, read_extent
from threefold.storage.stores.store import ObjectStore
from threefold.storage.vault.chunk_store import Catalogue, Vault
from threefold.storage.vault.manifest import Summary
from threefold.storage.vault.revisions import original


@dataclass(frozen=True, slots=True)
class RecoveryPoints:
    """``extent``: None without a log. ``until``: the last moment that can be recovered, if it is known."""

    extent: Extent | None
    catalogue: Catalogue
    until: datetime | None = None

    def unusable(self, summary: Summary) -> str:
        """Why a snapshot of the newest part of the log is no recovery point."""
        return why_unusable(summary, self.extent) if self.extent and summary.part == self.extent.part else ""


async def read_recovery_points(
    stores: Mapping[str, ObjectStore], keyring: Keyring, clock: Clock, note: Callable[[str], None]
) -> RecoveryPoints:
    """Leaves ``until`` unknown, because finding it reads the end of the log. Raises Damaged, Unavailable."""

    async def log() -> Extent | None:
        try:
            return await read_extent(stores, keyring, clock, note)
        except NotFound:
            return None

    extent, catalogue = await asyncio.gather(log(), Vault(stores, keyring, clock, note=note).catalogue())
    for each in catalogue.notes:
        note(each)
    return RecoveryPoints(extent, catalogue)


def points_json(points: RecoveryPoints) -> dict[str, Any]:
    extent, catalogue = points.extent, points.catalogue
    facts = {
        "snapshots": [
            {
                "id": original(summary.id),
                "taken": summary.stopped,
                "start": summary.start,
                "stop": summary.stop,
                "timeline": summary.timeline,
                "bytes": summary.size,
                "postgresql": summary.major,
                "on": sorted(catalogue.found_on[summary.id]),
                "part": summary.part,
                "damaged_pages": list(map(asdict, summary.damaged_pages)),
                "unusable": points.unusable(summary),
            }
            for summary in catalogue.summaries
        ],
        "damaged": list(catalogue.damaged),
        "log": extent
        and {
            "start": extent.start,
            "end": extent.end,
            "timeline": extent.timeline,
            "epoch": extent.epoch,
            "part": extent.part,
        },
        "earlier_parts": _earlier_parts(extent) if extent else [],
    }
    return dict(json_value(facts))


def _earlier_parts(extent: Extent) -> list[dict[str, Any]]:
    return [
        {
            "part": part.number,
            "start": part.start,
            "end": part.end,
            "timeline": part.timeline,
            "ended": part.ended,
            "reason": part.reason,
            "upgraded": bool(part.successor),
        }
        for part in extent.earlier
    ]
