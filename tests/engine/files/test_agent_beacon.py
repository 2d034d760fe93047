"""The agent of a replaced site leaves the beacon of its successor alone."""

from __future__ import annotations

from dataclasses import replace

import pytest

from tests.support.storage.files import keeping, memory_set, store_folder
from threefold.engine.files.agent import Agent
from threefold.engine.files.folder import Folder
from threefold.engine.files.observer import ProtectedSet
from threefold.engine.health.files_beacon import find_agent, write_agent


@pytest.mark.parametrize(("has_successor", "host"), [(True, "other"), (False, "own")])
async def test_a_foreign_beacon_is_overwritten_only_by_the_agent_of_the_newest_run(tmp_path, has_successor, host):
    stores = memory_set()
    agent = Agent("threefold_files", [ProtectedSet(stores, Folder(tmp_path, ()), str(tmp_path))], None)
    async with keeping(stores, tmp_path) as running:
        agent._keepers[stores.name] = running.keeper
        status = replace(agent.status(), host="own")
        if has_successor:
            await store_folder(stores, tmp_path)
        other = replace(status, host="other", at=stores.clock.now().isoformat())
        await write_agent(stores.stores, other, stores.keyring, stores.clock)

        assert await agent._write(status)
    stored, _ = await find_agent(stores.stores, stores.keyring, "threefold_files")
    assert stored.host == host
