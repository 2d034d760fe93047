"""The sample company has recent, consistent data."""

from __future__ import annotations

import asyncio
from datetime import UTC, datetime, timedelta

import psycopg
import pytest

from tests.support.crm.database import crm
from threefold.kernel.errors import Refused
from threefold_crm.datalog import hash_chains
from threefold_crm.sample.company import SMALL, load_company

NOW = datetime(2026, 11, 24, 12, tzinfo=UTC)


async def test_sample_data_is_recent_and_needs_an_empty_crm() -> None:
    async with crm() as env:

        def load() -> dict[str, int]:
            with psycopg.connect(env.pg.dsn()) as connection:
                return load_company(connection, 7, NOW).rows

        rows = await asyncio.to_thread(load)
        assert rows["contacts"] == SMALL.contacts
        with pytest.raises(Refused, match="not empty"):
            await asyncio.to_thread(load)

        # The clocks of an open case started when it was reported, which was recently.
        open_cases = await env.pg.sql(
            "SELECT created_at, first_response_due_at, first_responded_at, updated_at FROM crm.queries"
            " WHERE status IN ('new', 'open', 'waiting')"
        )
        assert len(open_cases) > 20
        for created, due, answered, updated in open_cases:
            assert NOW - timedelta(days=9) < created <= updated <= NOW
            assert created < due <= created + timedelta(days=1)
            assert answered is None or created < answered < due

        async with env.database.read() as connection:
            assert (await hash_chains.verify(connection)).sound
