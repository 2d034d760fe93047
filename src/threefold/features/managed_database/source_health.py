"""What a managed database adds to the health of a system: the state of its copy, the alert about it, and its JSON."""

from __future__ import annotations

from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any, Final, cast

from threefold.health.health_feature import HealthFeature
from threefold.health.monitor.leader_watch import LeaderWatch, LedSite, Watched
from threefold.health.rules.protection import state_of
from threefold.kernel.output.finding import Finding, Severity
from threefold.kernel.output.remedy import Command
from threefold.protect.components import site_dsn
from threefold.settings.sections.sections import Settings

if TYPE_CHECKING:  # loaded only with [source], and not by the monitor
    from threefold.features.managed_database.assessment import CopyCondition
    from threefold.health.status.system_status import ProtectionStatus, SystemStatus


_FAULT: Final = "source"
_WATCH_TIMEOUT_S: Final = 15.0


class SourceHealth(HealthFeature):
    def json_fields(self, whole: SystemStatus) -> dict[str, object]:
        copy = copy_in(whole.protection)
        return {"source": copy_json(copy)} if copy else {}

    def watches(self, settings: Settings) -> list[LeaderWatch]:
        if settings.source is None:
            return []
        return [CopyWatch(settings, 3 * settings.source.interval.total_seconds())]


class CopyWatch(LeaderWatch):
    """Watches the copy for faults. The DRaaS server does that, and so notices a dead `source run`."""

    def __init__(self, settings: Settings, interval_s: float) -> None:
        super().__init__("the state of the copy", interval_s)
        self._settings = settings

    async def measure(self, site: LedSite) -> Watched:
        copy = await read_copy(self._settings, site_dsn(self._settings, site.name), _WATCH_TIMEOUT_S)
        return Watched(alerts=[self._alert(copy.faults)], copy=copy) if copy else Watched()

    def _alert(self, faults: tuple[Finding, ...]) -> Finding:
        if not faults:
            return Finding(_FAULT, Severity.OK, "the copy of the managed database has no fault any more")
        worst = faults[0]
        cause = f"managed database: {worst.text}"
        remedy = worst.remedy or Command("source status")
        # A single measurement may fall into an ordinary migration.
        return Finding(_FAULT, worst.severity, cause, remedy, min_delay_s=2 * self.interval_s)


async def read_copy(settings: Settings, dsn: str | None, timeout_s: float) -> CopyCondition | None:
    """Measure the copy on the server ``dsn``. Returns None without [source]."""
    if settings.source is None:
        return None
    from threefold.features.managed_database.source_wiring import copy_condition  # noqa: PLC0415 - only with [source]

    return await copy_condition(settings, dsn, timeout_s)


def copy_in(status: ProtectionStatus) -> CopyCondition | None:
    """Return all that `read_copy` has measured for a status."""
    return cast("CopyCondition | None", status.source)


def copy_json(condition: CopyCondition) -> dict[str, Any]:
    facts = condition.facts
    return {
        "state": copy_state(condition),
        "reasons": [{"text": each.text, "hint": each.remedy} for each in condition.faults],
        "synchronous": facts.synchronous,
        "rpo_seconds": condition.rpo_s,
        "lag_seconds": facts.lag_s,
        "lag_bytes": facts.lag_bytes,
        "complete_at": time_of(facts.complete_at),
        "slot": facts.state.slot if facts.state else None,
        "failover_slot": bool(facts.slot.failover) if facts.slot else None,
        "slot_retained_bytes": facts.retained_bytes,
        "tables": len(facts.tables),
        "pending_tables": facts.pending,
        "compared_seconds": facts.compared_s,
        "statement": facts.state.statement if facts.state else "",
    }


def time_of(seconds: float | None) -> datetime | None:
    return None if seconds is None else datetime.fromtimestamp(seconds, UTC)


def copy_state(condition: CopyCondition) -> str:
    if condition.faults:
        return state_of(condition.faults).value
    return "promoted" if condition.promoted else "following"
