"""Validates a switch that an operator requests, and describes it for a dry run. Pure.

A switch is refused

- if the active site looks healthy, and the switch is neither planned nor forced with --yes;
- if a switch to another site is in progress, or one with the files although the request is without them;
- if the target has no agent, and its data directory is not on this machine;
- if this machine is to restore the database, and the target's data folder has other content;
- if it would be continued after ``promoting`` without the data folder that this step names;
- if it is planned, and the standby is not ready, is far behind, or lacks files;
- if the guard may have confirmed commits that the stores lack, and their loss is not accepted.

The description estimates the time from the order of the switch until the new site accepts writes.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from datetime import datetime
from typing import Any, Final

from threefold.kernel.errors import Refused
from threefold.kernel.lsn import Lsn
from threefold.kernel.output.words import duration, size
from threefold.protect.primary.commit_wait import Effect, effect_of, guard_stands_in
from threefold.protect.reports.leader_beacon import LeaderStatus
from threefold.protect.sites.agent_beacon import SiteAgentStatus
from threefold.protect.sites.switch_steps import Active, StepKind, Switch, is_automatic
from threefold.recover.machine.lacks import LACKS

_WARM_S: Final = 2.0  # measured in bench/README.md

# A planned switch waits until the standby has replayed the rest of the log: this much takes a second or two.
_MAX_BEHIND_BYTES: Final = 256 * 2**20


@dataclass(frozen=True, slots=True)
class Expected:
    """An estimate of how long a switch takes until the new site accepts writes.

    ``seconds`` is None if nothing was measured. ``basis`` is a sentence on where the figure comes from.
    """

    seconds: float | None
    basis: str

    @property
    def text(self) -> str:
        """Return the estimate in words for the operator, also if there is no figure."""
        if self.seconds is None:
            return "the time to restore the newest snapshot and the log after it"
        return f"about {duration(self.seconds)}"


def expected_time(earlier: Sequence[Switch], *, warm: bool, planned: bool, drill: Expected | None = None) -> Expected:
    """Estimate how long a switch will take until the new site accepts writes, from earlier switches or a drill.

    ``warm`` says that a standby is ready. ``drill`` is the recovery time of the newest passed drill.

    The measure is the newest switch that began likewise with or without a standby, and preferably one that was likewise
    planned or unplanned. A restore grows with the database, so without a standby a drill comes first: drills are
    repeated, and switches are rare.
    """
    if drill is not None and not warm:
        return drill
    for switch in sorted(earlier, key=lambda each: (each.planned != planned, -each.number)):
        serving = switch.step(StepKind.SERVING)
        if serving is not None and switch.order.facts.get("warm", is_automatic(switch) or None) == warm:
            took = f"accepted writes {duration(serving.seconds)} after its order"
            return Expected(serving.seconds, f"Switch {switch.number} of {serving.at[:10]} {took}.")
    if warm:
        return Expected(_WARM_S, "No switch with a standby was measured yet: this is Threefold's benchmark.")
    return Expected(None, "No drill has measured it yet.")


@dataclass(frozen=True, slots=True)
class SwitchRequest:
    """A switch that an operator requests, and the state against which it is checked.

    ``target`` and ``source`` are the status of the agents at the two sites, or None for an agent that is not alive.
    """

    to: str
    active: Active
    planned: bool
    target: SiteAgentStatus | None
    source: SiteAgentStatus | None
    leader: LeaderStatus | None
    here: bool  # the target's data folder is on this machine
    without_files: bool = False
    leader_silent: bool = False  # ``leader`` is the last beacon of a DRaaS server that has ended
    has_copy: bool = False  # this machine has the data folder that the newest switch promotes
    periods: tuple[str, ...] = ()  # what the guard's periods without an end say
    limited: bool = False  # the stores have recorded that the wait has a limit
    folder_refusal: Refused | None = None  # why the target's data folder on this machine cannot take the database

    @property
    def running(self) -> Switch | None:
        """Return the unfinished switch that the request meets, or None if the request would begin a new one.

        That is the switch under way to any site, or one that has made the target active and is not yet protected.
        """
        switch = self.active.switch
        incomplete = switch is not None and not switch.concluded and switch.target == self.to
        return switch if self.active.under_way or incomplete else None

    @property
    def warm(self) -> bool:
        """Tell whether the target site has a standby that is ready."""
        return self.target is not None and self.target.copy_ready

    @property
    def stops_source(self) -> bool:
        """Tell whether the old primary is shut down cleanly first: the switch is planned, and its agent is alive."""
        return self.planned and self.source is not None

    @property
    def at_risk(self) -> str:
        """Describe the commits that the guard may have confirmed and that the new primary would lack.

        Such a switch needs ``--accept-loss``. Returns "" if there are none, or if the request meets a running switch.
        """
        leader = None if self.leader_silent else self.leader
        problems = leader.commits.problems if leader and leader.commits else ()
        if self.running is not None:
            return ""
        if self.periods:
            return self.periods[0]
        if guard_stands_in(problems):
            return "saves that the stores lack would be lost: work goes on unprotected"
        if not self.limited or (self.stops_source and leader is not None and leader.state == "streaming"):
            return ""
        contact = f", about {self.leader.at[:19].replace('T', ' ')} UTC," if self.leader else ""
        why = f"[system] max_wait lets {self.active.site} work on without the stores"
        return f"saves after the log's end{contact} may be lost: {why}"

    @property
    def copies(self) -> list[dict[str, Any]]:
        """Return the state of the target's copies of the application's files, or [] if the switch omits them."""
        return list(self.target.position.get("files", ())) if self.target and not self.without_files else []

    @property
    def seems_healthy(self) -> bool:
        """Tell whether the active site looks healthy to the target's agent or, without its verdict, to the leader."""
        verdict = self.target.verdict if self.target is not None else ""
        if verdict:
            return verdict in {"healthy", "slow", "store-failure", "network-failure"}
        if self.leader is None or self.leader_silent:
            return False
        return self.leader.state == "streaming" or self.leader.waits_for_line

    @property
    def is_diagnosed(self) -> bool:
        """Tell whether the target has an agent that can say whether the active site works."""
        return self.target is not None and self.target.verdict not in {"", "unknown", "cut-off"}


