"""The released build and this one side by side: real processes are replaced one at a time, under load."""

from __future__ import annotations

import signal
import socket
from itertools import permutations
from typing import Any

import pytest

from tests.support.sites.protect_process import Process, commit_clients, site, until
from tests.support.sites.two_sites import AWAY, two_sites
from tests.support.sites.upgrading import RELEASED, Build, earlier_build
from tests.support.waiting import Polls

_ORDERS = list(permutations(("stores", "sentinel", "protect")))


def _order(order: tuple[str, ...]) -> Any:
    return pytest.param(order, marks=pytest.mark.slow, id="-".join(order))


async def _unregistered(build: Build) -> set[str]:
    processes = (await build.run("upgrade", "check"))["threefold"]["processes"]
    return {each["name"] for each in processes if each["version"] is None}


async def _until_unregistered(build: Build, names: set[str]) -> None:
    async def listed() -> bool:
        return await _unregistered(build) == names

    await until(listed, f"exactly {names} without a version", 60)


async def _start(build: Build, role: str) -> Process:
    process = build.start(role, *(("--name", "office") if role == "sentinel" else ()))
    await process.wait_for_output("streaming")  # a sentinel says so when it has read the leader's beacon
    return process


@pytest.mark.parametrize("order", [_order(each) for each in _ORDERS])
async def test_rolling_upgrade_loses_nothing_and_holds_new_formats_back(order: tuple[str, ...]) -> None:
    async with site(settings={"summarize_wal": "on"}) as here:
        old, new = Build(here, earlier_build(RELEASED, here.home)), Build(here)
        for store in here.stores.values():
            await old.serve(store)
        running = {role: await _start(old, role) for role in ("protect", "sentinel")}
        names = {"protect": "leader", "sentinel": "sentinel-office"}
        async with commit_clients(here, 2) as clients:
            await old.run("snapshot")
            for role in order:
                await _until_unregistered(new, {*names.values(), "earlier-builds"})
                if role == "stores":
                    for store in here.stores.values():
                        await new.serve(store)
                        await clients.progress(5)
                else:
                    running[role].kill()
                    running[role] = await _start(new, role)
                    del names[role]
                await clients.progress(5)
                assert "incremental-snapshots is unknown to" in (await new.run("snapshot"))["full_reason"]
            listed = await old.run("list")
            assert (len(listed["snapshots"]), listed["damaged"]) == (4, [])
            async for _ in Polls("leader in the old status"):
                if leader := (await old.run("status", code=None))["leader"]:
                    break
            assert leader["pid"] == running["protect"].pid

            await new.run("upgrade", "forget", "earlier-builds")
            await _until_unregistered(new, set())
            assert (await new.run("snapshot"))["changes_since"]
            await clients.progress(5)
            here.destroy_primary()
        here.stores["S1"].kill()
        await here.recover()
        await clients.check_commits()


@pytest.mark.slow
async def test_the_leader_is_forgotten_only_after_its_end() -> None:
    async with site() as here:
        build, name = Build(here), f"protect@{socket.gethostname()}"
        protect = await here.protect()
        processes = (await build.run("upgrade", "check"))["threefold"]["processes"]
        assert [each["name"] for each in processes if each["running"]] == [name]
        assert "is running" in (await build.run("upgrade", "forget", name, code=3))["error"]
        protect.kill()
        await build.run("upgrade", "forget", name)


@pytest.mark.slow
async def test_a_new_part_waits_until_an_old_process_is_forgotten() -> None:
    async with site(settings={"wal_keep_size": "0"}) as here:
        old, new = Build(here, earlier_build(RELEASED, here.home)), Build(here)
        protect = await here.protect()
        sentinel = await _start(old, "sentinel")
        await _until_unregistered(new, {"sentinel-office"})
        sentinel.kill()
        protect.signal(signal.SIGTERM)
        await protect.ended()

        async def dropped() -> bool:
            drop = "SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots WHERE NOT active"
            return bool(await here.primary.sql(drop))

        await until(dropped, "an idle slot")
        for statement in ("SELECT pg_switch_wal()", "CHECKPOINT") * 3:
            await here.primary.sql(statement)
        protect = here.begin_protecting()
        await protect.wait_for_output("log-parts is unknown to")
        await new.status_becomes("unprotected", "log-parts is unknown to", "threefold upgrade forget")
        assert (await old.run("list"))["log"]
        for name in await _unregistered(new):
            await new.run("upgrade", "forget", name)
        await protect.wait_for_output("a new part of the log began")


@pytest.mark.slow
async def test_a_released_agent_cannot_be_paused_and_fails_over_among_new_processes() -> None:
    async with two_sites(policy="automatic") as sites:
        here = sites.here
        old, new = Build(here, earlier_build(RELEASED, here.home)), Build(here)
        await _start(new, "sentinel")
        await sites.ready(process=old.start("standby", "--site", AWAY))
        assert f"unknown to agent-{AWAY}" in (await new.run("upgrade", "begin", code=3))["error"]
        async with commit_clients(here, 2) as clients:
            await clients.progress(5)
            here.primary.server.kill()
            await sites.step("protected")
            sites.move_to(AWAY)
            await clients.progress(5)
        await clients.check_commits()
