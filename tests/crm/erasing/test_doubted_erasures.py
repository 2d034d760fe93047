"""People whose erasure an attacker may have forged are hidden until an administrator decides."""

from __future__ import annotations

from pathlib import Path
from uuid import uuid4

import pytest

from tests.support.crm.database import EMPLOYEE, crm
from threefold.kernel.errors import NotFound
from threefold_crm.erasing import doubted_erasures, erasure
from threefold_crm.erasing.erasure_ledger import ErasureEntry, ErasureLedger
from threefold_crm.model.list_query import ListQuery
from threefold_crm.model.permissions import SYSTEM
from threefold_crm.model.record_types import RECORD_TYPES
from threefold_crm.records import service as records


async def test_a_person_is_hidden_once_and_then_erased_or_restored(tmp_path: Path) -> None:
    async with crm() as env:
        forged, real = await env.contact(), await env.contact()
        issues = [await env.create("queries", subject="Help", contact_id=person["id"]) for person in (forged, real)]
        await env.delete("contacts", real["id"])
        lines = [ErasureEntry(id_, "").encode() for id_ in (forged["id"], real["id"], uuid4())]
        (file := tmp_path / "later").write_bytes(b"rubbish\n".join(lines))
        await doubted_erasures.hide(env.database, file)

        async with env.database.read() as connection:
            assert len(await doubted_erasures.undecided(connection)) == 2
            for name in ("contacts", "queries"):
                for query in (ListQuery(), ListQuery(deleted=True)):
                    assert (await records.page(connection, EMPLOYEE, RECORD_TYPES[name], query)).rows == []
        with pytest.raises(NotFound):
            async with env.database.write(EMPLOYEE) as tx:
                await records.restore(tx, RECORD_TYPES["contacts"], forged["id"])

        await env.restore("contacts", forged["id"])
        async with env.database.write(SYSTEM) as tx:
            await erasure.erase(tx, real["id"], "", ErasureLedger(tmp_path / "ledger"))
        await doubted_erasures.hide(env.database, file)
        assert (await env.get("queries", issues[0]["id"], EMPLOYEE))["subject"] == "Help"
        assert (await env.get("queries", issues[1]["id"], deleted=True))["subject"] == erasure.TEXT
        async with env.database.read() as connection:
            assert await doubted_erasures.undecided(connection) == []
