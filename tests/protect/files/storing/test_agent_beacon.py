"""The agent of a replaced site leaves the beacon and the journal of its successor alone."""

from __future__ import annotations

import asyncio
from dataclasses import replace

import pytest

from tests.support.storage.files import keeping, memory_set, store_folder
from tests.support.waiting import HANG_S
from threefold.kernel.errors import Fenced, Unavailable
from threefold.protect.files.sources.folder_source import FolderSource
from threefold.protect.files.storing.files_agent import Agent
from threefold.protect.files.storing.keeper import Keeper
from threefold.protect.files.watching.observer import ObservedPrimary, ProtectedSet
from threefold.protect.reports.files_beacon import find_agent, write_agent
from threefold.storage.files.set_keys import RUNS


@pytest.mark.parametrize(("has_successor", "host"), [(True, "other"), (False, "own")])
async def test_a_foreign_beacon_is_overwritten_only_by_the_agent_of_the_newest_run(tmp_path, has_successor, host):
    stores = memory_set()
    agent = Agent("threefold_files", [ProtectedSet(stores, FolderSource(tmp_path, ()), str(tmp_path))], None)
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


async def test_a_failed_keeper_is_restarted_only_until_another_agent_has_begun_a_run(tmp_path, monkeypatch):
    stores, runs, real_run = memory_set(), [], Keeper.run
    protected = ProtectedSet(stores, FolderSource(tmp_path, ()), str(tmp_path))
    agent = Agent("threefold_files", [protected], None)

    async def run_and_lose_the_line(keeper):
        if keeper not in agent._keepers.values():
            return await real_run(keeper)
        runs.append(await stores.claim(RUNS))
        if len(runs) == 2:
            await store_folder(stores, tmp_path)
        raise Unavailable("too few stores answer")

    monkeypatch.setattr(Keeper, "run", run_and_lose_the_line)
    agent._connected.set()
    with pytest.raises(Fenced):
        await asyncio.wait_for(agent._keep(protected, ObservedPrimary(stores.clock, 0, 1, (), 1000), 0), HANG_S)
    assert runs == [1, 2]
