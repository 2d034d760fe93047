"""What the switch of calls adds to the health of a system: the check that it would work."""

from __future__ import annotations

import asyncio
from functools import partial
from typing import TYPE_CHECKING

from threefold.health.health_feature import HealthFeature
from threefold.kernel.errors import ThreefoldError
from threefold.kernel.output.finding import Finding, Severity
from threefold.protect.reports.check_results import HOUR_S, Check, FindingKind

if TYPE_CHECKING:  # a sentinel does not load the checks
    from threefold.health.checks.context import Context


class CallsHealth(HealthFeature):
    checks_after = "keys"

    def checks(self, context: Context) -> list[Check]:
        return [
            Check(
                name="calls",
                question="calls can be switched",
                run=partial(check_calls, context),
                kinds={"calls": FindingKind("Calls cannot be switched.")},
                every_s=HOUR_S,
                first_after_s=HOUR_S,
                required=True,
            ),
        ]


async def check_calls(context: Context) -> list[Finding]:
    """Check that calls could be switched to both contact centres. A failure is only a warning.

    A webhook is not called, because that would move the calls.
    """
    parts = context.parts
    if not parts.settings.calls.configured:
        return []
    from threefold.features.calls.calls_wiring import call_switch_of  # noqa: PLC0415 - only with [calls]

    calls = call_switch_of(parts)
    assert calls is not None  # noqa: S101 - [calls] is configured
    try:
        await asyncio.gather(calls.preview("second"), calls.preview("main"))
    except ThreefoldError as error:
        return [
            Finding("calls", Severity.WARNING, f"cannot switch calls: {error.message}", error.hint, subject="calls")
        ]
    cause = "Kamailio has both centres" if parts.settings.calls.kamailio else "a webhook is set; it was not called"
    return [Finding("calls", Severity.OK, cause, subject="calls")]
