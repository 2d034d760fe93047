"""The CRM's queue and latency, while all database connections are in use."""

from __future__ import annotations

import asyncio

from tests.support.postgres.cluster import cluster
from tests.support.waiting import until
from threefold.kernel.clock import SystemClock
from threefold_crm.edge.crm_metrics import IN_PROGRESS, QUEUED, MeasuredApp
from threefold_crm.sql.crm_database import Database


async def test_requests_are_queued_until_a_connection_is_free() -> None:
    async def application(scope, receive, send) -> None:
        async with database.read():
            await send({"type": "http.response.start", "status": 404})
            await send({"type": "http.response.body"})

    def gauges() -> list:
        return [each.value for each in measured.samples() if each.metric in {IN_PROGRESS, QUEUED}]

    async with cluster(18) as server, Database(server.dsn(), SystemClock(), size=1, wait=60) as database:
        measured, scope = MeasuredApp(application, database, SystemClock()), {"type": "http", "path": "/"}
        async with database.read():
            requests = [asyncio.create_task(measured(scope, None, asyncio.Queue().put)) for _ in range(3)]
            await until(lambda: gauges() == [3, 3], "three queued requests")
            requests[0].cancel()
        await asyncio.wait(requests)
        assert gauges() == [0, 0]
        counts = {each.labels["status"]: sum(each.value.counts) for each in measured.samples() if each.labels}
        assert counts == {"2xx": 0, "3xx": 0, "4xx": 2, "5xx": 0}
