"""What is recorded of a database whose sort order cannot be measured in time."""

from __future__ import annotations

import pytest

from tests.support.postgres.cluster import cluster
from tests.support.postgres.other_locale import create_desk
from threefold.protect.snapshot import database_needs
from threefold.recover.machine.sort_changes import CollationChange, change_of


async def test_an_order_whose_measurement_is_cut_off_counts_as_changed(monkeypatch: pytest.MonkeyPatch) -> None:
    async with cluster(18, all_databases=True) as primary:
        await create_desk(primary)
        (measured, *_), _ = await database_needs.read_needs(primary.dsn(), "test")
        cancelled = "SELECT pg_cancel_backend(pg_backend_pid()), pg_sleep(3600)"
        monkeypatch.setattr(database_needs, "digests_query", lambda *_, **__: cancelled)
        (unmeasured, *_), _ = await database_needs.read_needs(primary.dsn(), "test")
    (here,) = measured.collations
    assert change_of(here, measured.collations) is CollationChange.NONE
    assert change_of(here, unmeasured.collations) is CollationChange.SORTING
