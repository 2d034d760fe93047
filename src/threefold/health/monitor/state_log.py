"""Logs when a store fails or an outage begins, and when that is over. `threefold up` shows these events. No I/O."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from threefold.health.monitor.system_condition import SystemCondition
from threefold.health.rules.causes import events_of, what_happened
from threefold.health.rules.protection import says_more
from threefold.kernel.output import state_events
from threefold.kernel.output.finding import Finding
from threefold.kernel.report import Report
from threefold.protect.reports.check_results import ERASED


class StateLog:
    """Logs a change that two observations in a row have shown.

    Only what has worked in this process can fail, so a set-up logs no fault.
    """

    def __init__(self, report: Report) -> None:
        self._report = report
        self._previous: object = None
        self._outage: str | None = None  # "" while the protection works, and None until it has
        self._has_logged_start = False
        self._erased: Finding | None = None
        self._stores_work: dict[str, bool] = {}

    def observe(self, condition: SystemCondition) -> None:
        """Compare the condition with what was logged last."""
        state = condition.assessment
        outages = [
            event for event in events_of(state.reasons) if event.is_outage or condition.problem in event.findings
        ]
        problems = condition.store_problems or {}
        seen = (bool(outages), state.goes_on, [name for name, problem in problems.items() if problem])
        has_lasted = seen == self._previous
        self._previous = seen
        for name in (name for name, problem in problems.items() if not problem):
            self._stores_work.setdefault(name, True)

        erased = next((each for each in state.reasons if each.id == ERASED), None)
        if erased is not None and erased != self._erased:
            self._report(state_events.ERASED, level="error", reason=erased.text, hint=erased.remedy)
        self._erased = erased

        if not outages and (has_lasted or self._outage is None):
            self._log_working(problems)
        elif outages and has_lasted:
            event = state_events.NOBODY_CAN_SAVE if state.nobody_can_save else state_events.INTERRUPTED
            self._log_outage(state_events.GOES_ON if state.goes_on else event, "; ".join(map(what_happened, outages)))

    def _log_outage(self, event: str, reason: str) -> None:
        """Log the beginning of an outage, and each time that it gets worse."""
        if self._outage is None:
            if not self._has_logged_start:
                self._has_logged_start = True
                self._report(state_events.NOT_YET, reason=reason)
            return
        order = ("", *state_events.OUTAGES)
        if order.index(event) > order.index(self._outage):
            self._outage = event
            self._report(event, level="error", reason=reason)

    def _log_working(self, problems: Mapping[str, str]) -> None:
        """Log that the protection works, and each store that has failed or returned."""
        ends_outage = bool(self._outage)
        if self._outage != "":
            self._outage = ""
            self._report(state_events.WORKS)
        for name, problem in problems.items():
            worked = self._stores_work.get(name)
            self._stores_work[name] = not problem
            if problem and (worked or ends_outage):
                facts: dict[str, Any] = {"reason": problem} if says_more(name, problem) else {}
                self._report(state_events.STORE_FAILED, level="warning", store=name, **facts)
            elif not problem and not worked and not ends_outage:
                self._report(state_events.STORE_RETURNED, store=name)
