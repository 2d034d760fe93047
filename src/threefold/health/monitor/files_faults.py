"""The faults and metrics of the sets of files. The leader measures them, and so notices a dead agent."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from math import inf
from typing import Final

from threefold.health.facts.fact_cache import FactCache, RefreshPace
from threefold.health.facts.fact_table import FILES_AGENT
from threefold.health.facts.store_access import StoreAccess
from threefold.health.rules.files_condition import (
    Cause,
    SetCondition,
    agent_id,
    assess_files,
    attack_id,
    attack_on,
    fault_id,
)
from threefold.health.rules.protection import Commits
from threefold.kernel.clock import Clock
from threefold.kernel.output.finding import ANY_ORIGIN, Finding, Severity
from threefold.kernel.output.metrics import Metric, Sample
from threefold.kernel.output.words import exact_duration
from threefold.protect.reports.files_beacon import BeaconSeen, FilesProblemKind, WantedSet
from threefold.protect.reports.nameless_beacon import without_names
from threefold.protect.reports.suspected_attack import IN_FILES
from threefold.recover.estimate.current_estimate import ReportedFiles, stored_files

_MAX_INTERVAL_S: Final = 20.0
_LAGGING_INTERVAL_S: Final = 3.0
_LAG: Final = "lag"
_ENDED: Final[dict[str, str]] = {
    _LAG: "their lag is within max_files_lag again",
    Cause.NOT_AWAITED: "saves wait for their agent again",
    FilesProblemKind.ROOT_MISSING: "stored files are no longer missing",
    FilesProblemKind.UNREADABLE: "the agent can read all of them again",
    FilesProblemKind.TOO_FEW_WATCHES: "all folders are watched again",
    FilesProblemKind.MASS_CHANGE: "their mass change was accepted, or was only a move",
    FilesProblemKind.ENCRYPTED: "their suspected attack was accepted, or a recovery has followed it",
    FilesProblemKind.LINK_OUT: "links no longer lead out of the set",
    FilesProblemKind.OPEN_FILE: "files no longer stay open",
    FilesProblemKind.BUSY_FILE: "large files no longer change all the time",
    FilesProblemKind.ROWS_WITHOUT_FILES: "the agent no longer reports rows without their files",
    FilesProblemKind.LOOKUP_FAILS: "the agent no longer reports a failing lookup of their rows",
    FilesProblemKind.RESTORE_INTERRUPTED: "their restore is no longer interrupted",
    FilesProblemKind.FAILING: "the agent stores them again",
}

AGENT_UP = Metric(
    "threefold_files_agent_up", "Leader only, by `standby`: 1 if the files agent is connected to the primary."
)
PROTECTED = Metric(
    "threefold_files_protected", "Leader only, by `set`: 1 only if each file of a confirmed commit is on two stores."
)
RPO = Metric("threefold_files_rpo_seconds", "Leader only, by `set`: the period whose changes a disaster would lose.")
PENDING = Metric("threefold_files_pending_bytes", "Leader only, by `set`: size of the files that are not stored yet.")
FAULT = Metric(
    "threefold_files_fault", f"Leader only, by `set` and `kind`: 1 for a fault. The kinds: {', '.join(_ENDED)}."
)


class FilesFaults:
    """Watches the beacons of the files agents for faults. ``max_lag_s`` is [alerts] max_files_lag; 0 is no limit."""

    def __init__(self, sets: Sequence[WantedSet], clock: Clock, interval_s: float, max_lag_s: float) -> None:
        self.sets = sets
        self._clock = clock
        self._interval_s = min(interval_s, _MAX_INTERVAL_S)
        self._max_lag_s = max_lag_s
        self._beacons = FactCache(clock)
        self._starting_since: dict[str, float] = {}
        self._lagging: set[str] = set()  # the agents whose beacons may say that the line is full, or no longer is

    def follow(self, sets: Sequence[WantedSet]) -> None:
        """Watch these sets from now on, and keep what is known of their agents."""
        self.sets = sets

    async def run(self, leads: Callable[[], bool], access: StoreAccess) -> None:
        """Read each agent's beacon when it is due, while this process leads. Runs until cancelled."""
        while True:
            for name in {each.standby for each in self.sets} if leads() else ():
                interval_s = _LAGGING_INTERVAL_S if name in self._lagging else self._interval_s
                pace = RefreshPace(interval_s, at_once=self._is_starting(name))
                await self._beacons.refresh(FILES_AGENT.about(name), pace, access, name)
            await self._clock.sleep(1.0)

    def _is_starting(self, standby: str) -> bool:
        """An agent's start takes seconds, and the state should not stay "degraded" for a whole interval."""
        starts = (self._starting_since.get(each.name, -inf) for each in self.sets if each.standby == standby)
        return any(self._clock.monotonic() - start < _MAX_INTERVAL_S for start in starts)

    def findings(self, commits: Commits, open_faults: Iterable[str]) -> Iterator[Finding]:
        conditions = self.conditions(commits)
        for standby, each in {each.wanted.standby: each for each in conditions}.items():
            if absent := each.faults.get(Cause.NO_AGENT):
                yield absent
            elif each.runs:
                yield Finding(agent_id(standby), Severity.OK, f"the files agent {standby} runs again")
        for each in conditions:
            name = each.wanted.name
            for kind, reason in self._faults(each).items():
                fault = attack_id(name) if kind == FilesProblemKind.ENCRYPTED else fault_id(name, kind)
                yield reason or Finding(fault, Severity.OK, f"files {name}: {_ENDED[kind]}")
        known = {f"files-agent/{each.standby}" for each in self.sets} | {f"files/{each.name}" for each in self.sets}
        attacks = {attack_id(each.name) for each in self.sets}
        for fault in open_faults:
            if fault.startswith(IN_FILES) and fault not in attacks:
                yield Finding(fault, Severity.OK, f"{fault.rpartition('/')[2]} is no longer in [[files]]")
            if fault.startswith("files") and (subject := "/".join(fault.split("/")[:2])) not in known:
                yield Finding(fault, Severity.OK, f"{subject.partition('/')[2]} is no longer in [[files]]")

    def samples(self, commits: Commits) -> Iterator[Sample]:
        conditions = self.conditions(commits)
        for standby, runs in {each.wanted.standby: each.runs for each in conditions}.items():
            yield AGENT_UP.of(runs, standby=standby)
        for each in conditions:
            name = each.wanted.name
            yield PROTECTED.of(each.lossless, set=name)
            yield RPO.of(each.rpo_s, set=name)
            yield PENDING.of(each.status.pending_bytes if each.status else None, set=name)
            for kind, reason in self._faults(each).items():
                yield FAULT.of(reason is not None, set=name, kind=str(kind))

    def conditions(self, commits: Commits) -> tuple[SetCondition, ...]:
        """Judge each set, and note since when it has been starting."""
        conditions = assess_files(self.sets, self._seen(), commits, self._clock.now())
        now = self._clock.monotonic()
        starting = (each.wanted.name for each in conditions if Cause.STARTING in each.faults)
        self._starting_since = {name: self._starting_since.get(name, now) for name in starting}
        self._lagging = {each.name for each in commits.agents or () if each.lag_s}
        self._lagging |= {each.wanted.standby for each in conditions if each.backlog}
        return conditions

    def attacks(self) -> list[Finding]:
        """Return the suspected attacks that the agents report."""
        seen = self._seen()
        return list(filter(None, (attack_on(each, seen[each.standby]) for each in self.sets if each.standby in seen)))

    def stored(self) -> ReportedFiles:
        return stored_files(self.sets, self._seen())

    def _seen(self) -> dict[str, BeaconSeen]:
        """Return the agents' beacons without the names of files, because the findings leave the machine."""
        found = {}
        for each in self.sets:
            if seen := self._beacons.value(FILES_AGENT.about(each.standby)):
                agent, is_certain = seen
                found[each.standby] = (agent and without_names(agent), is_certain)
        return found

    def _faults(self, condition: SetCondition) -> dict[str, Finding | None]:
        """By kind. None: the set does not have it. Without the agent's report, only what is present is known."""
        found = {kind: condition.faults.get(kind) for kind in _ENDED} | {_LAG: self._lag(condition)}
        found[FilesProblemKind.ENCRYPTED] = condition.attack
        if condition.status and condition.status.starting and not condition.attack:  # it may not have read its journal
            del found[FilesProblemKind.ENCRYPTED]
        complete = condition.status is not None and Cause.STARTING not in condition.faults
        return {kind: reason for kind, reason in found.items() if reason or complete}

    def _lag(self, condition: SetCondition) -> Finding | None:
        now = self._clock.monotonic()
        faults = condition.faults
        causes = [
            faults[kind] for kind in (Cause.PENDING, Cause.STARTING, Cause.FOLLOWS, Cause.NOT_AWAITED) if kind in faults
        ]
        starting_s = now - self._starting_since.get(condition.wanted.name, now)
        if not causes or not 0 < self._max_lag_s < max(condition.rpo_s or 0.0, causes[0].since_s or 0.0, starting_s):
            return None
        text = f"{causes[0].text}; the lag exceeds {exact_duration(self._max_lag_s)}"
        return Finding(
            fault_id(condition.wanted.name, _LAG),
            causes[0].severity,
            text,
            "see the log of `threefold files run`",
            explained_by=ANY_ORIGIN,
            traits=causes[0].traits,
        )
