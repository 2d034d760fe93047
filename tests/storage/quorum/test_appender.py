"""Each guarantee of the appender separately. tests/system/simulation tests them together."""

from __future__ import annotations

import os
from dataclasses import replace

import pytest

from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.lsn import Lsn
from threefold.storage.quorum.appender import Appender
from threefold.storage.quorum.constants import WINDOW
from threefold.storage.quorum.dispatcher import Encode, Encoded, Send
from threefold.storage.quorum.history import encode_start
from threefold.storage.quorum.object_keys import bundle_key
from threefold.storage.quorum.objects import Codec, Header, ObjectKind
from threefold.storage.quorum.requests import Create, Read
from threefold.storage.quorum.slot_view import Scope
from threefold.storage.quorum.writer_limits import AppenderLimits
from threefold.storage.stores.store import CreateResult, Unknown

_CODEC = Codec(Keyring(bytes(32)), 7)
_SCOPE = Scope(("S1", "S2", "S3"), _CODEC, "0a" * 16, segment_bytes=1024)


def _appender(**limits: int) -> Appender:
    header = Header(ObjectKind.START, 3, 0, _SCOPE.writer, 1, Lsn(0), Lsn(0))
    return Appender(_SCOPE, _CODEC.encode(header, encode_start((), b"")), (), Lsn(0), AppenderLimits(**limits))


def _by_store(sends: list[Send]) -> dict[str, list[Send]]:
    found: dict[str, list[Send]] = {"S1": [], "S2": [], "S3": []}
    for send in sends:
        if not isinstance(send.request, Encode):
            found[send.request.store].append(send)
    return found


def _offer(appender: Appender, data: bytes) -> dict[str, list[Send]]:
    appender.offer(data)
    return _by_store(appender.poll(0.0))


def _encoded(request: Encode) -> Encoded:
    return Encoded(_CODEC.encode_parts(request.header, request.parts))


def _reaches_a_running_store(send: Send) -> bool:
    return isinstance(send.request, Encode) or send.request.store != "S3"


def test_an_entry_is_settled_on_two_stores() -> None:
    appender = _appender()
    sent = _offer(appender, b"abc")
    appender.answer(sent["S1"][0].token, CreateResult.CREATED, 0.0)
    assert appender.settled == 0
    appender.answer(sent["S3"][0].token, CreateResult.CREATED, 0.0)
    assert appender.settled == 3


def test_an_entry_is_settled_only_after_all_earlier_ones() -> None:
    appender = _appender()
    first, second = _offer(appender, b"abc"), _offer(appender, b"def")
    for store in ("S1", "S2"):
        appender.answer(second[store][0].token, CreateResult.CREATED, 0.0)
    assert appender.settled == 0
    for store in ("S2", "S3"):
        appender.answer(first[store][0].token, CreateResult.CREATED, 0.0)
    assert appender.settled == 6


def test_the_window_limits_the_slots_in_flight() -> None:
    appender = _appender()
    slots = [_offer(appender, b"x")["S1"] for _ in range(WINDOW + 3)]
    assert [len(sends) for sends in slots] == [1] * WINDOW + [0] * 3


def test_after_a_lost_reply_the_entry_is_read_back() -> None:
    appender = _appender()
    create = _offer(appender, b"abc")["S1"][0]
    assert isinstance(create.request, Create)
    appender.answer(create.token, CreateResult.EXISTS, 0.0)
    (read,) = _by_store(appender.poll(0.0))["S1"]
    assert isinstance(read.request, Read)
    appender.answer(read.token, create.request.body, 0.0)
    assert not appender.fenced
    assert not appender.queues["S1"].waiting


