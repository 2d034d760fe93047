"""Decides when a monitor is calm, and so sends fewer requests to the stores. Pure: the time is an argument.

A monitor is calm when the active primary, the leader and the stores have worked for `CALM_AFTER_S`, and no probe has
changed its result. The probes of PostgreSQL keep their pace, and the first late answer ends the calm. So the time until
a site is given up is the same.
"""

from __future__ import annotations

from typing import Final

from threefold.features.failover.detection.monitor_report import MonitorReport, ProbeResult, ServerCondition
from threefold.protect.reports.leader_beacon import PERIOD_S, LeaderStatus

CALM_AFTER_S: Final = 30.0
_MAX_ANSWER_AGE_S: Final = 0.9  # a query is sent every half second


class Calm:
    """Tracks for how long a monitor has seen everything work without a change."""

    def __init__(self) -> None:
        self._results: object = None
        self._since = 0.0

    def observe(self, report: MonitorReport, leader: LeaderStatus | None, now: float) -> bool:
        """Record the monitor's own latest ``report``, and return whether the monitor is calm.

        Any fault or changed result starts the wait of `CALM_AFTER_S` again.
        """
        sites = [(each.host, each.process, each.sql, each.condition, each.timeline) for each in report.sites.values()]
        results = sites, report.draas.epoch
        if results != self._results or leader is None or not _all_work(report, leader):
            self._results, self._since = results, now
        return now - self._since >= CALM_AFTER_S


def _all_work(report: MonitorReport, leader: LeaderStatus) -> bool:
    """Tell whether the primary, the DRaaS server and all stores work and answer promptly, as a calm requires."""
    primary = report.of(leader.site)
    return (
        {primary.sql, primary.process, report.draas.seen, *report.stores.values()} == {ProbeResult.OK}
        and primary.condition is ServerCondition.SERVING
        and primary.write in {ProbeResult.OK, ProbeResult.UNKNOWN}
        and (primary.sql_age_s or 0.0) <= _MAX_ANSWER_AGE_S
        and leader.state == "streaming"
        and all(age < 1.5 * PERIOD_S for age in leader.accepted_s.values())
    )
