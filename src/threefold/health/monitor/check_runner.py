"""Runs the checks on their schedule while this process leads, and keeps their results.

All times are monotonic, so a wrong clock neither skips nor delays a check.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import dataclass, replace
from math import inf
from typing import Final

from threefold.kernel.clock import Clock
from threefold.kernel.errors import ThreefoldError
from threefold.kernel.output.finding import Finding, Severity, Trait
from threefold.kernel.output.remedy import Command
from threefold.kernel.process.start_order import after_starts
from threefold.protect.applications.acceptance import accepts
from threefold.protect.reports.check_results import OVERDUE, Check, Results, is_within, updated
from threefold.protect.reports.leader_feed import LeaderFeed

_TURN_S: Final = 1.0
_TIMEOUT_S: Final = 60.0
_OVERDUE_S: Final = 3600.0
_MIN_RETRY_S: Final = 15.0
_MAX_UNANSWERED_RETRY_S: Final = 600.0  # so a daily check has several attempts before it is overdue
_RETRIES_PER_INTERVAL: Final = 12


async def attempt(check: Check, timeout_s: float | None = _TIMEOUT_S) -> Sequence[Finding] | str:
    """Run a check once. Returns its findings, or the reason why it has none."""
    try:
        async with asyncio.timeout(timeout_s):
            return await check.run()
    except ThreefoldError as error:
        return error.message
    except TimeoutError:
        return "no answer in time"
    except Exception as error:  # noqa: BLE001 - a faulty check must not end the others; its text may contain a secret
        return f"the check failed with {type(error).__name__}"


@dataclass(slots=True)
class _State:
    """What is known of one check. ``unknown`` has the ids and kinds for which its last run had no answer."""

    check: Check
    unknown: Collection[str]
    findings: tuple[Finding, ...] = ()
    began_at: float = -inf
    is_running: bool = False
    trouble: str = ""
    unanswered_since: float = inf
    is_overdue: bool = False

    def interval_s(self, accepted: Collection[str], *, idle: bool) -> float:
        """Return the time between two runs. It is shorter after a fault, so that a repair is soon noticed."""
        regular_s = max(self.check.every_s or inf, self.check.idle_every_s if idle else 0.0)
        has_fault = any(each.is_fault and not accepts(accepted, each) for each in self.findings)
        if not has_fault and (self.is_overdue or not self.trouble):
            return regular_s
        limit_s = _MAX_UNANSWERED_RETRY_S if self.trouble and not self.is_overdue else inf
        return min(regular_s, limit_s, max(regular_s / _RETRIES_PER_INTERVAL, _MIN_RETRY_S))


class CheckRunner:
    """Runs the checks of one system. ``accepted`` returns the present value of [system] accept."""

    def __init__(self, checks: Sequence[Check], accepted: Callable[[], Collection[str]], clock: Clock) -> None:
        self.accepted = accepted
        self._checks = [each for each in checks if each.every_s is not None]
        self._clock = clock
        self._states: list[_State] = []

    async def run(self, feed: LeaderFeed) -> None:
        """Run each check when it is due, and give the results to ``feed`` for the beacon. Runs until cancelled."""
        await after_starts(self._clock)
        while True:
            await self._clock.sleep(_TURN_S)
            if feed.leads(self._clock.monotonic()):
                await self._while_leading(feed)

    def results(self) -> Results:
        """Return the newest result of each check, and a finding for each cause that keeps checks from answering."""
        needed = (each for each in reversed(self._states) if each.check.needs_answer)
        by_cause = {each.trouble: each for each in needed if each.is_overdue and each.trouble}
        overdue = tuple(map(_overdue, by_cause.values()))
        return {each.check.name: each.findings for each in self._states} | {OVERDUE: overdue}

    def alerts(self, open_faults: Collection[str]) -> Iterator[Finding]:
        """Yield what begins or ends an alert. An open one ends only if its fault is accepted or known to be gone."""
        found = {each.id: each for own in self.results().values() for each in own}
        unconfirmed = [name for state in self._states for name in state.unknown]
        for each in (each for each in found.values() if not is_within(each.id, unconfirmed)):
            yield self.unless_accepted(replace(each, severity=Severity.WARNING) if each.is_reminder else each)
        faults = [each.id for each in found.values() if self.unless_accepted(each).is_fault]
        for fault in (each for each in open_faults if each not in found):
            # A finding can merge with others into the id above it, and split again.
            persists = is_within(fault, faults) or any(is_within(each, [fault]) for each in faults)
            if not persists and any(_rules_out(each, fault) for each in self._states):
                yield Finding(fault, Severity.OK, f"the finding {fault} no longer applies", traits=(Trait.UNWORDED,))

    def unless_accepted(self, finding: Finding) -> Finding:
        """Return the finding for the alerts, or the end of its fault if the settings accept it."""
        if finding.is_fault and accepts(self.accepted(), finding):
            return Finding(finding.id, Severity.OK, f"the settings accept the finding {finding.id}")
        return finding

    async def _while_leading(self, feed: LeaderFeed) -> None:
        """Begin with the previous leader's findings, so that a restart repairs nothing. Those are checked first."""
        self._states = [_State(each, each.kinds, feed.checks.get(each.name, ())) for each in self._checks]
        led_since = self._clock.monotonic()
        async with asyncio.TaskGroup() as running:
            while feed.leads(now := self._clock.monotonic()):
                for state in self._states:
                    _note_delay(state, feed, now)
                    if not state.is_running and _is_due(state, feed, self.accepted(), led_since, now):
                        state.is_running = True
                        state.began_at = now
                        running.create_task(self._run_once(state, feed))
                feed.checks = self.results()
                await self._clock.sleep(_TURN_S)

    async def _run_once(self, state: _State, feed: LeaderFeed) -> None:
        found = await attempt(state.check)
        if isinstance(found, str):
            state.unknown = state.check.kinds
            state.trouble = found
        else:
            unknown = [each for each in found if each.severity is Severity.UNKNOWN]
            state.unknown = [each.id for each in unknown]
            state.trouble = next((each.cause for each in unknown if each.cause), "")
            state.findings = updated(state.check, state.findings, found)
        state.is_running = False
        feed.checks = self.results()


