"""The DRaaS server polls quickly and reads the log ahead when a switch is likely, and only then."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from threefold.kernel.clock import SystemClock
from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.errors import Unavailable
from threefold.postgres.liveness import LivenessWatch, Work
from threefold.protect.leader.draas_server import IDLE_S, STREAMING_S, SitePoll
from threefold.protect.leader.read_ahead import ReadAhead
from threefold.protect.primary.active_site import ActiveSite
from threefold.storage.quorum.entry_cache import EntryCache


def test_polling_is_fast_for_a_limited_time_after_the_primary_was_lost() -> None:
    poll, intervals = SitePoll(), []
    for now, lost in ((0, False), (1, True), (30, True), (100, True), (101, False), (102, True), (103, True)):
        poll.observe_primary(now, lost=lost)
        intervals.append(poll.interval(now, has_primary=not lost))
    assert intervals == [STREAMING_S, IDLE_S, 0.1, IDLE_S, STREAMING_S, IDLE_S, 0.1]


def test_polling_is_fastest_at_the_start_of_the_promotion() -> None:
    ordered = ActiveSite("office", None, under_way=True, newest=1)
    promoting = ActiveSite("cloud", None, under_way=True, switch=1, newest=1)
    serving = ActiveSite("cloud", None, switch=1, newest=1)
    poll, intervals = SitePoll(), []
    for now, site in ((0, ordered), (600, promoting), (610, promoting), (611, serving)):
        poll.observe_site(site, now)
        intervals.append(poll.interval(now))
    assert intervals == [0.1, 0.015, 0.1, IDLE_S]


@pytest.mark.parametrize("answers", [True, False])
async def test_a_silent_primary_is_overdue_before_its_connection_ends_and_an_idle_one_never(answers: bool) -> None:
    def request_keepalive() -> None:
        watch.heard = answers

    connection: Any = None
    watch = LivenessWatch(connection, request_keepalive)
    watch.work, watch.waiting = Work.STREAM, asyncio.get_running_loop().create_future()
    overdue = []
    for _ in range(4):
        watch.close()
        watch._tick()
        overdue.append(watch.overdue)
    watch.close()
    assert overdue == [False, False, not answers, not answers]
    assert not watch.waiting.done()


async def test_the_log_is_read_once_for_each_alarm(monkeypatch: pytest.MonkeyPatch) -> None:
    clock, reads = SystemClock(), []

    async def read_extent(*_: object, **__: object) -> None:
        reads.append(clock.monotonic())
        raise Unavailable("no store answers")

    monkeypatch.setattr("threefold.protect.leader.read_ahead.read_extent", read_extent)
    monkeypatch.setattr(clock, "monotonic", lambda: 0)
    read_ahead = ReadAhead({}, Keyring(bytes(32)), clock, EntryCache())
    for now, likely in ((0, False), (1, True), (50, True), (51, False), (52, True), (53, False), (54, True)):
        monkeypatch.setattr(clock, "monotonic", lambda now=now: now)
        read_ahead.update(switch_likely=likely)
        await read_ahead.finish()
    assert reads == [1, 52, 54]


def test_the_journal_is_read_in_full_regularly_and_throughout_a_switch():
    poll = SitePoll()
    assert poll.last_switch(0) is None
    poll.observe_site(ActiveSite("office", None, newest=3), 100)
    assert [poll.last_switch(now) for now in (101, 119, 120)] == [3, 3, None]
    poll.observe_primary(100, lost=True)
    assert [poll.last_switch(now) for now in (101, 102)] == [3, None]
    poll.observe_site(ActiveSite("office", None, under_way=True, newest=4), 103)
    assert poll.last_switch(103) is None
