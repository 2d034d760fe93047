"""The error of a failed start is given as the cause only while it can still apply."""

from __future__ import annotations

import pytest

from threefold.health.rules.causes import events_of
from threefold.health.rules.failed_starts import with_servers_failure
from threefold.health.rules.judgement import Core, Surroundings, judge
from threefold.health.rules.protection import Assessment, Commits, Protection
from threefold.protect.reports.start_failure import StartFailure

_MONTH_S = 30 * 86400.0


@pytest.mark.parametrize(
    ("measured", "age_s", "is_named"),
    [(Protection.UNKNOWN, 5.0, True), (Protection.UNKNOWN, _MONTH_S, False), (Protection.UNPROTECTED, _MONTH_S, True)],
)
def test_an_old_error_only_explains_a_measured_fault(measured: Protection, age_s: float, is_named: bool) -> None:
    failure = StartFailure(process="threefold", message="no key", hint="", age_s=age_s)
    judged = with_servers_failure(Assessment(measured, False, ()), [failure], None, Commits(()))
    assert any("no key" in each.cause for each in judged.reasons) is is_named
    assert judged.protection is (Protection.UNPROTECTED if is_named else measured)


def test_a_refused_login_is_one_cause() -> None:
    failure = StartFailure(process="threefold", message="wrong password", hint="set it", age_s=5.0)
    core = Core(Commits(None, "wrong password", is_login_refused=True), failures=(failure,))
    (event,) = events_of(judge(core, Surroundings()).whole.reasons)
    assert event.cause.remedy == "set it"
