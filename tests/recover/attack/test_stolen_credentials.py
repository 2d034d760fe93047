"""Stolen credentials cannot delete locked objects on real storage servers, and a recovery from these succeeds."""

from __future__ import annotations

import json
import re
from datetime import datetime, timedelta
from typing import Any

import pytest

from tests.support.postgres.cluster import folder
from tests.support.sites.protect_process import NAMES, Site, site
from tests.support.sites.recovery import CLOCK
from tests.support.waiting import outlast
from threefold.kernel.crypto.wrapped_keys import Passphrase, wrap
from threefold.kernel.lsn import Lsn
from threefold.storage.stores.store import Locked, NotLocked, Page, Unknown

LOCKED = ("documents/", "keys/", "timelines/", "wal/", "packs/", "snapshots/", "switches/", "members/")
COMMAND = re.compile(r"threefold recover --to (\S+) --snapshot (\S+)")


async def listed(env: Site, name: str) -> list[str]:
    async with env.parts() as parts:
        keys: list[str] = []
        while True:
            page = await parts.stores[name].list("", after=keys[-1] if keys else "")
            assert isinstance(page, Page)
            keys += [each.key for each in page.objects]
            if page.last:
                return keys


async def delete_with_stolen_credentials(env: Site) -> None:
    """Try every operation that the DRaaS server's credentials permit on every object."""
    async with env.parts() as parts:
        for name, store in parts.stores.items():
            for key in await listed(env, name):
                if key.startswith(LOCKED):
                    assert isinstance(await store.lock(key, CLOCK.now() + timedelta(seconds=1)), NotLocked), key
                    assert isinstance(await store.write(key, b"other"), Unknown), key
                    assert isinstance(await store.erase(key), Locked), key
                    assert isinstance(await store.delete([key]), Locked), key
                else:
                    await store.delete([key])


async def findings(env: Site) -> dict[str, dict[str, Any]]:
    """The findings of `threefold check` by name. The command fails, because this primary lacks recommended settings."""
    process = env.run("check", "--json")
    await process.ended()
    lines = [json.loads(line) for line in process.output.splitlines() if line.startswith("{")]
    found = next(line for line in lines if line["type"] == "result")["findings"]
    return {each["name"]: each for each in found}


async def write_segment(env: Site, at: int) -> None:
    await env.primary.sql(
        f"INSERT INTO load SELECT i + {at}, md5(i::text) || md5(random()::text) FROM generate_series(1, 60000) i"
    )
    await env.primary.sql("SELECT pg_switch_wal()")


@pytest.mark.slow
async def test_stolen_credentials_can_only_delete_the_last_minutes() -> None:
    async with site() as env:
        (env.home / "wrapped.key").touch(mode=0o600)
        (env.home / "wrapped.key").write_text("{}")
        env.configure(more='[locks]\nperiod = "90s"\n')
        async with env.parts() as parts:
            wrapped = wrap(parts.keyring, Passphrase("a passphrase of tests"), salt=bytes(16))
        (env.home / "wrapped.key").write_bytes(wrapped)
        protecting = await env.protect()
        await env.primary.sql("CREATE TABLE load (i int, noise text)")
        await write_segment(env, 0)
        snapshot = await env.done("snapshot")
        assert snapshot["locked_on"] == list(NAMES)
        await write_segment(env, 100_000)
        await env.primary.sql("INSERT INTO load VALUES (-1, 'in the last segment, which is incomplete')")
        await env.whole()
        end = (await env.log_end())[0]
        assert {f"lock on {name}" for name in NAMES} <= (checked := await findings(env)).keys()
        assert {checked[f"lock on {name}"]["detail"] for name in NAMES} == {"locked: deletion refused"}
        protecting.kill()
        before = {name: await listed(env, name) for name in NAMES}
        await delete_with_stolen_credentials(env)
        for name in NAMES:
            locked_keys = [key for key in before[name] if key.startswith(LOCKED)]
            remaining = [key for key in await listed(env, name) if not key.startswith("probe/locks/")]
            assert remaining == locked_keys
            assert {key.partition("/")[0] for key in locked_keys} == {"documents", "keys", "wal", "packs", "snapshots"}
        refused = await env.refused("protect")
        assert "damaged or deleted" in refused["error"], "`protect` must not begin a new log over the remaining one"
        env.destroy_primary()
        into = folder("tf-stolen-") / "data"
        error = await env.refused("recover", "--into", into)
        command = COMMAND.search(error["hint"])
        assert command is not None, error
        assert command[2] == snapshot["id"]
        assert "the newest point that can be restored is" in error["error"]
        reached = Lsn.parse(command[1])
        assert 0 < end - reached < 2 * 16 * 2**20  # the incomplete segment and one in transit
        await env.recover("--to", command[1], "--snapshot", command[2], into=into)
        ((count,),) = await env.primary.sql("SELECT count(*) FROM load WHERE i >= 0")
        assert count == 120_000
        ((last,),) = await env.primary.sql("SELECT count(*) FROM load WHERE i < 0")
        assert last == 0


@pytest.mark.slow
async def test_prune_waits_for_locks_and_needed_objects_stay_locked() -> None:
    async with site() as env:
        rules = '[retention]\npitr = "1ms"\ndaily = 0\nweekly = 0\nmonthly = 0\ngrace = "0s"\n'
        env.configure(more=f'{rules}[locks]\nperiod = "25s"\n')
        await env.protect()
        await env.primary.sql("CREATE TABLE load (i int, noise text)")
        for number in range(4):
            await write_segment(env, number * 100_000)
            await env.done("snapshot")
        marked = await env.done("prune")
        assert marked["marked"]
        waiting = await env.done("prune")
        assert waiting["locked"]
        assert waiting["held"] == {}
        assert not {key for key in waiting["locked"] if key in waiting["due"]}
        last = max(datetime.fromisoformat(until) for until in waiting["locked"].values())
        assert last < CLOCK.now() + timedelta(seconds=27)
        await outlast((last - CLOCK.now()).total_seconds() + 1.5)
        pruned = await env.done("prune")
        assert pruned["locked"] == {}
        assert set(pruned["deleted"]) == set(NAMES)
        for name in NAMES:
            assert not set(waiting["locked"]) & set(await listed(env, name))
        async with env.parts() as parts:  # the locks of needed objects were extended
            for name in NAMES:
                for key in [key for key in await listed(env, name) if key.startswith(("packs/", "snapshots/", "wal/"))]:
                    until = await parts.stores[name].locked_until(key)
                    assert isinstance(until, datetime), key
                    assert until > CLOCK.now(), key
        assert (await env.done("verify"))["restorable"]
