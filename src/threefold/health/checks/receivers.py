"""Checks that alerts can be delivered, without sending one."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import replace
from typing import Final

from threefold.health.alerts.alerts_wiring import connection_tests, unreadable_secrets
from threefold.health.alerts.channels import failure_of
from threefold.health.alerts.notifier import UNDELIVERED, UNREACHABLE
from threefold.health.checks.context import Context
from threefold.kernel.output.finding import Finding, Severity
from threefold.kernel.output.remedy import Command, Remedy

_CONSEQUENCE: Final = "this receiver would not learn of a fault"
_HEARTBEAT_DELAYS: Final = 3  # times [alerts] delay: one failed call counts until the next
_RETRY_S: Final = 3.0
REMEDY: Final[str] = Remedy(
    "run ", Command("alerts test").quoted, "; ", Command("alerts set").quoted, " changes the receiver"
)


async def check_delivery(context: Context) -> list[Finding]:
    """Return a finding for each receiver whose secrets cannot be read, or that has not accepted the last alert."""
    failures = {name: (reason, REMEDY) for name, reason in context.delivery_failures().items()}
    failures |= {name: (error.message, error.hint) for name, error in unreadable_secrets(context.settings).items()}
    found = {name: _finding(UNDELIVERED, name, reason, remedy) for name, (reason, remedy) in failures.items()}
    delay_s = _HEARTBEAT_DELAYS * context.settings.alerts.delay.total_seconds()
    return [replace(each, min_delay_s=delay_s) if name == "heartbeat" else each for name, each in found.items()]


async def check_connections(context: Context) -> list[Finding]:
    """Return a finding for each receiver whose server refuses a connection or the login."""
    reported = {*context.delivery_failures(), *unreadable_secrets(context.settings)}
    tests = {name: test for name, test in connection_tests(context.settings).items() if name not in reported}
    answers = await asyncio.gather(*(lasting_failure(test, context) for test in tests.values()))
    reasons = dict(zip(tests, answers, strict=True))
    return [_finding(UNREACHABLE, name, reason, REMEDY) for name, reason in reasons.items() if reason]


async def lasting_failure(test: Callable[[], None], context: Context) -> str:
    """Return why a test fails, or "". The leader tries twice, because its result stands for minutes."""
    reason = await failure_of(test)
    if not (reason and context.in_leader):
        return reason
    await context.parts.clock.sleep(_RETRY_S)
    return await failure_of(test)


def _finding(kind: str, receiver: str, reason: str, remedy: str) -> Finding:
    if receiver == "heartbeat":
        cause = f"cannot call the heartbeat ({reason})"
        consequence = "its receiver cannot tell a disaster from this"
        if remedy == REMEDY:
            remedy = Remedy("check its monitor; ", Command("alerts set").quoted, " changes its URL")
    else:
        cause = f"cannot send alerts to {receiver} ({reason})"
        consequence = _CONSEQUENCE
    return Finding(f"{kind}/{receiver}", Severity.WARNING, cause, remedy, consequence, subject="alerts")
