"""Checks that alerts can be delivered, without sending one."""

from __future__ import annotations

import asyncio
from typing import Final

from threefold.assembly.bootstrap.alerts import connection_tests, unreadable_secrets
from threefold.kernel.finding import Finding, Severity
from threefold.operations.monitoring.channels import failure_of
from threefold.operations.monitoring.notifier import UNDELIVERED, UNREACHABLE
from threefold.workflows.checks.context import Context

_CONSEQUENCE: Final = "this receiver would not learn of a fault"
_REMEDY: Final = "correct [alerts] or the receiver, then run `threefold alerts test`"


async def check_delivery(context: Context) -> list[Finding]:
    """Return a finding for each receiver whose secrets cannot be read, or that has not accepted the last alert."""
    failures = {name: (reason, _REMEDY) for name, reason in context.delivery_failures().items()}
    failures |= {name: (error.message, error.hint) for name, error in unreadable_secrets(context.settings).items()}
    return [_finding(UNDELIVERED, name, reason, remedy) for name, (reason, remedy) in failures.items()]


async def check_connections(context: Context) -> list[Finding]:
    """Return a finding for each receiver whose server refuses a connection or the login."""
    reported = {*context.delivery_failures(), *unreadable_secrets(context.settings)}
    tests = {name: test for name, test in connection_tests(context.settings).items() if name not in reported}
    reasons = dict(zip(tests, await asyncio.gather(*map(failure_of, tests.values())), strict=True))
    return [_finding(UNREACHABLE, name, reason, _REMEDY) for name, reason in reasons.items() if reason]


def _finding(kind: str, receiver: str, reason: str, remedy: str) -> Finding:
    if receiver == "heartbeat":
        cause, consequence = f"cannot call the heartbeat ({reason})", "its receiver cannot tell a disaster from this"
        remedy = "correct [alerts] heartbeat or its receiver" if remedy == _REMEDY else remedy
    else:
        cause, consequence = f"cannot send alerts to {receiver} ({reason})", _CONSEQUENCE
    return Finding(f"{kind}/{receiver}", Severity.WARNING, cause, remedy, consequence, subject="alerts")
