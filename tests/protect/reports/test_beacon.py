"""The leader's beacon is compatible with other versions. Older ones reject unknown fields."""

from __future__ import annotations

import json
from dataclasses import replace

from threefold.kernel.crypto.keys import NONCE_BYTES, Keyring
from threefold.kernel.lsn import Lsn
from threefold.protect.primary.commit_wait import CommitReport, Effect, commit_finding
from threefold.protect.reports.leader_beacon import BEACON, LEADER, LeaderStatus, StoreLine
from threefold.protect.reports.line_report import LineReport
from threefold.protect.reports.wait_history import WaitHistory

KEYRING = Keyring(bytes(32))
FIRST_VERSION = {
    "epoch": 3, "writer": "w", "host": "h", "machine": "m", "pid": 7, "beat": 9, "at": "2026-12-21T12:00:00.000+00:00",
    "state": "streaming", "reason": "", "system_identifier": 7, "timeline": 1, "settled": "0/10", "received": "0/20",
    "durability": "sync", "rpo_seconds": 0.0, "puts_per_store": {"S1": 4}, "memory_bytes": 1, "site": "office",
    "switch": 0, "spool_bytes": 0,
    "stores": [{"name": "S1", "state": "voting", "waiting_bytes": 0, "missing": 0, "p50_ms": 1.0, "p99_ms": 2.0,
                "reason": ""}],
}  # fmt: skip


def _sealed(record: object) -> bytes:
    nonce = bytes(NONCE_BYTES)
    return nonce + KEYRING.sealer("beacon").seal(json.dumps(record).encode(), nonce=nonce, header=LEADER.encode())


def _plain(body: bytes) -> dict[str, object]:
    plain = KEYRING.sealer("beacon").open(body[NONCE_BYTES:], nonce=body[:NONCE_BYTES], header=LEADER.encode())
    record: dict[str, object] = json.loads(plain)
    return record


def test_a_beacon_without_new_data_has_the_fields_of_the_first_version() -> None:
    old = BEACON.decode(_sealed(FIRST_VERSION), KEYRING)
    assert (old.settled, old.puts_per_store, old.commits, old.voters) == (Lsn(0x10), {"S1": 4}, None, None)
    again = _plain(BEACON.encode(old, KEYRING, bytes(NONCE_BYTES)))
    assert set(again) == set(FIRST_VERSION)
    assert set(again["stores"][0]) == set(FIRST_VERSION["stores"][0])


def test_newer_fields_are_encoded_and_decoded() -> None:
    report = CommitReport(
        (commit_finding(Effect.UNCONFIRMED, "why", "do this"),),
        answered_s=0.5,
        since_s=12.0,
        clock_ahead_s=-3.0,
        error="",
    )
    status = LeaderStatus(
        1, "w", "h", "m", 7, 1, "2026-12-21T12:00:00.000+00:00", "streaming", "", 7, 1, Lsn(1), Lsn(2), "sync", 0.0,
        stores=(StoreLine("S1", "voting", 0, 0, 0.0, 0.0, ""),), puts_per_store={"S1": 4}, commits=report,
        accepted_s={"S1": 0.2}, voters=("S1",), history=WaitHistory().with_sample(1e9, 0.002, 0.0),
    )  # fmt: skip
    assert BEACON.decode(BEACON.encode(status, KEYRING, bytes(NONCE_BYTES)), KEYRING) == status


def test_a_full_line_and_bundles_add_no_field_that_the_first_version_rejects() -> None:
    status = replace(BEACON.decode(_sealed(FIRST_VERSION), KEYRING), line=LineReport(5, 6), bundled="S1")
    body = BEACON.encode(status, KEYRING, bytes(NONCE_BYTES))
    assert set(_plain(body)) == set(FIRST_VERSION)
    assert BEACON.decode(body, KEYRING) == status


def test_the_first_version_sees_a_new_part_as_another_timeline() -> None:
    """It would assign its snapshots to the first part. The other timeline makes it refuse them."""
    status = replace(BEACON.decode(_sealed(FIRST_VERSION), KEYRING), part=1)
    body = BEACON.encode(status, KEYRING, bytes(NONCE_BYTES))
    assert _plain(body)["timeline"] != status.timeline
    assert BEACON.decode(body, KEYRING) == status


def test_fields_of_a_later_version_are_ignored() -> None:
    later = FIRST_VERSION | {"colour": "blue"}
    assert BEACON.decode(_sealed(later), KEYRING).epoch == 3
