"""A store is replaced while clients commit, and processes with old settings are refused."""

from __future__ import annotations

import json
import random
from pathlib import Path
from typing import Any

import pytest

from tests.support.sampling import sampled
from tests.support.sites.protect_process import CommitClients, Process, Site, commit_clients, site, until
from tests.support.waiting import delay

MOVED = '"stores": "S1, S2, S4"'


async def result(env: Site, *arguments: str, within: float = 60) -> dict[str, Any]:
    """The result of a `threefold store` command."""
    command = ["-m", "threefold", *arguments, "--config", env.config, "--json"]
    process = Process(command, env.home / f"store-{len(env.processes)}.log", env.environment())
    env.processes.append(process)
    assert await process.ended(within) == 0, process.output
    lines = [json.loads(line) for line in process.output.splitlines() if line.startswith("{")]
    return next(line for line in reversed(lines) if line.get("type") == "result")


def _configure_stores(env: Site, *names: str, replaces: str = "") -> Path:
    """Write settings with these stores. The last one may replace another store."""
    env.ports = {name: env.stores[name].port for name in names}
    url = f'url = "s3://crm-dr/threefold"\nendpoint = "http://127.0.0.1:{env.ports[names[-1]]}"'
    return env.configure(stores={names[-1]: f'{url}\nreplaces = "{replaces}"'} if replaces else None)


def _keep_old_settings(env: Site) -> Path:
    old = env.home / "old.toml"
    old.write_text(env.config.read_text())
    return old


async def _is_refused(env: Site, old: Path, *verb: str | Path) -> None:
    current, env.config = env.config, old
    try:
        error = await env.refused(*verb)
    finally:
        env.config = current
    assert error["exit_code"] == 3, error
    assert "S4" in error["error"], error
    assert "S4" in error["hint"], error


async def _restart(env: Site, protecting: Process) -> Process:
    protecting.signal(15)
    await protecting.ended()
    return env.begin_protecting()


async def _recover_and_check(env: Site, clients: CommitClients) -> None:
    """Destroy the primary and S1, then recover everything from S2 and S4."""
    await clients.progress(50)
    env.stores["S1"].kill()
    env.stores["S1"].wipe()
    env.destroy_primary()
    for process in env.processes:
        process.kill()
    await env.recover()
    await clients.check_commits()


@pytest.mark.slow
@pytest.mark.parametrize("old_store_down", [False, True])
async def test_store_is_replaced_while_clients_commit(old_store_down: bool) -> None:
    async with site() as env:
        protecting = await env.protect()
        async with commit_clients(env) as clients:
            await clients.progress(50)
            await env.done("snapshot")
            old = _keep_old_settings(env)
            await env.add_store("S4")
            _configure_stores(env, "S1", "S2", "S3", "S4", replaces="S3")
            if old_store_down:
                env.stores["S3"].kill()
            trial = await result(env, "store", "replace", "S3", "--dry-run")
            assert (trial["stage"], trial["bytes_left"] > 0) == ("filling", True)
            protecting = await _restart(env, protecting)
            await protecting.wait_for_output('"streaming"')
            replaced = await result(env, "store", "replace", "S3")
            assert replaced["stores"] == ["S1", "S2", "S4"]
            await env.done("eject", "--store", "S4", "--to", env.home / "export")
            await protecting.wait_for_output(MOVED)
            await clients.progress(100)
            assert protecting.code is None
            roles = {each["name"]: each["role"] for each in (await result(env, "store", "status"))["stores"]}
            assert roles == {"S1": "member", "S2": "member", "S3": "left", "S4": "member"}
            leader = await env.whole()
            assert [line.name for line in leader.stores] == ["S1", "S2", "S4"]
            if old_store_down:
                env.stores["S3"].start()  # returns with its old content
                await env.stores["S3"].ready()
            for verb in (("status",), ("list",), ("snapshot",), ("recover", "--into", env.home / "laptop")):
                await _is_refused(env, old, *verb)
            current, env.config = env.config, old
            outdated = env.begin_protecting("--take-over")
            env.config = current
            assert await outdated.ended() == 3, outdated.output
            await clients.progress(50)
            assert protecting.code is None
            _configure_stores(env, "S1", "S2", "S4")  # the operator removes S3 from the settings
            protecting = await _restart(env, protecting)
            await protecting.wait_for_output('"streaming"')
            await _recover_and_check(env, clients)


@pytest.mark.slow
async def test_old_settings_are_refused_when_only_old_members_answer() -> None:
    """S1 and S3 are a quorum of the old membership, while S2 and S4 are one of the new. Both must never be accepted."""
    async with site() as env:
        protecting = await env.protect()
        async with commit_clients(env) as clients:
            await clients.progress(30)
            old = _keep_old_settings(env)
            await env.add_store("S4")
            _configure_stores(env, "S1", "S2", "S3", "S4", replaces="S3")
            protecting = await _restart(env, protecting)
            await protecting.wait_for_output(MOVED)
            await clients.progress(30)
            env.stores["S2"].kill()
            clients.pause()
            for verb in (("status",), ("recover", "--into", env.home / "laptop")):
                await _is_refused(env, old, *verb)
            await result(env, "status")  # the present settings are not refused, although S2 is silent


@pytest.mark.slow
async def test_replacement_can_be_abandoned_halfway() -> None:
    async with site() as env:
        protecting = await env.protect()
        async with commit_clients(env) as clients:
            await clients.progress(30)
            await env.done("snapshot")
            old = _keep_old_settings(env)
            await env.add_store("S4")
            _configure_stores(env, "S1", "S2", "S3", "S4", replaces="S3")
            protecting = await _restart(env, protecting)
            await protecting.wait_for_output('"stores": "S1, S2"')
            env.stores["S4"].kill()  # the new store is lost, so the replacement cannot continue
            await protecting.wait_for_output('"epoch": 4')
            await clients.progress(30)
            await _is_refused(env, old, "status")
            assert (await result(env, "store", "replace", "S3", "--abandon"))["stage"] == "abandoned"
            env.config = old
            protecting = await _restart(env, protecting)  # it was fenced or has reopened its stores
            await protecting.wait_for_output('"streaming"')
            await clients.progress(30)
            env.stores["S2"].kill()
            await clients.progress(30)
            env.destroy_primary()
            for process in env.processes:
                process.kill()
            await env.recover()
            await clients.check_commits()


@pytest.mark.slow
@pytest.mark.parametrize("seed", sampled(range(3), quick=1))
async def test_replacement_continues_after_kills_at_random_moments(seed: int) -> None:
    chance = random.Random(seed)
    async with site() as env:
        protecting = await env.protect()
        async with commit_clients(env) as clients:
            await clients.progress(30)
            await env.done("snapshot")
            await env.add_store("S4")
            _configure_stores(env, "S1", "S2", "S3", "S4", replaces="S3")
            protecting.kill()
            for _ in range(4):
                protecting = env.begin_protecting("--take-over")
                await delay(chance.uniform(1.5, 6.0))
                protecting.kill()
            protecting = env.begin_protecting("--take-over")

            async def moved() -> bool:
                async with env.parts() as parts:
                    return sorted(parts.stores) == ["S1", "S2", "S4"]

            await until(moved, "the new membership", 120, lambda: protecting.output)
            await _recover_and_check(env, clients)
