"""Failure detection with real PostgreSQL servers that stall, fail or start, real sentinels, and stores that hang."""

from __future__ import annotations

import asyncio
import os
import signal
import socket
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager, suppress

import psutil
import psycopg
import pytest
import pytest_asyncio

from tests.support.ports import free_port
from tests.support.postgres.cluster import Cluster, cluster
from tests.support.postgres.suspended import suspended
from tests.support.sites.protect_process import Site, site, until
from tests.support.storage.memory import MemoryStore
from tests.support.waiting import Polls
from threefold.features.failover.detection.diagnosis import Diagnosis, DiagnosisKind
from threefold.features.failover.detection.diagnosis_rules import FailoverTimeouts
from threefold.features.failover.detection.monitor import Monitor, MonitoredSite, MonitorId, SiteDiagnoser
from threefold.features.failover.detection.monitoring_session import MonitoringSession
from threefold.features.failover.detection.postgres_monitor import PostgresMonitor
from threefold.features.failover.detection.site_detector import AwakeClock
from threefold.features.failover.detection.store_monitor import read_reports
from threefold.kernel.clock import SystemClock
from threefold.kernel.crypto.keys import Keyring
from threefold.protect.sites.monitor_report import (
    MonitorReport,
    PostgresObservation,
    ProbeResult,
    ServerCondition,
    WriteWait,
)
from threefold.protect.sites.postgres_probe import PostgresProbe

pytestmark = pytest.mark.slow

TIMEOUTS = FailoverTimeouts(site_gone_s=4)


@asynccontextmanager
async def diagnosing(dsn: str, timeouts: FailoverTimeouts = TIMEOUTS) -> AsyncIterator[SiteDiagnoser]:
    """The diagnoser of an agent without sentinels, with three stores that answer."""
    stores = {name: MemoryStore(name) for name in ("S1", "S2", "S3")}
    monitor = Monitor(
        MonitorId("us", "cloud", "r"), [MonitoredSite("office", dsn)], stores, Keyring(bytes(32)), SystemClock()
    )
    async with monitor, SiteDiagnoser(monitor, watched="office", timeouts=timeouts) as diagnoser:
        yield diagnoser


@asynccontextmanager
async def monitoring(dsn: str, **more: object) -> AsyncIterator[PostgresMonitor]:
    clock, awake_clock = SystemClock(), AwakeClock()
    probe = PostgresMonitor(dsn, clock, lambda: awake_clock.at(clock.monotonic()), **more)  # type: ignore[arg-type]
    work = asyncio.create_task(probe.run())
    try:
        yield probe
    finally:
        work.cancel()
        await asyncio.gather(work, return_exceptions=True)


async def until_diagnosis(diagnoser: SiteDiagnoser, condition: Callable[[Diagnosis], bool]) -> Diagnosis:
    def description() -> str:
        verdict = diagnoser.verdict()
        return "\n".join((f"{verdict.kind.value}, give up: {verdict.give_up}: {verdict.sentence}", *verdict.evidence))

    await until(lambda: condition(diagnoser.verdict()), "expected diagnosis", output=description)
    return diagnoser.verdict()


async def never_gives_up(diagnoser: SiteDiagnoser, kind: DiagnosisKind, seconds: float) -> Diagnosis:
    """Checks the diagnosis until its cause has lasted that long by the diagnoser's own clock."""
    async for _ in Polls("diagnosis that has lasted"):
        verdict = diagnoser.verdict()
        assert (verdict.kind, verdict.give_up) == (kind, False), verdict
        if verdict.lasted_s > seconds:
            break
    return verdict


async def until_observed(
    probe: PostgresMonitor, condition: Callable[[PostgresObservation], bool]
) -> PostgresObservation:
    await until(lambda: condition(probe.seen()), "expected observation", output=lambda: str(probe.seen()))
    return probe.seen()


def postmaster(primary: Cluster) -> psutil.Process:
    return psutil.Process(int((primary.server.data_dir / "postmaster.pid").read_text().splitlines()[0]))


