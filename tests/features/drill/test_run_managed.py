"""A drill of a managed database's copy promotes it, and leaves the source and its slot alone."""

from __future__ import annotations

import pytest

from tests.support.postgres.managed import managed_site
from tests.support.sites.drill_site import command, drill, psql

pytestmark = pytest.mark.slow


async def test_the_application_writes_in_the_copy_of_a_managed_database():
    async with managed_site(protected=True) as managed:
        here = managed.site
        check = command(psql(here, "INSERT INTO orders (item) VALUES ('drill')"))
        plan = f'[drill]\nwork_dir = "work"\n[[drill.plan]]\nname = "default"\nuser = "shop"\n{check}'
        managed.configure(sections=plan)
        await managed.migrate("INSERT INTO orders (item) VALUES ('tea')")
        await managed.follow()
        await here.done("snapshot")
        slots = "SELECT slot_name, active_pid FROM pg_replication_slots"
        before = await managed.source.sql(slots)

        result = await drill(here)
        assert [each["passed"] for each in result["application"]] == [True]
        assert "promote" in [phase["name"] for phase in result["phases"]]
        assert result["recovery_point"]["lost_seconds"] is None
        assert await managed.source.sql(slots) == before
        assert await managed.on_copy("SELECT item FROM orders") == [("tea",)]
