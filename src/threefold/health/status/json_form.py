"""The JSON of `threefold status` and of `threefold status --all`. Its fields stay compatible."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import asdict, fields, replace
from datetime import timedelta
from typing import Any

from threefold.health.health_feature import HealthFeatures, with_inserted
from threefold.health.rules.files_condition import SetCondition, slow_file_note
from threefold.health.rules.full_line import current_line
from threefold.health.rules.protection import state_of
from threefold.health.status.system_status import ProtectionStatus, StandingSeen, SystemStatus
from threefold.kernel.output.finding import json_fields
from threefold.kernel.output.json_value import json_value
from threefold.protect.applications.left_out import LeftOut
from threefold.protect.reports.files_beacon import set_record
from threefold.protect.reports.leader_beacon import PACE_FIELDS, LeaderStatus, leader_record
from threefold.protect.reports.lost_commits import Loss, LossCount
from threefold.protect.snapshot.damaged_pages import KnownDamage
from threefold.recover.before.recovery_points import RecoveryPoints, points_json
from threefold.storage.vault.chunk_store import SnapshotCatalogue


def status_json(whole: SystemStatus, features: HealthFeatures) -> dict[str, Any]:
    status = whole.protection
    points = whole.points
    age = status.leader_seen.age_s if status.leader_seen else None
    facts: dict[str, object] = {
        "system": status.system,
        "site": status.site,
        "leader": _leader_facts(status),
        "beacon_age_seconds": None if age is None else round(age, 1),
        **points_json(
            points if isinstance(points, RecoveryPoints) else RecoveryPoints(None, SnapshotCatalogue((), {}, (), ()))
        ),
        "trouble": "" if isinstance(points, RecoveryPoints) else points.message,
        **_protection_facts(status),
        "recovery_estimate": whole.outlook and asdict(whole.outlook),
        "damaged_pages": status.damage and _damage_facts(status.damage),
        "applications_without_files": [
            {"name": each.preset.name, "database": each.database} for each in status.applications
        ],
    }
    additions = [(each.json_after, each.json_fields(whole)) for each in features.each]
    return dict(json_value(with_inserted(facts, additions)))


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
        "standing": _standing_json(status.standing),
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
                "reason": store.reason or ("" if store.answers else f"{store.name} did not answer in time"),
            }
            for store in status.stores
        ],
        "attack": status.survival and status.survival.record(),
        "line": _line_facts(status),
        "files": [_set_json(each) for each in status.files],
        "left_out": [_left_out_json(each) for each in status.left_out],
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
    line = current_line(status.leader_seen)
    backlog = status.backlog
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
    internal = {"history", *PACE_FIELDS, "checks", "line", "receipts", "set_back", "barred"}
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


def _damage_facts(damage: KnownDamage) -> list[dict[str, Any]]:
    return [
        {"server": each.server, "since": each.since, **asdict(file)} for each in damage.servers for file in each.files
    ]


def _left_out_json(gap: LeftOut) -> dict[str, Any]:
    return {"key": gap.key, "text": gap.text, "hint": gap.hint, "accepted": gap.accepted}


def _set_json(condition: SetCondition) -> dict[str, Any]:
    """The counts are null unless a running agent reports the set."""
    wanted = condition.wanted
    status = set_record(condition.status) if condition.status else {}
    notes = list(status.get("notes", ()))
    if slow := slow_file_note(condition):
        notes.append(f"{slow.text}; {slow.remedy}")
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
        "accepted": status.get("accepted", ()),
        "notes": notes,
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


def _standing_json(seen: StandingSeen) -> dict[str, Any]:
    """Return the field ``standing`` of `threefold status`."""
    by = seen.standing.by if seen.standing else None
    count = asdict(seen.only_here) if seen.only_here else None
    fork = seen.open_fork
    return {
        "state": seen.standing.role.value if seen.standing else "unknown",
        "replaced_by": by and {"server": by.server, "host": by.host, "at": by.at, "cause": str(by.cause)},
        "only_here": count and {name: count[name] for name in ("transactions", "exact", "first", "last", "tables")},
        "open_fork": fork and {"host": fork.host, "parted_at": fork.parted_at, "seen_at": fork.seen_at},
        "open_fork_known": seen.knows_fork,
    }
