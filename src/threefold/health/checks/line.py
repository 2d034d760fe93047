"""Warns if the line to the stores is too slow for the application. The leader has measured both, without a request."""

from __future__ import annotations

from datetime import datetime

from threefold.health.checks.context import Context
from threefold.kernel.output.finding import Finding, Severity
from threefold.protect.reports.leader_beacon import SILENCE_S, read_leader
from threefold.protect.reports.line_report import FULL, too_slow


async def check_line(context: Context) -> list[Finding]:
    """Judge the leader's report about the line. For `threefold check`, a note also says what waits for it now."""
    parts = context.parts
    leader = context.own_status() if context.in_leader else await read_leader(parts.stores, parts.keyring)
    if leader is None or leader.line is None or leader.state == "stopped":
        return []
    if (parts.clock.now() - datetime.fromisoformat(leader.at)).total_seconds() > leader.idle_s + SILENCE_S:
        return []
    note = Finding(FULL, Severity.NOTE, leader.line.text, subject="line") if leader.line.text else None
    return [each for each in (too_slow(leader.line), note) if each]