def check_site(request: SwitchRequest) -> None:
    """Refuse a switch to the site that is active already, unless a switch is still to be finished."""
    if request.active.site == request.to and not request.active.under_way and request.running is None:
        raise Refused(
            f"{request.to} is the active site already", hint="to activate another site: threefold failover --to SITE"
        )


def check_request(request: SwitchRequest, *, forced: bool, accepts_loss: bool = False) -> None:
    """Check that the requested switch may go ahead, and raise Refused with the reason and a hint if not.

    ``forced`` says that the operator insists although the source looks healthy. ``accepts_loss`` says that the operator
    accepts the loss of commits that the guard may have confirmed.
    """
    check_site(request)
    active, running = request.active, request.running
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
    if running and running.took_over and request.here and request.target is None and not request.has_copy:
        raise copy_elsewhere(running)
    if running:
        return  # the command continues this switch
    if request.folder_refusal is not None:
        raise request.folder_refusal
    if not request.planned and not forced and request.seems_healthy:
        raise Refused(
            f"{active.site} looks healthy: {health_evidence(request)}",
            hint="for a clean shutdown by its agent, and a switch: --planned; to switch anyway: --yes. "
            "A machine that has just been lost can look healthy for some seconds",
        )
    if request.planned and request.target is not None:
        _check_standby(request, request.target)
    if request.target is None and not request.here and active.made_active:
        raise Refused(
            f"no agent maintains a standby at {request.to}",
            hint=f"at {request.to} run: threefold standby --site {request.to}; with --rebuild if its data folder has "
            "the former primary",
        )
    if request.target is None and not request.here:
        raise Refused(
            f"no agent maintains a standby at {request.to}, and its data directory is not on this machine",
            hint=f"at {request.to} run: threefold standby --site {request.to}; or run this command there with --here",
        )
    _check_consent(request, accepts_loss=accepts_loss)


def _check_consent(request: SwitchRequest, *, accepts_loss: bool) -> None:
    """Refuse a switch that could lose commits which the guard has confirmed, unless the operator accepts that."""
    if request.at_risk and not accepts_loss:
        raise Refused(
            request.at_risk,
            hint=f"if {request.active.site} still works, restore its protection or stop its PostgreSQL first; "
            "to switch anyway: --accept-loss",
        )


def copy_elsewhere(switch: Switch) -> Refused:
    """Build the error for a process that cannot prove that its data folder is the one that ``switch`` promotes."""
    if not switch.copy_id:
        return Refused(
            f"{switch.target} is the active site already, and switch {switch.number} does not name its data folder",
            hint=f"only on the machine that began the promotion, run: threefold standby --site {switch.target}",
        )
    return Refused(
        f"{switch.target} is the active site already, with a data folder that is not on this machine",
        hint=f"continue switch {switch.number} on the machine that began the promotion, as the same user; if that "
        "machine is lost: threefold failover --to OTHER_SITE",
    )


def _check_standby(request: SwitchRequest, target: SiteAgentStatus) -> None:
    """Refuse a planned switch if the target's standby is not ready, is far behind, or lacks software or files."""
    wait = "wait until `threefold status` shows that it follows"
    only_files = request.without_files and target.copy_why.startswith("files ")
    if not target.copy_ready and not only_files:
        raise Refused(
            f"the standby at {request.to} is not ready: {target.copy_why or 'it is being prepared'}",
            hint=str(target.position.get("hint") or wait),
        )
    if lacks := [each for each in target.position.get("machine", ()) if each.startswith(LACKS)]:
        raise Refused(f"at {request.to}, {lacks[0]}", hint="install it there, and restart that site's agent")
    if (behind := bytes_behind(request.leader, target)) > _MAX_BEHIND_BYTES:
        raise Refused(
            f"the standby at {request.to} is {behind / 1e6:.0f} MB behind: the pause would be long",
            hint=wait,
        )
    if lacking := next((each for each in request.copies if each["problems"]), None):
        raise Refused(
            f"the standby at {request.to} lacks files of {lacking['name']}: {lacking['problems'][0]}",
            hint="`threefold status` shows the files agent; to switch without the files: --without-files",
        )


