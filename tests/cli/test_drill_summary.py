"""The end of a drill's output says what was not checked."""

from __future__ import annotations

from dataclasses import replace

import pytest

from tests.support.sites.drill_reports import drill_result
from threefold.cli.drill.run import _steps, _summary
from threefold.cli.shared.output import Output
from threefold.features.drill.drill_result import Deviation, DrillCheck, DrillStep


def test_deviations_are_named_and_a_role_is_not_the_application(capsys: pytest.CaptureFixture[str]) -> None:
    result = replace(
        drill_result(),
        steps=(DrillStep("application", "Let the application log in", "", 1.0, "skipped", "", ""),),
        application=(DrillCheck("A role", passed=True, detail=""),),
        deviations=(Deviation("no check is set up", "Ada", "2031-01-25"),),
        not_checked=("A limit.",),
    )
    Output().result({}, _steps(result), _summary(result))
    printed = capsys.readouterr().out
    assert "only as a role" in printed
    assert "- no check is set up" in printed
