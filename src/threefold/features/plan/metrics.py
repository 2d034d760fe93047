"""The metrics of `threefold plan serve`. Pure."""

from __future__ import annotations

from threefold.features.plan.overview import Overview
from threefold.kernel.output.metrics import Metric, Sample

VERSION = Metric("threefold_plan_version", "The last approved version of the plan in the stores; 0 if there is none.")
CONFIRMED = Metric(
    "threefold_plan_confirmed_timestamp_seconds", "When the stores last had the same plan as the CRM's database."
)
OPEN_INCIDENTS = Metric("threefold_plan_open_incidents", "The number of open incidents.")
WAITING = Metric("threefold_plan_entries_waiting", "Entries of timelines that wait to be filed in the CRM.")


def samples_of(overview: Overview, waiting: int | None) -> list[Sample]:
    return [
        VERSION.of(overview.approved.plan["version"] if overview.approved else 0),
        CONFIRMED.of(overview.confirmed_at.timestamp() if overview.confirmed_at else None),
        OPEN_INCIDENTS.of(sum(each.is_open for each in overview.incidents)),
        WAITING.of(waiting),
    ]
