"""The JSON of `threefold status` and of `threefold status --all`. Its fields stay compatible."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import asdict, fields, replace
from datetime import timedelta
from typing import Any

from threefold.features.drill.reports.drill_schedule import day_of
from threefold.features.failover.states import SystemState, state_after
from threefold.health.rules.files_condition import SetCondition
from threefold.health.rules.full_line import current_line
from threefold.health.rules.protection import Assessment, Protection, state_of
from threefold.health.status.copy_form import copy_json
from threefold.health.status.drills import DrillStatus
from threefold.health.status.standing_form import standing_json
from threefold.health.status.system_status import ProtectionStatus, Sites, SystemStatus
from threefold.kernel.output.finding_format import json_fields
from threefold.kernel.output.json_value import json_value
from threefold.protect.applications.left_out import LeftOut
from threefold.protect.reports.leader_beacon import PACE_FIELDS, LeaderStatus, leader_record
from threefold.protect.reports.lost_commits import Loss, LossCount
from threefold.protect.sites.switch_steps import Switch, Switches
from threefold.protect.snapshot.damaged_pages import KnownDamage
from threefold.recover.before.recovery_points import RecoveryPoints, points_json
from threefold.storage.vault.chunk_store import SnapshotCatalogue


def status_json(whole: SystemStatus) -> dict[str, Any]:
    status, points, watcher = whole.protection, whole.points, whole.watcher
    age = status.leader_seen.age_s if status.leader_seen else None
    facts = {
        "system": status.system,
        "site": status.site,
        "leader": _leader_facts(status),
        "beacon_age_seconds": None if age is None else round(age, 1),
        **points_json(
            points if isinstance(points, RecoveryPoints) else RecoveryPoints(None, SnapshotCatalogue((), {}, (), ()))
        ),
        "trouble": "" if isinstance(points, RecoveryPoints) else points.message,
        **_sites_facts(status.sites, status.assessment),
        **_protection_facts(status),
        "watcher": {
            "state": watcher.state,
            "reason": watcher.reason,
            "checked_at": watcher.beacon.checked_at or None,
            "webhook_trouble": watcher.beacon.webhook_trouble,
        },
        "alerts": [asdict(each) for each in watcher.alerts],
        "drills": status.drills and _drill_facts(status.drills),
        "recovery_estimate": whole.outlook and asdict(whole.outlook),
        "damaged_pages": status.damage and _damage_facts(status.damage),
        "applications_without_files": [
            {"name": each.preset.name, "database": each.database} for each in status.applications
        ],
        **({"source": copy_json(status.source)} if status.source else {}),
    }
    return dict(json_value(facts))


def systems_json(systems: Sequence[ProtectionStatus]) -> dict[str, Any]:
    """Return the status of several systems for JSON. ``systems`` must begin with the worst."""
    rows = [
        {"system": each.system, "active_site": each.sites.active and each.sites.active.site, **_protection_facts(each)}
        for each in systems
    ]
    protected = all(each.assessment.protected for each in systems)
    return {"protection": systems[0].assessment.protection.value, "protected": protected, "systems": json_value(rows)}


def _protection_facts(status: ProtectionStatus) -> dict[str, Any]:
    assessment = status.assessment
    return {
        "protected": assessment.protected,
        "protection": assessment.protection.value,
        "standing": standing_json(status.standing),
        "nobody_can_save": assessment.nobody_can_save,
        "guard_stands_in": assessment.goes_on,
        "way_out": assessment.way_out,
        "reasons": [
            {
                **json_fields(reason),
                "protection": state_of([reason]).value,
                "text": reason.text,
                "hint": reason.remedy,
                "since": None if reason.since_s is None else status.at - timedelta(seconds=reason.since_s),
            }
            for reason in assessment.reasons
        ],
        "accepted": [json_fields(each) for each in status.accepted],
        "notes": [json_fields(each) for each in status.notes],
        "stores": [
            {
                "name": store.name,
                "answers": store.answers,
                "takes_writes": store.takes_writes,
                "last_write_seconds": None if store.wrote_s is None else round(store.wrote_s, 1),
                "reason": store.reason,
            }
            for store in status.stores
        ],
        "attack": status.survival and status.survival.record(),
        "line": _line_facts(status),
        "files": [set_json(each) for each in status.files],
        "left_out": [left_out_json(each) for each in status.left_out],
        "files_notes": list(status.files_notes),
        "stored_sets": None if status.stored_sets is None else list(status.stored_sets),
        "manager": status.manager and status.manager.record(),
        "losses": None if status.losses is None else [loss_json(each) for each in status.losses],
        "hosts": [
            {"name": each.host.name, "role": each.role.value, "timeline": each.timeline or None}
            for each in status.hosts
        ],
    }


def _line_facts(status: ProtectionStatus) -> dict[str, Any]:
    line, backlog = current_line(status.leader_seen), status.backlog
    seconds = backlog.seconds if backlog else 0.0
    return {
        "full": backlog is not None,
        "bytes_to_go": backlog.bytes if backlog else 0,
        "seconds_to_go": None if seconds is None else round(seconds),
        "later_bytes": line.owed_bytes,
        "bytes_per_second": round(backlog.rate if backlog else line.rate) or None,
        "needed_bytes_per_second": line.average_need or None,
    }


def _leader_facts(status: ProtectionStatus) -> dict[str, Any] | None:
    leader = _leader_with_silent_stores(status)
    if leader is None:
        return None
    record = leader_record(leader)
    internal = {"history", *PACE_FIELDS, "checks", "line", "receipts", "set_back"}
    facts = {name: value for name, value in record.items() if name not in internal}
    facts["accepted_s"] = {name: age + leader.skipped_s.get(name, 0) for name, age in leader.accepted_s.items()}
    return {**facts, "settled": leader.settled, "received": leader.received}


def _leader_with_silent_stores(status: ProtectionStatus) -> LeaderStatus | None:
    """The leader's status, with the state ``silent`` for each voting store that does not answer this process.

    While the leader runs, the same applies to a store that has not accepted a write recently.
    """
    if status.leader is None:
        return None
    leader_lives = status.leader_seen is not None and status.leader_seen.lives
    silent = {s.name: s.reason for s in status.stores if not s.answers or (leader_lives and not s.takes_writes)}
    lines = (
        replace(line, state="silent", reason=line.reason or silent[line.name])
        if line.name in silent and line.state in {"voting", "behind"}
        else line
        for line in status.leader.stores
    )
    return replace(status.leader, stores=tuple(lines))


def _sites_facts(sites: Sites, assessment: Assessment) -> dict[str, Any]:
    active, newest = sites.active, sites.switches.newest
    return {
        "active_site": active.site if active else None,
        "state": _state(sites.switches, assessment).value if active else "unknown",
        "switch": _switch_facts(newest, sites.since_order_s) if newest else None,
        "agents": {
            name: {**asdict(agent), "beacon_age_seconds": round(sites.ages[name], 1)}
            for name, agent in sites.agents.items()
        },
        "deficiency": dict(sites.deficiency or {}),
        "former_primary": {"site": sites.former[0], "data_dir": sites.former[1]} if sites.former else None,
        "sites_trouble": sites.trouble,
    }


def _state(switches: Switches, assessment: Assessment) -> SystemState:
    """The state that the last switch reached, by the journal. The assessment shows whether it is still protected."""
    state = state_after(switches.all)
    if state is not SystemState.PROTECTED or assessment.protected:
        return state
    return SystemState.SUSPECT if assessment.protection is Protection.UNKNOWN else SystemState.SERVING_UNPROTECTED


def _switch_facts(newest: Switch, since_order_s: float | None) -> dict[str, Any]:
    return {
        "number": newest.number,
        "from": newest.source,
        "to": newest.target,
        "planned": newest.planned,
        "step": newest.last.kind.value,
        "under_way": newest.under_way,
        "concluded": newest.concluded,
        "seconds": {step.kind.value: step.seconds for step in newest.steps},
        "seconds_since_order": None if newest.concluded or since_order_s is None else round(since_order_s, 1),
        "reason": newest.order.facts.get("reason", ""),
    }


def _drill_facts(drills: DrillStatus) -> dict[str, Any]:
    passed = drills.history.passed
    return {
        "last_passed": passed and passed.began_at,
        "deviations": passed and passed.deviations,
        "next_due": day_of(drills.due.next_due),
        "overdue": any(each.id == "drill" for each in drills.faults),
        "failed": drills.history.failed is not None,
    }


def _damage_facts(damage: KnownDamage) -> list[dict[str, Any]]:
    return [
        {"server": each.server, "since": each.since, **asdict(file)} for each in damage.servers for file in each.files
    ]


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


def loss_json(loss: Loss) -> dict[str, Any]:
    """The fields of the count are None while it is unknown, and after a deliberate recovery."""
    counted = loss.count is not None and not loss.count.deliberate
    count = asdict(loss.count) if loss.count and counted else dict.fromkeys(each.name for each in fields(LossCount))
    del count["deliberate"]
    return {
        "id": loss.id,
        "state": loss.state.value,
        "part": loss.part.number,
        "ended": loss.part.ended,
        **count,
        "accepted": loss.accepted and asdict(loss.accepted),
    }
