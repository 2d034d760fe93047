"""Rate limits with token buckets, and the client address that they apply to."""

from __future__ import annotations

import pytest

from threefold_crm.edge.headers import RequestHeaders, client_address
from threefold_crm.edge.rate_limits import BucketRate, Buckets, bucket_key


def test_a_burst_is_accepted_and_the_next_request_must_wait() -> None:
    buckets = Buckets(BucketRate(burst=3, per_second=2))
    assert [buckets.take("a", 0.0) for _ in range(4)] == [0, 0, 0, 0.5]
    assert buckets.take("b", 0.0) == 0, "clients have separate buckets"
    assert buckets.take("a", 0.4) > 0
    assert buckets.take("a", 0.5) == 0
    assert buckets.take("a", 0.5) > 0


def test_refused_requests_take_no_tokens_and_buckets_hold_at_most_the_burst() -> None:
    buckets = Buckets(BucketRate(burst=2, per_second=1))
    for _ in range(50):
        buckets.take("a", 0.0)
    assert buckets.wait("a", 0.0) == 1.0
    assert [buckets.take("a", 1e6) for _ in range(3)] == [0, 0, 1.0]


def test_a_clock_that_steps_back_adds_no_tokens() -> None:
    buckets = Buckets(BucketRate(burst=1, per_second=1))
    assert buckets.take("a", 100.0) == 0
    assert buckets.take("a", 50.0) > 0


def test_memory_is_limited_and_empty_buckets_are_kept() -> None:
    buckets = Buckets(BucketRate(burst=2, per_second=0.001), max_buckets=100)
    buckets.take("busy", 0.0)
    buckets.take("busy", 0.0)
    for n in range(99):
        buckets.take(f"x{n}", 0.0)
    assert len(buckets) <= 100
    refilled = Buckets(BucketRate(burst=2, per_second=1), max_buckets=100)
    for n in range(100):
        refilled.take(f"x{n}", 0.0)
    refilled.take("busy", 10.0)
    refilled.take("busy", 10.0)
    assert len(refilled) == 1, "full buckets are dropped first"
    assert refilled.take("busy", 10.0) > 0


@pytest.mark.parametrize(
    ("address", "key"),
    [
        ("192.0.2.7", "192.0.2.7"),
        ("::ffff:192.0.2.7", "192.0.2.7"),
        ("2001:db8:1:2:3:4:5:6", "2001:db8:1:2::/64"),
        ("unix", "unix"),
    ],
)
def test_an_ipv6_network_has_one_bucket(address: str, key: str) -> None:
    assert bucket_key(address) == key


def test_forwarded_addresses_count_only_from_a_trusted_proxy() -> None:
    headers = RequestHeaders([(b"x-forwarded-for", b"10.9.9.9, 192.0.2.1")])
    assert client_address(("127.0.0.1", 1), headers, trust_proxy=False) == "127.0.0.1"
    assert client_address(("127.0.0.1", 1), headers, trust_proxy=True) == "192.0.2.1"
    assert client_address(("127.0.0.1", 1), RequestHeaders([]), trust_proxy=True) == "127.0.0.1"
