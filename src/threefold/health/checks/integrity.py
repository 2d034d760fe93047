"""Checks what scrubs, verifications and snapshots have recorded about lost and damaged objects."""

from __future__ import annotations

from typing import Final

from threefold.health.checks.context import Context
from threefold.health.checks.job_checks import known
from threefold.kernel.output.finding import Finding
from threefold.upkeep.lost_data.integrity_findings import integrity_findings

KINDS: Final = ("data-lost", "moments-lost", "scrub-failed", "verify-failed")


async def check_record(context: Context) -> list[Finding]:
    """Return the findings of the stored record. The leader uses the copy that it reads at each refresh."""
    sets = [each.name for each in context.present_settings.files]
    return integrity_findings(await known(context.records.integrity), sets, context.parts.stores)
