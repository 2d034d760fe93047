"""A partial replay passes over the pages of placeholders, but not over a page that a restored table lacks."""

from __future__ import annotations

import pytest

from tests.support.ports import free_port
from tests.support.postgres.cluster import folder
from tests.support.undo.site import SILENT, records_site
from threefold.features.undo.past import past_copy
from threefold.kernel.errors import Damaged

pytestmark = pytest.mark.slow


async def lose_a_page(here):
    """The primary keeps the page in memory, so only the snapshot lacks it."""
    sql = here.primary.sql
    await sql("CREATE TABLE lost AS SELECT generate_series(1, 10) id; CREATE TABLE other AS SELECT 1 id")
    await sql("VACUUM FREEZE")
    await sql("CHECKPOINT")
    ((path,),) = await sql("SELECT pg_relation_filepath('lost')")
    (here.primary.server.data_dir / path).write_bytes(bytes(8192))


async def test_a_lost_page_of_a_restored_table_is_an_error(monkeypatch):
    monkeypatch.setattr(past_copy, "SPARE_BYTES", 0)
    settings = {"full_page_writes": "off", "autovacuum": "off", "log_min_messages": "error", "logging_collector": "on"}
    async with records_site(prepare=lose_a_page, wal_segment_size=2**20, settings=settings) as here:
        await here.sql("DELETE FROM lost WHERE id = 1")
        ((path,),) = await here.sql("SELECT pg_relation_filepath('lost')")
        assert (await here.records.find(SILENT, "1", await here.now(), "other")).rows
        with pytest.raises(Damaged, match=path):
            await here.records.find(SILENT, "2", await here.now(), "lost")
        into = folder("tf-only-") / "data"
        error = await here.site.refused(
            "recover", "--into", into, "--start", f"--port={free_port()}", "--only=postgres"
        )
        assert error["error"] == f"the log changes a page of {path} that the snapshot lacks"
