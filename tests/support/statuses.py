"""Statuses of a system for pages, derived from observations as `threefold status` derives them."""

from __future__ import annotations

from dataclasses import replace
from datetime import UTC, datetime
from typing import Any

from threefold.health.rules.judgement import Core, Surroundings, judge
from threefold.health.rules.protection import Commits, LeaderSeen, StoreSeen
from threefold.health.status.system_status import ProtectionStatus, Sites
from threefold.kernel.lsn import Lsn
from threefold.kernel.output.finding import Finding
from threefold.protect.primary.agent_links import WalSender
from threefold.protect.primary.commit_wait import PrimaryState, problems
from threefold.protect.reports.leader_beacon import LeaderStatus, StoreLine
from threefold.protect.sites.switch_steps import Switches

NOW = datetime(2026, 1, 1, 12, tzinfo=UTC)
_NAMES = ("S1", "S2", "S3")
_STREAMING = LeaderSeen("streaming", "", 1.0)
_WAITING_FOR_STORES = Commits(())
_SERVER = WalSender("threefold", "streaming", "sync", ours=True, flushed=1)
PRIMARY = PrimaryState(
    in_recovery=False, standby_names="ANY 1 (threefold)", synchronous_commit="on", senders=(_SERVER,)
)
(SERVER_ABSENT,) = problems(replace(PRIMARY, senders=()), sync=True)


def stalled_agent(name: str) -> Finding:
    """The primary's problem while this files agent is connected, and confirms nothing."""
    agent = WalSender(name, "streaming", "sync", ours=False, flushed=1)
    state = replace(PRIMARY, standby_names=f"FIRST 2 (threefold, {name})", senders=(_SERVER, agent), lags_s={name: 20})
    (problem,) = problems(state, sync=True)
    return problem


def status_of(
    *,
    commits: Commits = _WAITING_FOR_STORES,
    seen: LeaderSeen = _STREAMING,
    silent: tuple[str, ...] = (),
    reason: str = "",
    **more: Any,
) -> ProtectionStatus:
    """``silent``: the stores that have not answered for a minute. ``more``: other fields of the status."""
    lines = tuple(StoreLine(name, "voting", 0, 0, 1.5, 3.0, "") for name in _NAMES)
    leader = LeaderStatus(1, "", "dr1", "", 1, 1, NOW.isoformat(), seen.state, "", 1, 1, Lsn(0), Lsn(0), "sync", 0)
    stores = tuple(
        StoreSeen(name, "voting", name not in silent, 60 if name in silent else 1, reason) for name in _NAMES
    )
    sites = Sites(active=Switches().active("north"))
    assessment = judge(Core(commits, seen, stores), Surroundings()).whole
    status = ProtectionStatus(
        system="crm",
        site="north",
        at=NOW,
        assessment=assessment,
        sites=sites,
        stores=stores,
        leader=leader,
        leader_seen=seen,
    )
    return replace(status, **{"leader": replace(leader, stores=lines), "commits": commits, **more})
