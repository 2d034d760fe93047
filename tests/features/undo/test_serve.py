"""`threefold records serve`: access, jobs, and the removal of the past copy."""

from __future__ import annotations

import asyncio
import json
import signal
from collections.abc import AsyncIterator
from urllib.parse import urlsplit

import psycopg
import pytest
import pytest_asyncio

from tests.support.sites.protect_process import Site, until
from tests.support.undo.server import (
    ADA,
    TOKEN,
    commit,
    finished,
    past_copies,
    protected_shop,
    records_server,
    result_of,
    start_serve,
)
from tests.support.waiting import next_poll
from threefold.features.undo.undo_wiring import open_records
from threefold.features.undo.web.records_jobs import (
    IDLE_TIMEOUT_S,
    MAX_RUNNING,
    RESULT_LIFETIME_S,
    JobRunner,
    OnDemandService,
)
from threefold.kernel.clock import SystemClock
from threefold.kernel.errors import NotFound, Refused, Unavailable
from threefold.ui.web.undo.backend import RecordsBackend

pytestmark = [pytest.mark.slow, pytest.mark.asyncio(loop_scope="module")]
ONE_DATABASE = ("--database", "postgres")


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def shop() -> AsyncIterator[Site]:
    async with protected_shop() as here:
        yield here


async def _mistake(shop: Site, customer: int) -> dict[str, str]:
    return {"transaction": await commit(shop.primary.dsn(), f"UPDATE customers SET city = 'X' WHERE id = {customer}")}


async def _city(shop: Site, customer: int) -> str:
    return (await shop.primary.sql(f"SELECT city FROM customers WHERE id = {customer}"))[0][0]


async def test_pages_need_the_link_and_the_api_needs_the_token(shop: Site) -> None:
    async with records_server(shop, *ONE_DATABASE) as server:
        base = urlsplit(server.link).path
        page = server.request(f"{base}/find")
        assert page.status == 200
        assert page.headers["cache-control"] == "no-store"
        assert "default-src 'none'" in page.headers["content-security-policy"]
        for path in ("/", "/find", f"{base[:-1]}/find", f"/{TOKEN}/find", "/%C3%A4", "/api/v1"):
            assert server.request(path, authorization=f"Bearer {TOKEN}").status == 403
        assert server.request(f"{base}/find", host="other.example").status == 421
        for origin in ("http://127.0.0.1:1", "null"):
            assert server.request(f"{base}/undo", "", origin=origin).status == 403
        assert server.request(f"{base}/undo", "", content_length="2000000").status == 413
        assert server.request(f"{base}/jobs/unknown").status == server.request(f"{base}/unknown").status == 404
        for wrong in ("", TOKEN[:-1], base[1:]):
            with pytest.raises(Unavailable, match="rejected the token"):
                await server.client(wrong).audit()
        valid = {"kind": "find", "author": ADA}
        headers = {"authorization": f"Bearer {TOKEN}", "content_type": "application/json"}
        for invalid in (
            {"kind": "x"},
            {"apply": True},
            {"fields": {"text": "\ud800"}},
            {"author": ADA | {"user": "7"}},
        ):
            assert server.request("/api/v1/jobs", json.dumps(valid | invalid), **headers).status == 400
    assert server.process.output.count(base) == 1  # the printed link
    assert TOKEN not in server.process.output


async def test_the_api_is_off_without_one_database_and_the_pages_with_api_only(shop: Site) -> None:
    async with records_server(shop) as server:
        assert server.request("/api/v1/audit", authorization=f"Bearer {TOKEN}").status == 401
    async with records_server(shop, "--api-only", *ONE_DATABASE) as server:
        assert server.link is None
        assert server.request("/").status == server.request("/None/find").status == 403
        second = start_serve(shop, "--listen", server.address)
        assert await second.ended() == 3
        assert "cannot listen" in second.output
        pages = start_serve(shop, THREEFOLD_RECORDS__LISTEN=server.address)
        assert (await result_of(pages))["listening"] != server.address
    refused = {
        "limited to one database": start_serve(shop, "--api-only"),
        "at least 16": start_serve(shop, *ONE_DATABASE, RECORDS_TOKEN="short"),
    }
    for message, process in refused.items():
        assert await process.ended() == 2
        assert message in process.output


