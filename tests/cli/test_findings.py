"""`threefold status` prints all that a user needs to act on a finding."""

from __future__ import annotations

from dataclasses import replace
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from tests.support.statuses import status_of
from threefold.cli.status.all_systems import _reasons
from threefold.health.rules.protection import Assessment, Protection
from threefold.health.status.status_words import pin_lines, site_name, snapshot_line
from threefold.health.status.system_status import Sites
from threefold.kernel.errors import Unavailable
from threefold.kernel.output.finding import Finding, Severity
from threefold.storage.vault.copy_records import Pin


@pytest.mark.parametrize(("hint", "shown"), [("run `threefold list`", "list"), ("", "verify")])
def test_unknown_recovery_points_have_a_hint(hint: str, shown: str) -> None:
    assert snapshot_line(Unavailable("too slow", hint=hint)).hint == f"run `threefold {shown}`"


def test_the_table_of_all_systems_names_each_serious_reason() -> None:
    reasons = (
        Finding("leader", Severity.CRITICAL, "the protection service was stopped"),
        Finding("primary", Severity.UNKNOWN, "password authentication failed"),
        Finding("snapshot", Severity.WARNING, "no snapshot yet"),
    )
    lines = _reasons(
        [Mock(system="beta", assessment=Assessment(Protection.UNPROTECTED, False, reasons), acceptable=())],
        verbose=True,
    )
    assert [each.text in "".join(lines) for each in reasons] == [True, True, False]


def test_status_names_a_pin_whose_snapshot_is_lost() -> None:
    catalogue = SimpleNamespace(summaries=[], lost_pins=lambda: [Pin("1", "audit", "gone")])
    points = SimpleNamespace(catalogue=catalogue)
    assert "pinned as audit" in str(pin_lines(points))
    assert "no recovery is possible" in str(snapshot_line(points))


def test_without_the_journal_the_status_names_the_site_that_it_has_asked() -> None:
    status = status_of(sites=Sites(trouble="late"))
    assert site_name(status) == "north"
    assert site_name(replace(status, leader=replace(status.leader, site="south", switch=1))) == "south"
