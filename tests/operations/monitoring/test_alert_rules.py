"""The alert rules for given histories of a system's state, evaluated by promtool."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from tests.support.monitoring.promtool import check_query, states

pytestmark = pytest.mark.skipif(not shutil.which("promtool"), reason="needs Prometheus")

UNKNOWN, UNPROTECTED = '{alertname="ThreefoldProtectionUnknown"}', '{alertname="ThreefoldUnprotected"}'


@pytest.mark.parametrize(
    ("history", "firing"),
    [
        ("????UU" * 3, [UNKNOWN]),
        ("?" * 9 + "U", [UNKNOWN]),
        ("?" * 9 + "UUp", []),
        ("?" + "U" * 15, [UNPROTECTED]),
        ("????UUp" * 3 + "???", []),
        ("??" + "_" * 15, []),
    ],
)
def test_only_a_good_measurement_ends_unknown_protection(tmp_path: Path, history: str, firing: list[str]) -> None:
    query = 'group by (alertname) (ALERTS{alertstate="firing"})'
    check_query(tmp_path, states("protect", history), 10, query, len(history) - 1, dict.fromkeys(firing, 1))