def _is_due(state: _State, feed: LeaderFeed, accepted: Collection[str], led_since: float, now: float) -> bool:
    if feed.checks_asked_at > state.began_at:
        return True
    if state.began_at == -inf:
        return bool(state.findings) or now - led_since >= state.check.first_after_s
    return now - state.began_at >= state.interval_s(accepted, idle=feed.is_idle(now))


def _note_delay(state: _State, feed: LeaderFeed, now: float) -> None:
    """Mark a check that has had no answer for too long. An outage does not count: it has a finding of its own."""
    status = feed.status
    has_outage = status is None or status.state != "streaming" or any(each.state == "silent" for each in status.stores)
    if not state.trouble:
        state.unanswered_since = inf
        state.is_overdue = False
    elif has_outage:
        state.unanswered_since = inf
    else:
        state.unanswered_since = min(state.unanswered_since, now)
        state.is_overdue |= now - state.unanswered_since > _OVERDUE_S


def _overdue(state: _State) -> Finding:
    cause = f"the check {state.check.name} has had no answer for more than an hour ({state.trouble})"
    consequence = f"it is unknown whether {state.check.question}"
    return Finding(f"{OVERDUE}/{state.check.name}", Severity.WARNING, cause, Command("check"), consequence)


def _rules_out(state: _State, fault: str) -> bool:
    """Decide whether the check's last run would have found this fault."""
    if fault == f"{OVERDUE}/{state.check.name}":
        return state.unknown != state.check.kinds and not state.trouble
    return is_within(fault, state.check.kinds) and not is_within(fault, state.unknown)