def _bundled() -> tuple[Appender, dict[str, Send]]:
    """An appender that is sending a bundle of slots 1 to 3."""
    header = Header(ObjectKind.START, 3, 0, _SCOPE.writer, 1, Lsn(0), Lsn(0))
    scope = replace(_SCOPE, bundle_slots=4)
    appender = Appender(scope, _CODEC.encode(header, encode_start((), b"")), (), Lsn(0))
    for _ in range(3):
        sent = _offer(appender, b"x")
        for store in ("S1", "S2", "S3"):
            appender.answer(sent[store][0].token, CreateResult.CREATED, 0.0)
    (encode,) = appender.poll(0.0)
    assert isinstance(encode.request, Encode)
    appender.answer(encode.token, _encoded(encode.request), 0.0)
    return appender, {store: sends[0] for store, sends in _by_store(appender.poll(0.0)).items()}


@pytest.mark.parametrize("answer", [CreateResult.EXISTS, Unknown("403 Forbidden"), CreateResult.CREATED])
def test_nothing_waits_for_a_bundle(answer: CreateResult | Unknown) -> None:
    appender, sent = _bundled()
    assert [send.request.key for send in sent.values() if isinstance(send.request, Create)] == [bundle_key(3, 0)] * 3
    for send in sent.values():
        appender.answer(send.token, answer, 0.0)
    assert not appender.fenced
    assert appender.idle
    assert appender.next_retry() is None
    entry = _offer(appender, b"y")
    for store in ("S1", "S2"):
        appender.answer(entry[store][0].token, CreateResult.CREATED, 0.0)
    assert appender.settled == 4
    assert all(queue.failures == queue.missing == 0 for queue in appender.queues.values())


def test_a_bundle_contains_settled_entries_only() -> None:
    header = Header(ObjectKind.START, 3, 0, _SCOPE.writer, 1, Lsn(0), Lsn(0))
    appender = Appender(replace(_SCOPE, bundle_slots=4), _CODEC.encode(header, encode_start((), b"")), (), Lsn(0))
    sent = [_offer(appender, b"x") for _ in range(3)]
    for each in (1, 2):
        for store in ("S1", "S2"):
            appender.answer(sent[each][store][0].token, CreateResult.CREATED, 0.0)
    assert appender.poll(0.0) == []
    for store in ("S1", "S2"):
        appender.answer(sent[0][store][0].token, CreateResult.CREATED, 0.0)
    (encode,) = appender.poll(0.0)
    assert isinstance(encode.request, Encode)
    assert encode.request.header.kind is ObjectKind.BUNDLE


def test_a_seal_fences_the_appender_permanently() -> None:
    appender = _appender()
    sent = _offer(appender, b"abc")
    appender.answer(sent["S1"][0].token, CreateResult.EXISTS, 0.0)
    (read,) = _by_store(appender.poll(0.0))["S1"]
    appender.answer(read.token, _CODEC.encode(Header(ObjectKind.SEAL, 3, 1, "0b" * 16)).body, 0.0)
    assert appender.fenced
    for store in ("S2", "S3"):
        appender.answer(sent[store][0].token, CreateResult.CREATED, 0.0)
    assert appender.settled == 0
    assert appender.poll(0.0) == []


def test_an_unknown_result_is_retried_with_the_same_bytes_after_a_pause() -> None:
    appender = _appender()
    create = _offer(appender, b"abc")["S1"][0]
    appender.answer(create.token, Unknown("time-out"), 10.0)
    assert _by_store(appender.poll(10.0))["S1"] == []
    again = appender.next_retry()
    assert again is not None
    assert again > 10.0
    (retry,) = _by_store(appender.poll(again))["S1"]
    assert retry.request == create.request


def test_a_damaged_reply_does_not_fence_and_is_read_again() -> None:
    appender = _appender()
    create = _offer(appender, b"abc")["S1"][0]
    appender.answer(create.token, CreateResult.EXISTS, 0.0)
    for _ in range(3):
        (read,) = _by_store(appender.poll(0.0))["S1"]
        assert isinstance(read.request, Read)
        appender.answer(read.token, b"damaged", 0.0)
    assert not appender.fenced
    assert _by_store(appender.poll(0.0))["S1"] == []
    assert appender.queues["S1"].missing == 1


