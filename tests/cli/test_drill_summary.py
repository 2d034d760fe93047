"""The end of a drill's output says what was not checked."""

from __future__ import annotations

import sys
from dataclasses import replace
from pathlib import Path

import pytest

from tests.support.sites.drill_reports import drill_result
from threefold.cli.drill.run import _show_briefly, _steps, _summary
from threefold.cli.drill.short_output import height, hidden, progress_line
from threefold.cli.shared.output import Output
from threefold.features.drill.drill_result import Deviation, DrillCheck, DrillFailure, DrillStep
from threefold.features.drill.reports.archive import KeptReport
from threefold.kernel.errors import ThreefoldError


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


def test_a_message_does_not_continue_the_line_of_the_progress(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sys.stderr, "isatty", lambda: True)
    monkeypatch.setenv("TERM", "xterm")
    with progress_line(Output()) as progress:
        progress.step("estimate", "estimating")
        with hidden(progress):
            Output().note("The drill needs")
    assert "\x1b[2KThe drill needs\n" in capsys.readouterr().err


@pytest.mark.parametrize("fails", [False, True])
def test_a_long_result_fits_into_its_lines(fails: bool, capsys: pytest.CaptureFixture[str]) -> None:
    long = "The server has written a long message. " * 50
    result = replace(
        drill_result("failed" if fails else "passed"),
        deviations=(Deviation(long, "Ada", "2031-01-25"),) * 30,
        failure=DrillFailure("files", long, f"run `threefold status`. {long}") if fails else None,
    )
    kept = KeptReport(Path("/reports" * 12), "", 1, "", True, "2031-06-01", ("S2 does not answer",))
    try:
        _show_briefly(result, kept, ["uploads/a.pdf (missing)"] * 15 * fails, Output(), 17)
    except ThreefoldError as error:
        Output().error(error)
    printed = "".join(capsys.readouterr())
    assert 14 <= height(*printed.splitlines()) <= 17
    wanted = ("uploads/a.pdf", "hint: run `threefold status`") if fails else ("Recovery time", "more in the report")
    assert all(each in printed for each in wanted), printed
