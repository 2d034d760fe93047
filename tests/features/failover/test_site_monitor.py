"""Which of a site's hosts stands for the site."""

from dataclasses import replace

import pytest

from tests.support.failover.situations import DARK, GONE, STARTING, WELL
from threefold.features.failover.detection.postgres_monitor import representative
from threefold.protect.sites.monitor_report import PostgresObservation, ProbeResult, ServerCondition

OLD, NEW = replace(WELL, timeline=1), replace(WELL, timeline=2)
REPLICA = replace(OLD, condition=ServerCondition.STANDBY)
BUSY = replace(NEW, sql=ProbeResult.SILENT, condition=ServerCondition.UNKNOWN)


@pytest.mark.parametrize(
    ("hosts", "last", "chosen"),
    [
        ([REPLICA, OLD], 0, 1),
        ([DARK, NEW], 0, 1),
        ([OLD, NEW], 0, 1),
        ([OLD, BUSY], 1, 1),
        ([REPLICA, STARTING], 1, 1),
        ([DARK, REPLICA], 0, 1),
        ([DARK, GONE], 0, 1),
        ([DARK, DARK], 1, 1),
    ],
)
def test_representative(hosts: list[PostgresObservation], last: int, chosen: int) -> None:
    assert representative(hosts, last) == chosen