@contextmanager
def unresponsive_address() -> Iterator[str]:
    """The address of a host that does not answer: its connection queue is full, so the kernel drops new connections."""
    with socket.socket() as listener:
        listener.bind(("127.0.0.1", 0))
        listener.listen(0)
        waiting = [socket.socket() for _ in range(4)]
        try:
            for each in waiting:
                each.setblocking(False)
                each.connect_ex(listener.getsockname())
            yield f"host=127.0.0.1 port={listener.getsockname()[1]} user=nobody dbname=postgres"
        finally:
            for each in waiting:
                each.close()


async def test_stalled_host_is_distinguished_from_a_failed_one_with_a_full_connection_queue() -> None:
    """While the server is suspended, the CRM's connections fill its queue, and the kernel drops further connections."""
    async with cluster(18, settings={"max_connections": "5"}) as primary, diagnosing(primary.dsn()) as diagnoser:
        await until_diagnosis(diagnoser, lambda verdict: verdict.kind is DiagnosisKind.HEALTHY)
        waiting = []
        try:
            with suspended(primary):
                for _ in range(400):
                    waiting.append(each := socket.socket())
                    each.setblocking(False)
                    each.connect_ex(("127.0.0.1", primary.server.port))
                stalled = await until_diagnosis(diagnoser, lambda verdict: "hangs" in verdict.sentence)
                assert stalled.kind is DiagnosisKind.SERVICE_DISRUPTION
                await never_gives_up(diagnoser, DiagnosisKind.SERVICE_DISRUPTION, TIMEOUTS.site_gone_s + 3)
        finally:
            for each in waiting:
                each.close()
        await until_diagnosis(diagnoser, lambda verdict: verdict.kind is DiagnosisKind.HEALTHY)


async def test_ended_process_is_detected_and_then_given_up() -> None:
    async with cluster(18) as primary, diagnosing(primary.dsn()) as diagnoser:
        await until_diagnosis(diagnoser, lambda verdict: verdict.kind is DiagnosisKind.HEALTHY)
        primary.server.kill()
        named = await until_diagnosis(diagnoser, lambda verdict: verdict.kind is DiagnosisKind.SERVICE_DISRUPTION)
        assert not named.give_up
        given_up = await until_diagnosis(diagnoser, lambda verdict: verdict.give_up)
        assert "is not running" in given_up.sentence


async def test_suspended_postmaster_refuses_new_connections_but_is_not_given_up() -> None:
    async with cluster(18) as primary, diagnosing(primary.dsn(), FailoverTimeouts(stall_s=1)) as diagnoser:
        await until_diagnosis(diagnoser, lambda verdict: verdict.kind is DiagnosisKind.HEALTHY)
        os.kill(postmaster(primary).pid, signal.SIGSTOP)
        try:
            verdict = await until_diagnosis(diagnoser, lambda verdict: "no new connection" in verdict.sentence)
            await never_gives_up(diagnoser, verdict.kind, 4)
        finally:
            os.kill(postmaster(primary).pid, signal.SIGCONT)


async def test_primary_without_free_connections_is_alive() -> None:
    async with cluster(18, settings={"max_connections": "4", "superuser_reserved_connections": "0"}) as primary:
        held = [await psycopg.AsyncConnection.connect(primary.dsn()) for _ in range(4)]
        try:
            async with diagnosing(primary.dsn(), FailoverTimeouts(1, 1, 1)) as diagnoser:
                await until_diagnosis(diagnoser, lambda verdict: "no connection left" in verdict.sentence)
                await never_gives_up(diagnoser, DiagnosisKind.SLOW, 4)
        finally:
            for each in held:
                await each.close()


async def test_primary_that_rejects_the_login_is_alive() -> None:
    async with (
        cluster(18) as primary,
        diagnosing(primary.dsn(password="hunter-2"), FailoverTimeouts(1, 1, 1)) as diagnoser,
    ):
        verdict = await until_diagnosis(diagnoser, lambda verdict: "rejects the login" in verdict.sentence)
        assert (verdict.kind, verdict.give_up) == (DiagnosisKind.HEALTHY, False)
        assert not any("hunter-2" in line or "may be wrong" in line for line in verdict.evidence)


