"""The JSON of the files' part of the status."""

from __future__ import annotations

from dataclasses import asdict
from typing import Any

from threefold.health.rules.files_condition import SetCondition
from threefold.protect.applications.left_out import LeftOut


def left_out_json(gap: LeftOut) -> dict[str, Any]:
    return {"key": gap.key, "text": gap.text, "hint": gap.hint, "accepted": gap.accepted}


def set_json(condition: SetCondition) -> dict[str, Any]:
    """The counts are null unless a running agent reports the set."""
    wanted, status = condition.wanted, asdict(condition.status) if condition.status else {}
    return {
        "name": wanted.name,
        "path": status.get("path", wanted.path),
        "standby": wanted.standby,
        "host": condition.host or None,
        "agent_runs": condition.runs,
        "protection": condition.protection.value,
        "synchronous": condition.synchronous,
        "rpo_seconds": condition.rpo_s,
        **{name: status.get(name) for name in ("files", "bytes", "pending_files", "pending_bytes", "pending_paths")},
        **{name: status.get(name, ()) for name in ("accepted", "notes")},
        "restore": condition.restore and asdict(condition.restore),
        "reasons": [
            {"kind": str(kind), "text": each.text, "hint": each.remedy} for kind, each in condition.faults.items()
        ],
    }
