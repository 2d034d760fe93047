"""The part of `threefold status` about damaged pages, which snapshots have found on the primary or the standby."""

from __future__ import annotations

from dataclasses import asdict
from datetime import datetime
from typing import Any

from threefold.engine.health.protection import Assessment, Protection, Reason
from threefold.engine.snapshot.damaged_pages import KnownDamage


def added_to(assessment: Assessment, damage: KnownDamage | None, now: datetime) -> Assessment:
    """Commits still wait for the stores, so damage turns "protected" into "degraded" only."""
    if damage is None or not damage.servers:
        return assessment
    reasons = (
        Reason(
            Protection.DEGRADED,
            each.text,
            each.hint,
            max((now - datetime.fromisoformat(each.since)).total_seconds(), 0),
        )
        for each in damage.servers
    )
    state = Protection.DEGRADED if assessment.protection is Protection.PROTECTED else assessment.protection
    return Assessment(state, assessment.protected, (*assessment.reasons, *reasons))


def facts(damage: KnownDamage | None) -> dict[str, Any]:
    if damage is None:
        return {"damaged_pages": None}
    files = [
        {"server": each.server, "since": each.since, **asdict(file)} for each in damage.servers for file in each.files
    ]
    return {"damaged_pages": files}