async def test_starting_server_is_recognised_in_every_language() -> None:
    """A standby that accepts no queries answers with the same code as a server in recovery: 57P03."""
    settings = {"hot_standby": "off", "lc_messages": "C"}
    async with cluster(18, settings=settings, start=False) as primary:
        (primary.server.data_dir / "standby.signal").touch()
        with suppress(Exception):
            await primary.server.start(timeout=1)
        async with monitoring(primary.dsn()) as probe:
            seen = await until_observed(
                probe, lambda seen: seen.condition is ServerCondition.STARTING and seen.process is ProbeResult.OK
            )
            assert (seen.host, seen.process, seen.sql) == (ProbeResult.OK, ProbeResult.OK, ProbeResult.REFUSED)


async def test_a_server_that_opens_just_after_its_refusal_has_not_rejected_the_login() -> None:
    class LateProbe(PostgresProbe):
        async def refusal_sqlstate(self) -> str:
            await standby.server.promote()
            return await super().refusal_sqlstate()

    async with cluster(18, settings={"hot_standby": "off"}, start=False) as standby:
        (standby.server.data_dir / "standby.signal").touch()
        await standby.server.start(wait=False)
        await until(lambda: standby.server.status() == "standby", "standby")
        session = await MonitoringSession.open(standby.dsn(), LateProbe(standby.dsn()))
        try:
            assert not (await session.state()).standby
        finally:
            await session.close()


async def test_write_probe_detects_waiting_commits_and_leaves_no_trace() -> None:
    async with cluster(18) as primary:
        tables = await primary.sql("SELECT count(*) FROM pg_class")
        async with monitoring(primary.dsn(), may_write=lambda _: True, write_period_s=0.3) as probe:
            seen = await until_observed(probe, lambda seen: seen.write is ProbeResult.OK)
            assert seen.write_age_s is not None
            await primary.set(synchronous_standby_names="ANY 1 (threefold)")
            seen = await until_observed(
                probe, lambda seen: seen.write is ProbeResult.SILENT and seen.waits is WriteWait.STORES
            )
            assert seen.sql is ProbeResult.OK
            await primary.set(synchronous_standby_names="")
            await until_observed(probe, lambda seen: seen.write is ProbeResult.OK)
        assert await primary.sql("SELECT count(*) FROM pg_class") == tables
        async with monitoring(primary.dsn(), may_write=lambda _: False, write_period_s=0.1) as probe:
            await until_observed(probe, lambda seen: seen.answers >= 3)
            assert probe.seen().write is ProbeResult.UNKNOWN


async def test_another_database_system_at_the_address_is_detected() -> None:
    async with cluster(18) as primary, monitoring(primary.dsn()) as probe:
        await until_observed(probe, lambda seen: seen.sql is ProbeResult.OK and seen.timeline == 1)
        probe.expected = 1 + (probe.seen().system_identifier or 0)
        seen = await until_observed(probe, lambda seen: seen.condition is ServerCondition.FOREIGN)
        assert seen.sql is ProbeResult.REFUSED


async def test_closed_port_unresponsive_host_and_unknown_name_are_distinguished() -> None:
    async with monitoring(f"host=127.0.0.1 port={free_port()} user=x") as probe:
        seen = await until_observed(probe, lambda seen: seen.process is ProbeResult.REFUSED)
        assert (seen.host, seen.sql) == (ProbeResult.OK, ProbeResult.FAILED)
    with unresponsive_address() as dsn:
        async with monitoring(dsn) as probe:
            seen = await until_observed(probe, lambda seen: seen.host is ProbeResult.SILENT)
            assert (seen.process, seen.sql) == (ProbeResult.UNKNOWN, ProbeResult.SILENT)
    async with monitoring("host=nowhere.invalid user=x") as probe:
        seen = await until_observed(probe, lambda seen: "process" in probe._details)
        assert seen.host is ProbeResult.UNKNOWN