async def test_a_preview_is_applied_once_and_sigterm_removes_the_past_copy(shop: Site) -> None:
    async with records_server(shop, *ONE_DATABASE) as server:
        api = server.client()
        preview = await finished(api, await api.start("undo", await _mistake(shop, 1), ADA))
        assert await _city(shop, 1) == "X"
        first, second = await asyncio.gather(api.apply(preview["id"], ADA), api.apply(preview["id"], ADA))
        assert first["id"] == second["id"]
        await finished(api, first)
        assert await _city(shop, 1) == "Lahore"
        await _mistake(shop, 1)
        await finished(api, await api.apply(preview["id"], ADA))
        assert await _city(shop, 1) == "X"
        assert [entry["by"] for entry in await api.audit()] == ["Ada"]
        assert past_copies(shop)
        failed = await finished(api, await api.start("undo", {"transaction": "99999999"}, ADA), "failed")
        for other in (first, failed, await finished(api, await api.start("changes", {}, ADA))):
            with pytest.raises(Refused, match="only a finished preview"):
                await api.apply(other["id"], ADA)
    assert server.process.code == 0
    assert past_copies(shop) == []
    with pytest.raises(Unavailable, match="cannot connect to the records service"):
        await api.audit()
    async with records_server(shop, "--database", "template1") as server:
        await _check_postgres_is_hidden(server.client(), preview["fields"])


async def _check_postgres_is_hidden(api: RecordsBackend, mistake: dict[str, str]) -> None:
    assert await api.audit() == []
    assert (await finished(api, await api.start("changes", {}, ADA)))["result"]["transactions"] == []
    await finished(api, await api.start("undo", mistake, ADA), "failed")


async def test_running_jobs_are_limited_and_end_on_cancel_and_sigint(shop: Site) -> None:
    mistake = await _mistake(shop, 2)
    async with (
        records_server(shop, *ONE_DATABASE) as server,
        await psycopg.AsyncConnection.connect(shop.primary.dsn()) as blocker,
    ):
        api = server.client()
        await blocker.execute("SELECT FROM customers FOR UPDATE")
        job = await api.start("undo", mistake, ADA)
        assert (await api.start("undo", mistake, ADA))["id"] == job["id"]
        with pytest.raises(Refused, match="only a finished preview"):
            await api.apply(job["id"], ADA)
        await asyncio.gather(*(api.start("undo", mistake, {"name": str(n)}) for n in range(MAX_RUNNING - 1)))
        with pytest.raises(Refused, match="already waiting"):
            await api.start("changes", {}, ADA)
        await finished(api, await api.cancel(job["id"]), "cancelled")
        await until(lambda: bool(past_copies(shop)), "the past copy of the next job")
        server.process.signal(signal.SIGINT)
        assert await server.process.ended() == 0
    assert past_copies(shop) == []


class ManualClock(SystemClock):
    seconds = 0.0
    rounds = 0

    def monotonic(self) -> float:
        return self.seconds

    async def sleep(self, seconds: float) -> None:
        self.rounds += 1
        await next_poll(0.01)

    async def move_to(self, seconds: float) -> None:
        """Returns when the cleanup has made a whole round at that time."""
        self.seconds, rounds = seconds, self.rounds
        await until(lambda: self.rounds > rounds + 1, "round of the cleanup")


async def test_an_idle_past_copy_is_removed_and_a_preview_expires(shop: Site) -> None:
    async with shop.parts() as parts:
        clock, service = ManualClock(), OnDemandService(lambda: open_records(parts))
        jobs = JobRunner(service, clock, lambda *_, **__: None)
        cleanup = asyncio.create_task(jobs.run_cleanup())
        try:
            preview = await finished(jobs, await jobs.start("undo", await _mistake(shop, 3), ADA))
            await clock.move_to(IDLE_TIMEOUT_S - 1)
            assert past_copies(shop)
            await clock.move_to(IDLE_TIMEOUT_S)
            await until(lambda: not past_copies(shop), "the removal")
            await clock.move_to(RESULT_LIFETIME_S)
            with pytest.raises(NotFound, match="expired"):
                await jobs.apply(preview["id"], ADA)
            await finished(jobs, await jobs.start("changes", {}, ADA))
        finally:
            cleanup.cancel()
            await service.close()
