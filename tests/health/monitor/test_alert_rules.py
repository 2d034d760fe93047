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


@pytest.mark.parametrize(
    ("history", "firing"),
    [
        ("??????11", ["unknown"]),
        ("??????111111", ["1"]),
        ("??????11____", ["unknown"]),
        ("??????1-", []),
    ],
)
def test_the_alert_for_a_loss_does_not_end_when_its_count_arrives(
    tmp_path: Path, history: str, firing: list[str]
) -> None:
    """In ``history``, the loss is uncounted ("?"), counted ("1") or accepted ("-"), or the process is dead ("_")."""

    def values(by_letter: dict[str, str]) -> str:
        return " ".join(by_letter.get(each, "stale") for each in history)

    info = 'threefold_loss_info{{system="crm", loss="2", transactions="{}"}}'
    series = states("protect", "p" * len(history)) | {
        info.format("unknown"): values({"?": "1"}),
        info.format("1"): values({"1": "1"}),
        'threefold_losses_undecided{system="crm"}': values({"?": "1", "1": "1", "-": "0"}),
    }
    query = 'group by (transactions) (ALERTS{alertname="ThreefoldCommitsLost", alertstate="firing"})'
    expected = {f'{{transactions="{each}"}}': 1 for each in firing}
    check_query(tmp_path, series, 10, query, len(history) - 1, expected)
