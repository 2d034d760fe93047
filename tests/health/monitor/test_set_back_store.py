"""The alert tells a store that was set back to an image from one that is unavailable."""

from dataclasses import replace

import pytest

from tests.support.statuses import status_of
from tests.support.storage.stored_data import KEYRING
from threefold.health.monitor.faults import of_stores
from threefold.health.monitor.system_condition import condition_of
from threefold.kernel.crypto.sealed_document import NONCE_BYTES
from threefold.protect.reports.leader_beacon import BEACON
from threefold.protect.reports.leader_feed import LeaderFeed


@pytest.mark.parametrize(
    ("wrote_s", "text", "remedy"),
    [(1, "store S3 was set back", "refills it by itself"), (600, "store S3 is unavailable", "threefold store status")],
)
def test_a_store_that_was_set_back_is_unavailable_only_without_writes(wrote_s: float, text: str, remedy: str) -> None:
    leader = status_of().leader
    lines = (*leader.stores[:2], replace(leader.stores[2], state="filling"))
    leader = replace(leader, stores=lines, accepted_s={"S1": 1, "S2": 1, "S3": wrote_s}, set_back=("S3",))
    feed = LeaderFeed()
    feed.written(BEACON.decode(BEACON.encode(leader, KEYRING, bytes(NONCE_BYTES)), KEYRING), {}, 0)
    (alert,) = (each for each in of_stores(condition_of(feed, 0, 1), ()) if each.is_fault)
    assert alert.text.startswith(text)
    assert remedy in alert.remedy
