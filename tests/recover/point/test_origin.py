"""A recovered database has its own id, and a timeline that the stores have never seen."""

from __future__ import annotations

from types import SimpleNamespace

from tests.support.postgres.cluster import cluster
from tests.support.sites.recovery import CLOCK, KEYRING, read_file_log, recover_server, snapshot, three_stores
from threefold.kernel.lsn import Lsn
from threefold.postgres.wal.timeline import chosen_ends
from threefold.protect.production.origin import origin_of
from threefold.protect.production.stored_chain import StoredChain
from threefold.protect.production.succession import Succession, SuccessionCause
from threefold.recover.plan.targets import Immediate, Latest
from threefold.recover.point.origin_reading import highest_timeline
from threefold.recover.point.protected_server import LeaderReport, ProtectedServer
from threefold.storage.quorum.history import EarlierPart, Span
from threefold.storage.quorum.log_parts import line_of


async def test_each_recovery_records_its_origin() -> None:
    async def report() -> LeaderReport:
        return LeaderReport((3, 17), CLOCK.now(), streaming=True)

    stores, options = three_stores(), {"protected": ProtectedServer(report, None), "production": True}
    async with cluster(18) as primary:
        await snapshot(primary, stores)
        log = await read_file_log(primary)
        await StoredChain(stores, KEYRING, CLOCK).put(
            Succession(1, SuccessionCause.RECOVERY, log.extent.system_identifier, "a", 4)
        )
        async with recover_server(stores, log, Immediate(), **options) as (done, _):
            history = (done.into / "pg_wal/00000005.history").read_bytes()
        async with recover_server(stores, log, Latest(), only=next(iter(stores))) as (done, _):
            second = origin_of((done.into / "pg_wal/00000002.history").read_bytes())
    first = origin_of(history)
    assert (first.successions, first.log_end, first.beacon) == (1, (0, log.extent.end), (3, 17))
    assert chosen_ends(history) == {1}
    assert (second.successions, second.beacon) == (None, (0, 0))
    assert second.server != first.server


def test_timelines_of_all_parts_of_the_same_database_system_count() -> None:
    def part(number: int, *timelines: int, successor: int = 0) -> EarlierPart:
        spans = tuple(Span(1, 0, line_of(number, each), Lsn(0), Lsn(1)) for each in timelines)
        return EarlierPart(spans, 1, "", "", successor)

    earlier = [part(0, 1, 9, successor=8), part(1, 1, 3), part(2, 1)]
    newest = SimpleNamespace(system_identifier=8, systems=(7, 8), timeline=2, history_files={2: b""}, earlier=earlier)
    assert [highest_timeline(system, newest, ()) for system in (7, 8)] == [9, 3]
