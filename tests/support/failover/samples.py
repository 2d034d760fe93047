"""Switches and beacons for tests without servers. The sites are ``office`` and ``cloud``."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from threefold.kernel.lsn import Lsn
from threefold.protect.reports.leader_beacon import LeaderStatus
from threefold.protect.sites.agent_beacon import SiteAgentStatus
from threefold.protect.sites.switch_steps import StepKind, Switch, SwitchStep

AT = "2026-11-30T03:00:00+00:00"
_ORDER = ("ordered", "fenced", "promoting", "serving", "protected")


def switch_until(last: str, number: int = 1, *, step_s: float = 1, **order: Any) -> Switch:
    facts = {"ordered": {"to": "cloud", "source": "office", "reason": "a test", **order}, "fenced": {"end": "0/5000"}}
    kinds = enumerate(_ORDER[: _ORDER.index(last) + 1])
    steps = tuple(
        SwitchStep(StepKind(kind), "a test", AT, index * step_s, facts.get(kind, {})) for index, kind in kinds
    )
    return Switch(number, steps, len(steps))


def leader_status(**changes: Any) -> LeaderStatus:
    end = Lsn(0x5000)
    return replace(LeaderStatus(1, "w", "dr", "dr", 1, 1, AT, "streaming", "", 1, 1, end, end, "sync", 0), **changes)


def agent_status(site: str = "cloud", role: str = "standby", **changes: Any) -> SiteAgentStatus:
    return replace(SiteAgentStatus(site, "", 0, AT, "dr", "", 0, "", role, copy_ready=role == "standby"), **changes)
