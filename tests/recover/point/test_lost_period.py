"""A moment between a server's last stored commit and its replacement keeps its warning."""

import signal
from datetime import UTC, datetime
from types import SimpleNamespace

import pytest

from tests.support.sites.protect_process import site
from tests.support.sites.recovery import KEYRING
from threefold.kernel.lsn import Lsn
from threefold.protect.production.recovery_marks import recovery_mark
from threefold.protect.reports.lost_commits import reason_of_part
from threefold.recover.point.point_doubts import _within_period, is_of_other_history, lost_period
from threefold.recover.wal.stop_point import StopPoint
from threefold.storage.files.choice import Moment
from threefold.storage.quorum.declarations import Declared
from threefold.storage.quorum.degraded import LIMITS
from threefold.storage.quorum.history import EarlierPart, Span
from threefold.storage.quorum.period_keys import period_key


def hour(number):
    return datetime(2026, 1, 1, number, tzinfo=UTC)


# Timeline 1 was recovered at 12:00, and timeline 2 ended with a fail-over.
HISTORY = f"1\t0/200\tx\n{recovery_mark('b', Moment(0, 1), hour(12))}\n2\t0/900\tx\n".encode()
EXTENT = SimpleNamespace(system_identifier=7, timeline=3, history_files={3: HISTORY})


def declared(*keys):
    return Declared({}, KEYRING, dict.fromkeys(keys, ("S1",)), complete=True)


@pytest.mark.parametrize(
    ("last", "following", "at", "warns"),
    [(0x80, 0x100, 9, False), (0x180, 0x300, 11, True), (0x180, 0x300, 13, False), (0x800, 0xA00, 15, True)],
)
def test_only_a_time_at_the_end_of_a_replaced_server_is_in_doubt(last, following, at, warns):
    stop = StopPoint(Lsn(last), 1, hour(8), Lsn(last), quiet_until=following)
    assert ("may be missing" in lost_period(EXTENT, declared(f"{LIMITS}a"), stop, hour(at))) == warns
    assert not lost_period(EXTENT, declared(), stop, hour(at))


@pytest.mark.parametrize(("end", "warns"), [(0x80, False), (0x180, True)])
async def test_a_period_that_never_ended_is_named_after_the_log_has_moved_on(end, warns):
    stop = StopPoint(Lsn(end), 1, None, Lsn(end))
    assert bool(await _within_period(declared(period_key(7, 1, 0x100, "a")), EXTENT, stop)) == warns


@pytest.mark.parametrize(("part", "ended", "is_other"), [(0, 11, False), (0, 13, True), (1, 11, True), (1, 13, False)])
def test_the_period_of_a_clone_is_not_that_of_its_original(part, ended, is_other):
    def earlier(lacks):
        return [EarlierPart((Span(1, 0, 1, Lsn(0), Lsn(8)),), 2, hour(12).isoformat(), reason_of_part("", lacks=lacks))]

    assert is_of_other_history(hour(ended), part, earlier(lacks=True)) == is_other
    assert not is_of_other_history(hour(ended), part, earlier(lacks=False))  # a lost slot


@pytest.mark.slow
async def test_the_commits_of_a_successor_do_not_hide_a_lost_period():
    async with site() as here:
        protecting = await here.protect()
        await here.done("snapshot")
        await here.primary.sql("CREATE TABLE kept ()")
        protecting.signal(signal.SIGTERM)
        await protecting.ended()
        await here.primary.sql("SET synchronous_commit = local; CREATE TABLE lost ()")
        ((inside,),) = await here.primary.sql("SELECT clock_timestamp()::text")
        here.destroy_primary()
        await here.recover()
        await here.protect()
        await here.sync()
        await here.primary.sql("CREATE TABLE later ()")
        done = await here.done("recover", "--to", inside, "--into", here.home / "inside")
        assert any("may be missing at this moment" in each for each in done["notes"])
