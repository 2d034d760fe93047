"""The preview of the decision to go on without protection says its risk, and needs no store."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

from tests.features.console.states import GOING_ON, NOBODY_SAVES, PROTECTED
from threefold.features.console.actions.go_on import preview_of
from threefold.health.rules.protection import Assessment, Protection
from threefold.health.status.system_status import ProtectionStatus
from threefold.kernel.output.finding import Finding, Severity
from threefold.settings.sections.sections import Settings, load


def _settings(folder: Path, more: str = "") -> Settings:
    text = f'[system]\nname = "crm"\ndsn = "host=127.0.0.1"\n[keys]\nmaster = "file:key"\n{more}\n'
    for name in ("S1", "S2", "S3"):
        text += f'[[store]]\nname = "{name}"\nurl = "s3://{name.lower()}-dr/crm"\nprovider = "own-{name}"\n'
    (folder / "threefold.toml").write_text(text)
    return load(folder / "threefold.toml")


@pytest.mark.parametrize("status", [NOBODY_SAVES, None])
def test_the_preview_names_the_risk_also_without_a_measurement(tmp_path: Path, status: ProtectionStatus | None) -> None:
    preview = preview_of(_settings(tmp_path), status)
    assert (preview.refusal, preview.arguments, preview.needs_name) == (None, ["guard", "--now"], True)
    assert "everything that was saved in the meantime is lost" in preview.loses
    unknown_site, no_alert = preview.warnings
    assert "another site has taken over" in unknown_site
    assert "no receiver" in no_alert


def test_it_is_refused_where_it_is_needless_or_unsafe(tmp_path: Path) -> None:
    assert "the protection works" in preview_of(_settings(tmp_path), PROTECTED).refusal.message
    assert "already" in preview_of(_settings(tmp_path), GOING_ON).refusal.message
    refusal = preview_of(_settings(tmp_path, '[failover]\npolicy = "automatic"'), NOBODY_SAVES).refusal
    assert 'policy = "automatic"' in refusal.message
    assert "--release" in refusal.hint


def test_a_critical_finding_of_a_check_is_no_reason_to_go_on(tmp_path) -> None:
    found = (Finding("store-create-once/S1", Severity.CRITICAL, "S1 overwrites"),)
    status = replace(PROTECTED, assessment=Assessment(Protection.UNPROTECTED, False, found), acceptable=found)
    assert "users can save" in preview_of(_settings(tmp_path), status).refusal.message