def test_an_entry_that_is_damaged_on_two_stores_blocks_the_epoch() -> None:
    appender = _appender()
    before, sent = _offer(appender, b"abc"), _offer(appender, b"def")
    for store in ("S1", "S2"):
        appender.answer(before[store][0].token, CreateResult.CREATED, 0.0)
        appender.answer(sent[store][0].token, CreateResult.EXISTS, 0.0)
        assert not appender.blocked
        for _ in range(3):
            (read,) = _by_store(appender.poll(0.0))[store]
            appender.answer(read.token, b"damaged", 0.0)
    assert appender.blocked
    assert appender.end == (3, 1)
    appender.answer(sent["S3"][0].token, CreateResult.CREATED, 0.0)
    assert appender.settled == 3
    assert appender.poll(0.0) == []
    assert appender.next_retry() is None


def test_the_bytes_in_flight_are_limited() -> None:
    """The limit applies to each store and in total. More large entries would all be late on a slow connection."""
    appender = _appender(entry_bytes=512, flying_bytes=2048)
    sent = _offer(appender, os.urandom(WINDOW * 512))  # incompressible, with 100 bytes of overhead for each entry
    assert [len(sends) for sends in sent.values()] == [4, 4, 4]
    assert appender.unsettled == 4
    for store in ("S1", "S2"):
        appender.answer(sent[store][0].token, CreateResult.CREATED, 0.0)
    assert [len(sends) for sends in _by_store(appender.poll(0.0)).values()] == [1, 1, 0]


def test_an_entry_above_the_limit_is_sent_alone() -> None:
    appender = _appender(entry_bytes=1000, flying_bytes=100)
    sent = _offer(appender, os.urandom(2000))
    assert [len(sends) for sends in sent.values()] == [1, 1, 1]


def test_simultaneous_failures_count_as_one() -> None:
    """A broken connection fails all requests in flight. That is one failure of the store, not eight."""
    appender = _appender()
    sends = [_offer(appender, b"x")["S1"][0] for _ in range(WINDOW)]
    for send in sends:
        appender.answer(send.token, Unknown("connection reset"), 1.0)
    first = appender.next_retry()
    assert first is not None
    assert first == 1.0 + AppenderLimits().retry_first
    again = _by_store(appender.poll(first))["S1"]
    assert len(again) == WINDOW
    appender.answer(again[0].token, Unknown("connection reset"), first)
    assert appender.next_retry() == first + 2 * AppenderLimits().retry_first


def test_failed_entries_are_retried_in_their_order() -> None:
    """If only some of them fit, the lowest slot must be first, because the others wait for it."""
    appender = _appender(entry_bytes=512, flying_bytes=2048)
    sends = _offer(appender, os.urandom(WINDOW * 512))["S1"]
    for send in (sends[1], sends[3], sends[0], sends[2]):
        appender.answer(send.token, Unknown("connection reset"), 1.0)
    bytes_of_all = appender.queues["S1"].waiting_bytes
    again = _by_store(appender.poll(2.0))["S1"]
    assert [each.request for each in again] == [each.request for each in sends]
    assert bytes_of_all - appender.queues["S1"].waiting_bytes == sum(
        len(each.request.body) for each in again if isinstance(each.request, Create)
    )


def test_damaged_replies_are_counted_for_each_store() -> None:
    appender = _appender()
    sent = _offer(appender, b"abc")
    for store, times in (("S1", 2), ("S2", 1)):
        appender.answer(sent[store][0].token, CreateResult.EXISTS, 0.0)
        for _ in range(times):
            (read,) = _by_store(appender.poll(0.0))[store]
            appender.answer(read.token, b"damaged in transit", 0.0)
    assert [appender.queues[store].missing for store in ("S1", "S2")] == [0, 0]