def bytes_behind(leader: LeaderStatus | None, agent: SiteAgentStatus) -> int:
    """Return how many bytes of the settled log the agent's standby has yet to replay, or 0 if that is unknown."""
    if leader is None or not agent.position.get("replayed"):
        return 0
    return max(0, leader.settled - Lsn.parse(str(agent.position["replayed"])))


def health_evidence(request: SwitchRequest) -> str:
    """Return the sentence that tells the operator why the active site looks healthy."""
    if request.target is not None and request.target.sentence:
        return request.target.sentence
    return "a protection service receives its changes"


def order_facts(request: SwitchRequest) -> dict[str, Any]:
    """Return the facts that the order of an operator's switch records beyond its sites and reason.

    With ``agent``, the switch waits until the agent at the source has stopped PostgreSQL. ``warm`` says that a standby
    was ready. ``accepted_loss`` and ``without_files`` are present only if they apply.
    """
    facts = {"agent": request.stops_source, "warm": request.warm}
    facts = facts | {"accepted_loss": True} if request.at_risk else facts
    return facts | {"without_files": True} if request.without_files else facts


def refusal(request: SwitchRequest, *, forced: bool, accepts_loss: bool = False) -> Refused | None:
    """Return the error with which `check_request` would refuse the switch, or None if the switch may go ahead."""
    try:
        check_request(request, forced=forced, accepts_loss=accepts_loss)
    except Refused as refused:
        return refused
    return None


def describe(
    request: SwitchRequest, now: datetime, *, forced: bool, expected: Expected | None = None, accepts_loss: bool = False
) -> dict[str, Any]:
    """Describe for a dry run what the switch would do, how long it would take, and what it would lose.

    The field ``refused`` is the error that the command itself would return now, with its hint.
    """
    leader, target, refused = request.leader, request.target, refusal(request, forced=forced, accepts_loss=accepts_loss)
    waiting = int(leader.received - leader.settled) if leader is not None else None
    expected = expected or expected_time((), warm=request.warm, planned=request.planned)
    return {
        "from": request.running.source if request.running else request.active.site,
        "to": request.to,
        "planned": request.planned,
        "steps": _steps(request),
        "detector": {
            "verdict": target.verdict if target else "",
            "sentence": target.sentence if target else f"no agent monitors from {request.to}",
        },
        "lost": _loss(request),
        "unconfirmed_bytes": waiting,
        "copy": dict(target.position) if target else None,
        "differences": list(target.position.get("differences", ())) if target else [],
        "expected": expected.text,
        "expected_seconds": expected.seconds,
        "expected_basis": expected.basis,
        "not_ready": target.copy_why if target is not None and not target.copy_ready else "",
        "leader_heard": leader.at if leader is not None else None,
        "at": now.isoformat(timespec="seconds"),
        "refused": {"error": refused.message, "hint": refused.hint} if refused else None,
    }


def _steps(request: SwitchRequest) -> list[str]:
    """List in words what the requested switch would do, in order, for a dry run."""
    if running := request.running:
        return [f"continue switch {running.number} to {running.target} after its step {running.last.kind.value}"]
    return [
        f"order switch {request.active.switch_number + 1} to {request.to}",
        *[f"the agent at {request.active.site} shuts its PostgreSQL down cleanly"] * request.stops_source,
        "fence the log: the current protection service can confirm no further saves",
        f"replay the log to its end at {request.to}" if request.target else f"restore the database at {request.to}",
        *(f"complete the files {each['name']} in {each['path']}" for each in request.copies),
        "promote it" if not request.copies else "promote the database, and start the files agent",
        "protect it: a new epoch, a new timeline, a new snapshot",
    ]


def _loss(request: SwitchRequest) -> str:
    """Say in words which confirmed changes the switch would lose, judging by the leader's last report.

    A clean shutdown loses nothing if the leader streams, because it sends all WAL to the leader.
    """
    leader, nothing = request.leader, "nothing that was confirmed"
    if request.at_risk:
        return request.at_risk
    if leader is None:
        return "unknown: no protection service has reported"
    if request.stops_source and leader.state == "streaming" and not request.leader_silent:
        return nothing
    problems = leader.commits.problems if leader.commits else ()
    if early := next((each for each in problems if effect_of(each) is Effect.UNCONFIRMED), None):
        return f"saves that the stores lack, because {early.text}"
    if leader.spool_bytes:
        return f"up to {size(leader.spool_bytes)} of saves, which are only in the spool on {leader.host}"
    if leader.durability == "async":
        return f"{nothing}, except the last changes (max_lag at most), which durability = async confirms early"
    return nothing
