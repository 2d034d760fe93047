"""Schemathesis runs all its checks on a part of the API, as an administrator and as a customer, deterministically.

The part has one operation of each type; ``python -m tests.support.crm.api_fuzzing`` tests all operations.
"""

from __future__ import annotations

import asyncio

import pytest

from tests.support.crm import api_fuzzing as crm_schemathesis
from tests.support.crm.api_world import api

PART = {
    "administrator": "listTag|createQuery|readQuery|changeQuery|deleteQuery|answerQuery|bulkTag|timelineOfQuery|search|"
    "changes|saveView|readOffice|setOffice|readSettings|setSettings|me",
    "customer": "createQuery|readQuery|answerQuery|rateQuery|createInteraction|timelineOfQuery|attachToQuery|"
    "readOffice|setOffice|me",
}


@pytest.mark.slow
@pytest.mark.parametrize("role", PART)
async def test_api_conforms_to_its_document(role: str) -> None:
    async with api() as env:
        ids = await crm_schemathesis.records(env)
        bounds = ["--phases", "examples,coverage,fuzzing", "--max-examples", "3", "--seed", "1"]
        settled = ["--generation-deterministic", "--include-operation-id-regex", f"^({PART[role]})$"]
        done = await asyncio.to_thread(crm_schemathesis.run, env, role, ids, *bounds, *settled)
    assert done.returncode == 0, done.stdout[-8000:] + done.stderr[-2000:]
