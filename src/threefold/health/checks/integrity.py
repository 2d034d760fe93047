"""Checks what scrubs, verifications and snapshots have recorded about lost and damaged objects."""

from __future__ import annotations

from threefold.health.checks.context import Context
from threefold.health.facts.fact_cache import known
from threefold.health.facts.fact_table import INTEGRITY
from threefold.kernel.output.finding import Finding
from threefold.upkeep.lost_data.integrity_findings import integrity_findings


async def check_record(context: Context) -> list[Finding]:
    """Return the findings of the stored record. The leader uses the copy that it reads at each refresh."""
    sets = [each.name for each in context.present_settings.files]
    return integrity_findings(await known(context.read_fact, INTEGRITY), sets, context.parts.stores)