async def test_sentinel_reports_distinguish_a_network_failure_from_a_site_failure() -> None:
    async with site(18) as env:
        sentinel = env.run("sentinel", "--name", "third", "--site", "", "--writes", "0s", log="sentinel")
        await sentinel.wait_for_output("answers")
        env.stores["S2"].stop()
        async with env.parts() as parts:
            await until(lambda: _reported(parts.stores, parts.keyring), "report")
            with unresponsive_address() as dsn:
                monitor = Monitor(
                    MonitorId("us", "cloud", "r"),
                    [MonitoredSite("primary", dsn)],
                    parts.stores,
                    parts.keyring,
                    parts.clock,
                )
                async with monitor, SiteDiagnoser(monitor, watched="primary", timeouts=TIMEOUTS) as diagnoser:
                    cut = await until_diagnosis(
                        diagnoser, lambda verdict: verdict.kind is DiagnosisKind.NETWORK_FAILURE
                    )
                    assert "third" in cut.sentence
                    verdict = await never_gives_up(diagnoser, DiagnosisKind.NETWORK_FAILURE, TIMEOUTS.site_gone_s + 3)
                    assert any("S2 silent" in line for line in verdict.evidence), verdict
                    env.primary.server.kill()
                    gone = await until_diagnosis(diagnoser, lambda verdict: "is not running" in verdict.sentence)
                    assert "reported by third" in gone.sentence
                    sentinel.kill()
                    failed = await until_diagnosis(
                        diagnoser, lambda verdict: verdict.kind is DiagnosisKind.SITE_FAILURE
                    )
                    assert any("third has not been heard" in line for line in failed.evidence)


async def _reported(stores: object, keyring: Keyring) -> bool:
    found: dict[str, MonitorReport] = await read_reports(stores, keyring)  # type: ignore[arg-type]
    return "third" in found and found["third"].of("primary").sql is ProbeResult.OK


async def test_sentinel_stops_on_sigterm_while_everything_hangs() -> None:
    async with site(18) as env:
        sentinel = env.run("sentinel", "--name", "beside", log="sentinel")
        await sentinel.wait_for_output("answers")
        for store in env.stores.values():
            store.stop()
        with suspended(env.primary):
            await sentinel.wait_for_output("hangs")
            sentinel.signal(signal.SIGTERM)
            assert await sentinel.ended() == 0


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def site_without_stores() -> AsyncIterator[Site]:
    async with site(18, start=False) as env:
        yield env


@pytest.mark.asyncio(loop_scope="module")
@pytest.mark.parametrize("name", ["Third", "a b", "-x"])
async def test_sentinel_name_is_validated(site_without_stores: Site, name: str) -> None:
    error = await site_without_stores.refused("sentinel", f"--name={name}")
    assert error["exit_code"] == 2


async def test_an_unused_address_gets_few_connections_until_a_server_starts(monkeypatch) -> None:
    attempts, connect = [], MonitoringSession.open
    monkeypatch.setattr(MonitoringSession, "open", lambda *given: attempts.append(given) or connect(*given))
    requests, start = [], PostgresMonitor._start_ssl_request
    monkeypatch.setattr(PostgresMonitor, "_start_ssl_request", lambda probe: requests.append(probe) or start(probe))
    async with cluster(18) as primary:
        await primary.server.stop()
        async with monitoring(primary.dsn()) as probe:
            await until_observed(probe, lambda seen: seen.process is ProbeResult.REFUSED)
            # Each failed connection starts one SSLRequest too. The others come once a second.
            await until(lambda: len(requests) - len(attempts) >= 4, "four periodic SSLRequests")
            assert len(attempts) <= 2
            assert probe.seen().sql is ProbeResult.FAILED
            await primary.server.start()
            await until_observed(probe, lambda seen: seen.sql is ProbeResult.OK)
