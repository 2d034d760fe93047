"""`threefold check` names the keys of a known application that no set has."""

from __future__ import annotations

import pytest

from threefold.health.requirements.applications import of_left_out, written_after_row
from threefold.kernel.output.finding import Finding, Severity
from threefold.protect.applications.known_applications import Application, presets
from threefold.protect.applications.left_out import Coverage


def without_keys(found: list[Application], sets: list[str], accept: list[str] | None = None) -> list[Finding]:
    return of_left_out(Coverage(sets, accept or ()).missing_keys(found))


def test_attachments_alone_leave_the_keys_unprotected() -> None:
    (finding,) = without_keys([Application(presets()["redmine"], "tickets")], ["attachments"])
    assert finding.severity is Severity.WARNING
    assert "Redmine in database tickets keeps keys in files" in finding.text
    assert "configuration.yml" in finding.remedy


def test_accepted_keys_and_files_after_their_rows_are_named_without_a_warning() -> None:
    chatwoot = [Application(presets()["chatwoot"], "chat")]
    (keys,), (limit,) = without_keys(chatwoot, ["storage"], ["keys:chat"]), written_after_row(chatwoot)
    assert keys.severity is limit.severity is Severity.OK
    assert "The row's save does not wait for such a file" in limit.text


@pytest.mark.parametrize(
    ("preset", "sets"),
    [
        ("redmine", []),
        ("redmine", ["attachments", "configuration"]),
        ("redmine", ["attachments", "etc"]),
        ("redmine", ["everything"]),
        ("odoo", ["filestore"]),
    ],
)
def test_no_warning_if_a_set_may_have_the_keys_or_another_warning_names_them(preset: str, sets: list[str]) -> None:
    assert without_keys([Application(presets()[preset], "tickets")], sets) == []
