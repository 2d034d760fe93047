"""Under load the third store gets its copies in batches, and at once when another store is late or fails."""

from __future__ import annotations

from collections import Counter

import pytest

from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.lsn import Lsn
from threefold.storage.quorum.appender import Appender
from threefold.storage.quorum.history import encode_start
from threefold.storage.quorum.objects import Codec, Header, ObjectKind
from threefold.storage.quorum.slot_view import Scope
from threefold.storage.quorum.third_copy import BatchLimits
from threefold.storage.stores.store import CreateResult, Unknown

STORES = ("S1", "S2", "S3")
LIMITS = BatchLimits()


class Load:
    """One client. The stores answer after ``took`` seconds, in the order of ``order``."""

    def __init__(self, capable=STORES, took=0.001):
        scope = Scope(STORES, Codec(Keyring(bytes(32)), 7), "0a" * 16, bundle_slots=1 << 20)
        first = scope.codec.encode(Header(ObjectKind.START, 3, 0, scope.writer, 1), encode_start((), b""))
        self.appender = Appender(scope, first, (), Lsn(0))
        self.appender.third.capable.update(capable)
        self.now, self.took, self.order = 1.0, took, ("S3", "S1", "S2")

    def offer(self):
        self.appender.offer(b"x")
        return self.appender.poll(self.now)

    def answer(self, sends):
        self.now += self.took
        for send in sorted(sends, key=lambda send: self.order.index(send.request.store)):
            self.appender.answer(send.token, CreateResult.CREATED, self.now)
        return Counter(send.request.store for send in sends)

    def commits(self, count, pause=0.0):
        """For each commit, the number of creates by store."""
        sent = []
        for _ in range(count):
            self.now += pause
            sent.append(self.answer(self.offer()))
            assert self.appender.settled == self.appender.received
        return sent


def test_the_slowest_store_gets_batches_and_in_the_end_everything():
    load = Load()
    sent = load.commits(100)
    assert {(each["S1"], each["S3"]) for each in sent} == {(1, 1)}
    assert {each["S2"] for each in sent[20:]} == {0, LIMITS.entries}
    due = load.appender.next_retry()
    assert load.now < due <= load.now + LIMITS.hold_s
    assert sum(sent, load.answer(load.appender.poll(due))) == dict.fromkeys(STORES, 100)
    assert load.appender.idle


@pytest.mark.parametrize(
    ("options", "pause"),
    [({}, 0.02), ({"took": 0.02}, 0), ({"capable": ("S1", "S2")}, 0)],
    ids=["quiet", "far", "http"],
)
def test_no_batches_where_they_save_nothing(options, pause):
    assert Load(**options).commits(50, pause) == [dict.fromkeys(STORES, 1)] * 50


def test_the_third_store_gets_its_copies_when_another_is_late():
    load = Load()
    load.commits(20)
    first, _never_answered = load.offer()
    load.answer([first])
    assert load.appender.settled == 20
    late = load.appender.next_retry()
    assert late <= load.now + load.took + LIMITS.late_s
    assert load.answer(load.appender.poll(late)).keys() == {"S2"}
    assert load.appender.settled == 21
    assert len(load.offer()) == 3


@pytest.mark.parametrize("answer", [Unknown("S1 closed the connection early"), CreateResult.EXISTS, "lost"])
def test_the_third_store_gets_its_copies_at_once_when_another_fails(answer):
    load = Load()
    load.commits(12)
    failed, other = load.offer()
    if answer == "lost":
        load.appender.drop(failed.request.store)
    else:
        load.appender.answer(failed.token, answer, load.now)
    load.answer([other, *(send for send in load.appender.poll(load.now) if send.request.store == "S2")])
    assert load.appender.settled == 13


def test_the_slowest_store_is_determined_again():
    load = Load()
    load.commits(20)
    load.order = ("S2", "S3", "S1")
    assert {each["S1"] for each in load.commits(1100)[-40:]} == {0, LIMITS.entries}