def test_a_fenced_appender_has_no_retries() -> None:
    appender = _appender()
    sent = _offer(appender, b"abc")
    appender.answer(sent["S2"][0].token, Unknown("time-out"), 0.0)
    assert appender.next_retry() is not None
    appender.answer(sent["S1"][0].token, CreateResult.EXISTS, 0.0)
    (read,) = _by_store(appender.poll(0.0))["S1"]
    appender.answer(read.token, _CODEC.encode(Header(ObjectKind.SEAL, 3, 1, "0b" * 16)).body, 0.0)
    assert appender.fenced
    assert appender.next_retry() is None


def test_the_queue_of_an_unavailable_store_is_limited() -> None:
    appender = _appender(lag_bytes=2000, entry_bytes=100)
    for number in range(200):
        appender.offer(bytes([number]) * 50)
        while sends := [send for send in appender.poll(0.0) if _reaches_a_running_store(send)]:
            for send in sends:
                made = isinstance(send.request, Encode) and _encoded(send.request)
                appender.answer(send.token, made or CreateResult.CREATED, 0.0)
    assert appender.settled == 200 * 50
    assert appender.queues["S3"].missing > 100
    assert appender.queues["S3"].waiting_bytes <= 2000 + 300


def test_a_dropped_store_no_longer_counts() -> None:
    appender = _appender()
    sent = _offer(appender, b"abc")
    appender.answer(sent["S2"][0].token, CreateResult.CREATED, 0.0)
    appender.drop("S2")
    appender.answer(sent["S1"][0].token, CreateResult.CREATED, 0.0)
    assert appender.settled == 0
    appender.answer(sent["S3"][0].token, CreateResult.CREATED, 0.0)
    assert appender.settled == 3


def test_a_dropped_stores_reply_with_another_key_does_not_count() -> None:
    appender = _appender()
    sent = _offer(appender, b"abc")
    other = Codec(Keyring(bytes([1]) * 32), 7).encode(Header(ObjectKind.SEAL, 4, 1, "0b" * 16)).body
    for store in ("S2", "S1"):
        appender.answer(sent[store][0].token, CreateResult.EXISTS, 0.0)
        (read,) = _by_store(appender.poll(0.0))[store]
        appender.answer(read.token, other, 0.0)
        if store == "S2":
            appender.drop("S2")
    assert not appender.fenced


def test_a_segment_on_two_stores_covers_its_slots() -> None:
    appender = _appender()
    tokens: dict[str, list[Send]] = _offer(appender, b"a" * 1500)
    for store in ("S1", "S2"):
        for send in tokens[store]:
            appender.answer(send.token, CreateResult.CREATED, 0.0)
    (encode,) = [send for send in appender.poll(0.0) if isinstance(send.request, Encode)]
    assert isinstance(encode.request, Encode)
    assert encode.request.parts == (b"a" * 1024,)
    assert (encode.request.header.epoch, encode.request.header.slot) == (3, 2)
    appender.answer(encode.token, _encoded(encode.request), 0.0)
    assert appender.covered is None
    puts = _by_store(appender.poll(0.0))
    for store in ("S1", "S2"):
        appender.answer(puts[store][0].token, CreateResult.CREATED, 0.0)
    assert appender.covered == (3, 2)


def test_commits_do_not_wait_for_the_backlog_of_a_store_that_they_need() -> None:
    appender, to_s3 = _appender(), []
    for _ in range(200):
        sent = _offer(appender, b"x")
        to_s3 += sent["S3"]
        for send in sent["S1"] + sent["S2"]:
            appender.answer(send.token, CreateResult.CREATED, 0.0)
    sent = _offer(appender, b"y")
    assert not sent["S3"]
    appender.answer(sent["S1"][0].token, CreateResult.CREATED, 0.0)
    appender.answer(sent["S2"][0].token, Unknown("S2 cannot be reached"), 0.0)
    (first,) = appender.poll(0.0)
    appender.answer(first.token, CreateResult.CREATED, 0.0)
    assert appender.settled == 201
    for send in to_s3:
        appender.answer(send.token, CreateResult.CREATED, 0.0)
        to_s3.extend(appender.poll(0.0))
    assert len(to_s3) == 200
    assert appender.queues["S3"].waiting_bytes == 0
