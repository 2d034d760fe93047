"""What `threefold check` reports about the readiness for a fail-over."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from threefold.features.failover.failover_readiness import FailoverReadiness, check_readiness
from threefold.kernel.output.finding import Severity

READY = FailoverReadiness(
    policy="automatic",
    standby="warm",
    recovery="eu",
    primary_host="10.0.0.1",
    recovery_host="10.1.0.1",
    data_dir_set=True,
    process_gone_s=2.0,
    site_gone_s=8.0,
    agent_lives=True,
    copy="",
    sentinels=("office",),
    strict=True,
    without_quorum="block",
)


def test_a_prepared_site_has_no_warnings() -> None:
    assert [(each.subject, each.severity) for each in check_readiness(READY)] == [
        ("recovery site", Severity.OK),
        ("witnesses", Severity.OK),
    ]


@pytest.mark.parametrize(
    ("changed", "name", "word"),
    [
        ({"data_dir_set": False}, "recovery site", "data_dir"),
        ({"agent_lives": False}, "recovery site", "threefold standby --site eu"),
        ({"standby": "cold"}, "recovery site", "warm"),
        ({"recovery_host": "127.0.0.1"}, "recovery address", "listen"),
        ({"recovery_host": "localhost"}, "recovery address", "listen"),
        ({"sentinels": ()}, "witnesses", "threefold sentinel"),
        ({"process_gone_s": 0.5}, "process_gone", "2s"),
        ({"site_gone_s": 3.0}, "site_gone", "8s"),
        ({"strict": False}, "strict", "strict = true"),
        ({"without_quorum": "spool"}, "without_quorum", "block"),
    ],
)
def test_risky_settings_are_reported_with_a_remedy(changed: dict[str, Any], name: str, word: str) -> None:
    (found,) = [each for each in check_readiness(replace(READY, **changed)) if each.severity is Severity.WARNING]
    assert found.subject == name
    assert word in found.remedy


def test_a_standby_that_is_not_ready_is_reported_with_the_reason() -> None:
    found = check_readiness(replace(READY, copy="its WAL is 3 GB behind"))[0]
    assert found.severity is Severity.WARNING
    assert "3 GB behind" in found.text


@pytest.mark.parametrize("host", ["127.0.0.1", "::1", "localhost", "/run/postgresql"])
def test_sites_on_one_machine_are_treated_as_a_trial(host: str) -> None:
    trial = replace(READY, primary_host=host, recovery_host="127.0.0.1", sentinels=(), policy="confirm", standby="cold")
    assert [each.severity for each in check_readiness(replace(trial, agent_lives=False))] == [Severity.OK]
