"""Single checks."""

import os
from contextlib import nullcontext
from datetime import UTC, datetime, timedelta
from unittest.mock import AsyncMock, Mock

import pytest

from tests.support.storage.memory import MemoryStore
from threefold.health.checks import conditional_create, disks, receivers, unlogged
from threefold.health.checks.job_checks import JobChecks
from threefold.health.facts.fact_cache import FactCache
from threefold.health.facts.fact_table import NEVER, SCRUB_TIME, SNAPSHOTS, Snapshots
from threefold.health.status.status_checks import read_findings
from threefold.kernel.clock import SystemClock
from threefold.kernel.errors import BadInput, Unavailable
from threefold.kernel.output.finding import Finding, Severity
from threefold.protect.applications import recognition
from threefold.protect.reports.check_results import Check, InStatus, reported
from threefold.storage.stores.store import CreateResult, Unknown


async def test_a_store_that_overwrites_is_critical_and_a_silent_one_unknown() -> None:
    stores = {name: MemoryStore(name) for name in ("S1", "S2", "S3")}
    stores["S2"].create = AsyncMock(return_value=CreateResult.CREATED)
    stores["S3"].create = AsyncMock(return_value=Unknown("timeout"))
    found = await conditional_create.check_stores(stores)
    assert [each.severity for each in found] == [Severity.OK, Severity.CRITICAL, Severity.UNKNOWN]


@pytest.mark.parametrize(
    ("size_mb", "free_mb", "inodes", "free_inodes", "is_short"),
    [
        (1_000_000, 20_000, 10**6, 10**5, False),
        (1_000_000, 900, 10**6, 10**5, True),
        (500, 400, 0, 0, False),
        (500, 40, 0, 0, True),
        (500, 400, 10**6, 5, True),
        (0, 0, 0, 0, False),
    ],
)
def test_a_disk_is_short_of_bytes_or_inodes(size_mb, free_mb, inodes, free_inodes, is_short) -> None:
    disk = os.statvfs_result((2**20, 2**20, size_mb, free_mb, free_mb, inodes, free_inodes, free_inodes, 0, 255))
    assert bool(disks.shortage(disk, 2**30)) == is_short


def test_many_unlogged_tables_share_a_finding_unless_they_are_accepted() -> None:
    tables = [f"public.stage_{number}" for number in range(500)] + ["public.orders"]
    assert [each.id for each in unlogged.of_tables("shop", tables, [])] == ["unlogged-tables/shop"]
    first, *accepted = unlogged.of_tables("shop", tables, ["unlogged-tables/shop/public.stage_*"])
    assert (first.id, len(accepted)) == ("unlogged-tables/shop/public.orders", 3)


@pytest.mark.parametrize("scrubbed_at", [NEVER, 1e10], ids=["never", "in-the-future"])
@pytest.mark.parametrize(("days", "faults"), [(1, []), (3, ["snapshot"]), (41, ["snapshot", "scrub"])])
async def test_jobs_become_overdue_also_if_they_have_never_run(days: int, faults: list[str], scrubbed_at) -> None:
    snapshots = Snapshots(None, ((datetime.now(UTC) - timedelta(days=days)).timestamp(),))
    read_fact = AsyncMock(side_effect={SNAPSHOTS: snapshots, SCRUB_TIME: scrubbed_at}.get)
    checks = JobChecks(read_fact, {"snapshot": 2 * 86400, "scrub": 40 * 86400}, SystemClock()).all()
    results = {each.name: await each.run() for each in checks if each.name in {"snapshot", "scrub"}}
    assert [each.id for each in reported(results)] == faults


@pytest.mark.parametrize(
    ("mode", "error", "stays"),
    [(InStatus.NEVER, None, True), (InStatus.TO_CONFIRM, None, False), (InStatus.ALWAYS, Unavailable("away"), True)],
)
async def test_the_status_keeps_a_finding_of_the_leader_unless_it_knows_better(mode, error, stays) -> None:
    fault = Finding("room", Severity.WARNING, "full")
    check = Check("room", "", AsyncMock(return_value=[], side_effect=error), ("room",), in_status=mode)
    found = await read_findings([check], Mock(checks={"room": (fault,)}), FactCache(SystemClock()), 60)
    assert found == (fault,) * stays


async def test_a_snapshot_with_a_future_date_hides_no_overdue_one() -> None:
    times = tuple((datetime.now(UTC) + timedelta(days=days)).timestamp() for days in (-3, 365))
    read_fact = AsyncMock(return_value=Snapshots(None, times))
    check, *_ = JobChecks(read_fact, {"snapshot": 2 * 86400}, SystemClock()).all()
    assert [each.id for each in await check.run() if each.is_fault] == ["snapshot"]


@pytest.mark.parametrize(
    ("error", "unseen", "unknown"),
    [(BadInput("no pg_hba.conf entry"), ("other",), 0), (Unavailable("no answer"), ("postgres", "other"), 2)],
)
async def test_a_closed_database_is_reported_once_unless_it_is_postgres(monkeypatch, error, unseen, unknown) -> None:
    def session(dsn, dbname=None, **_):
        if dbname:
            raise error
        return nullcontext(
            Mock(rows=AsyncMock(return_value=[{"datname": name, "is_open": True} for name in ("postgres", "other")]))
        )

    for module in (recognition, unlogged):
        monkeypatch.setattr(module, "read_only_session", session)
    context = Mock(accepted=tuple)
    context.settings.alerts.refresh = timedelta(minutes=5)
    assert (await recognition.recognise("dbname=shop")).unseen == unseen
    found = await unlogged.check_databases(context)
    assert {each.severity for each in found} == {Severity.UNKNOWN}
    assert sum(bool(each.cause) for each in found) == unknown


@pytest.mark.parametrize(("second", "faults"), [(None, []), (Unavailable("refused"), ["alerts-unreachable/webhook"])])
async def test_the_leader_tries_a_receiver_twice(monkeypatch, second, faults: list[str]) -> None:
    tests = {"webhook": Mock(side_effect=[Unavailable("refused"), second])}
    monkeypatch.setattr(receivers, "connection_tests", lambda _: tests)
    monkeypatch.setattr(receivers, "unreadable_secrets", lambda _: {})
    found = await receivers.check_connections(Mock(delivery_failures=dict, parts=AsyncMock()))
    assert [each.id for each in found] == faults
