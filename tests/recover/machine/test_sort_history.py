"""The sort order belongs to a point in the history: the snapshot's machine is not the only one that built indexes."""

from dataclasses import replace
from datetime import UTC, datetime
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from tests.support.postgres.other_locale import create_desk, missed_logins, move_to_other_machine
from tests.support.sites.protect_process import site
from tests.support.sites.recovery import CLOCK, KEYRING, three_stores
from threefold.features.standby.machine_fit import MachineFit, first_needs
from threefold.features.undo.past.past_copy import SortOrderGuard
from threefold.kernel.lsn import Lsn
from threefold.kernel.output.progress import NoProgress
from threefold.postgres.wal.timeline import parse_history
from threefold.protect.snapshot.database_needs import UNKNOWN_ORDER
from threefold.recover.folder.marker import Marker, write_marker
from threefold.recover.machine.sort_history import later_machines
from threefold.storage.quorum.documents import StoredDocuments
from threefold.storage.vault.chunk_store import Vault
from threefold.storage.vault.server_record import (
    DOCUMENT_KIND,
    Collation,
    DatabaseNeeds,
    DocumentName,
    ServerRecord,
    to_document,
)

OF_SECOND = str(DocumentName(2, Lsn(0x800), datetime(2026, 1, 1, tzinfo=UTC)))


def machine(sorting):
    return ServerRecord(databases=(DatabaseNeeds("desk", (Collation("c", "en_US", "2.36", sorting=sorting),)),))


def orders(records):
    return {each.sorting for record in records for each in record.collations}


@pytest.mark.parametrize(("end", "expected"), [(0x200, set()), (0x300, {"words"}), (0xA00, {"words", UNKNOWN_ORDER})])
async def test_each_replayed_timeline_adds_its_machine_even_if_that_was_recorded_later(end, expected):
    stores, history = three_stores(), parse_history(3, b"1\t0/200\tx\n2\t0/900\tx\n")
    await StoredDocuments(stores, KEYRING, CLOCK, DOCUMENT_KIND).put(OF_SECOND, to_document(machine("words")))
    manifest = SimpleNamespace(summary=SimpleNamespace(part=0, timeline=1), server=machine("bytes"))
    assert orders(await later_machines(Vault(stores, KEYRING, CLOCK), manifest, history, end)) == expected


@pytest.mark.parametrize(("timeline", "expected"), [(2, {"bytes"}), (3, {"bytes", UNKNOWN_ORDER})])
def test_a_standby_doubts_the_indexes_of_an_unrecorded_timeline(tmp_path, timeline, expected):
    write_marker(tmp_path, Marker(settings=OF_SECOND, machine=first_needs(machine("bytes"))))
    fit = MachineFit(tmp_path, NoProgress())
    fit.reached(timeline)
    assert orders(fit._records()) == expected


@pytest.mark.parametrize(("recorded", "uses_indexes"), [("bytes", True), ("", False)])
async def test_a_past_copy_uses_no_index_whose_order_was_not_measured(recorded, uses_indexes):
    here = Collation("c", "en_US", "2.36", actual="2.36", sorting="bytes")
    check = SimpleNamespace(other_processor=False, recorded=[replace(here, sorting=recorded)])
    reader, session = SimpleNamespace(in_use=AsyncMock(return_value={1: here})), AsyncMock()
    await SortOrderGuard(check, False, reader).restrict(session)
    assert session.configure.called != uses_indexes


@pytest.mark.slow
async def test_a_moment_before_another_machine_was_protected_has_that_machines_order():
    async with site() as here:
        protecting = await here.protect()
        await create_desk(here.primary)
        await here.done("snapshot")
        protecting.kill()
        here.destroy_primary()
        await here.recover("--set", "wal_keep_size=1GB")
        await move_to_other_machine(here.primary)
        await here.primary.sql("REINDEX TABLE users", dbname="desk")
        ((unprotected,),) = await here.primary.sql("SELECT clock_timestamp()::text")
        await here.primary.sql("SELECT pg_reload_conf()")
        protecting = await here.protect()
        await here.sync()
        await here.primary.sql("CREATE TABLE later ()")
        protecting.kill()
        here.destroy_primary()
        await here.recover("--to", unprotected)
        assert await missed_logins(here.primary) == 0
