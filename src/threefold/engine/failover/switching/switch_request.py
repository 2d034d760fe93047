"""Validates a switch that an operator requests, and describes it for a dry run. Pure.

A switch is refused

- if the active site looks healthy, and the switch is neither planned nor forced with --yes;
- if a switch to another site is in progress, or one with the files although the request is without them;
- if the target has no agent, and its data directory is not on this machine;
- if it is planned, and the standby is not ready, is far behind, or lacks files.
"""

from __future__ import annotations

from dataclasses import dataclass
from datetime import datetime
from typing import Any, Final

from threefold.engine.failover.agent_beacon import AgentStatus
from threefold.engine.failover.switching.steps import Active
from threefold.engine.health.beacon import LeaderStatus
from threefold.kernel.errors import Refused
from threefold.kernel.lsn import Lsn

# The expected duration of a switch; measured in docs/explanation/performance.md.
_WARM_DURATION: Final = "about 2 s"
# A planned switch waits until the standby has replayed the rest of the log: this much takes a second or two.
_MAX_BEHIND_BYTES: Final = 256 * 2**20
_COLD_DURATION: Final = "the time to restore the newest snapshot and the log after it"


@dataclass(frozen=True, slots=True)
class SwitchRequest:
    """A requested switch and the state it is checked against.

    ``target`` and ``source``: the status of the agents at both sites, if they are alive.
    """

    to: str
    active: Active
    planned: bool
    target: AgentStatus | None
    source: AgentStatus | None
    leader: LeaderStatus | None
    here: bool  # the target's data folder is on this machine
    without_files: bool = False

    @property
    def copies(self) -> list[dict[str, Any]]:
        """The target's copies of the application's files, unless the switch leaves them out."""
        return list(self.target.position.get("files", ())) if self.target and not self.without_files else []

    @property
    def seems_healthy(self) -> bool:
        """Whether the active site looks healthy to the target's agent, or else to the DRaaS server."""
        verdict = self.target.verdict if self.target is not None else ""
        if verdict:
            return verdict in {"healthy", "slow", "store-failure", "network-failure"}
        return self.leader is not None and self.leader.state == "streaming"


def check_site(request: SwitchRequest) -> None:
    """Raises Refused if the target is the active site already."""
    if request.active.site == request.to and not request.active.under_way:
        raise Refused(
            f"{request.to} is the active site already", hint="to activate another site: threefold failover --to SITE"
        )


def check_request(request: SwitchRequest, *, forced: bool) -> None:
    """Raises Refused, with the reason and what to do. ``forced``: the operator insists although the source is fine."""
    check_site(request)
    active = request.active
    running = active.switch if active.under_way else None
    if running and running.target != request.to:
        raise Refused(
            f"switch {active.switch_number} to {running.target} is under way ({active.step})",
            hint="wait for it, or abandon it: threefold failover --abandon",
        )
    if request.without_files and running and not running.order.facts.get("without_files"):
        raise Refused(
            f"switch {active.switch_number} is under way with the files, which --without-files cannot change",
            hint="omit the option, or run `threefold failover --abandon` and then this command again",
        )
    if active.under_way:
        return  # the command continues this switch
    if not request.planned and not forced and request.seems_healthy:
        raise Refused(
            f"{active.site} looks healthy: {health_evidence(request)}",
            hint="for a clean shutdown and switch: --planned; to switch anyway: --yes",
        )
    if request.planned and request.target is not None:
        _check_standby(request, request.target)
    if request.target is None and not request.here:
        raise Refused(
            f"no agent maintains a standby at {request.to}, and its data directory is not on this machine",
            hint=f"at {request.to} run: threefold standby --site {request.to}; or run this command there with --here",
        )


def _check_standby(request: SwitchRequest, target: AgentStatus) -> None:
    wait = "wait until `threefold status` shows that it follows"
    only_files = request.without_files and target.copy_why.startswith("files ")
    if not target.copy_ready and not only_files:
        raise Refused(
            f"the standby at {request.to} is not ready: {target.copy_why or 'it is being prepared'}",
            hint=str(target.position.get("hint") or wait),
        )
    if bytes_behind(request) > _MAX_BEHIND_BYTES:
        raise Refused(
            f"the standby at {request.to} is {bytes_behind(request) / 1e6:.0f} MB behind: the pause would be long",
            hint=wait,
        )
    if lacking := next((each for each in request.copies if each["problems"]), None):
        raise Refused(
            f"the standby at {request.to} lacks files of {lacking['name']}: {lacking['problems'][0]}",
            hint="`threefold status` shows the files agent; to switch without the files: --without-files",
        )


def bytes_behind(request: SwitchRequest) -> int:
    """Bytes of the log that the target's standby has not replayed; 0 if unknown."""
    if request.leader is None or request.target is None or not request.target.position.get("replayed"):
        return 0
    return max(0, request.leader.settled - Lsn.parse(str(request.target.position["replayed"])))


def health_evidence(request: SwitchRequest) -> str:
    if request.target is not None and request.target.sentence:
        return request.target.sentence
    return "a DRaaS server receives its changes"


def order_facts(request: SwitchRequest) -> dict[str, Any]:
    """Further facts of the order. ``agent``: the switch waits until the agent at the source has stopped PostgreSQL."""
    facts = {"agent": request.planned and request.source is not None}
    return facts | {"without_files": True} if request.without_files else facts


def refusal(request: SwitchRequest, *, forced: bool) -> Refused | None:
    """The error that `check_request` raises, or None."""
    try:
        check_request(request, forced=forced)
    except Refused as refused:
        return refused
    return None


def describe(request: SwitchRequest, now: datetime, *, forced: bool) -> dict[str, Any]:
    """The output of a dry run. ``refused``: the error that the command itself would return now, with its hint."""
    leader, refused = request.leader, refusal(request, forced=forced)
    waiting = int(leader.received - leader.settled) if leader is not None else None
    target = request.target
    steps = [f"order switch {request.active.switch_number + (not request.active.under_way)} to {request.to}"]
    if request.planned and request.source is not None:
        steps.append(f"the agent at {request.active.site} shuts its PostgreSQL down cleanly")
    steps += [
        "fence the log: the current DRaaS server can confirm no further commits",
        f"replay the log to its end at {request.to}" if target else f"restore the database at {request.to}",
        *(f"complete the files {each['name']} in {each['path']}" for each in request.copies),
        "promote it" if not request.copies else "promote the database, and start the files agent",
        "protect it: a new epoch, a new timeline, a new snapshot",
    ]
    return {
        "from": request.active.site,
        "to": request.to,
        "planned": request.planned,
        "steps": steps,
        "detector": {
            "verdict": target.verdict if target else "",
            "sentence": target.sentence if target else "no agent monitors from there",
        },
        "lost": "nothing that was confirmed" + _async_loss(leader),
        "unconfirmed_bytes": waiting,
        "copy": dict(target.position) if target else None,
        "differences": list(target.position.get("differences", ())) if target else [],
        "expected": _WARM_DURATION if target is not None and target.copy_ready else _COLD_DURATION,
        "not_ready": target.copy_why if target is not None and not target.copy_ready else "",
        "leader_heard": leader.at if leader is not None else None,
        "at": now.isoformat(timespec="seconds"),
        "refused": {"error": refused.message, "hint": refused.hint} if refused else None,
    }


def _async_loss(leader: LeaderStatus | None) -> str:
    if leader is None or leader.durability != "async":
        return ""
    return f", except the last {leader.rpo_seconds:g} s, which durability = async confirms early"
