"""The state of a managed database's copy, and its JSON."""

from __future__ import annotations

from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any

from threefold.health.rules.protection import state_of

if TYPE_CHECKING:  # `threefold status` loads it only with [source]
    from threefold.features.managed_database.assessment import CopyCondition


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
