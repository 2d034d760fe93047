"""An old machine learns of its successor, whatever else has changed. Nothing else holds the guard of production."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Awaitable, Callable
from contextlib import ExitStack

import pytest

from tests.support.fault_proxy import Fault, FaultProxy
from tests.support.sites.guarded import guarded
from tests.support.sites.other_machine import another_machine
from tests.support.sites.protect_process import PASSPHRASE, Site
from tests.support.waiting import Polls

pytestmark = pytest.mark.slow
_REPLACED = "this primary was replaced at"
_SLOW_S = 4.0  # longer than the recorder's other reads wait

Change = Callable[[Site, Site, ExitStack], Awaitable[None]]


async def _replace_store(site: Site, leaving: str, joining: str) -> None:
    """Replace a lost store in the settings of this site only."""
    site.stores[leaving].kill()
    ports = site.ports | {joining: (await site.add_store(joining)).port}
    site.ports = ports
    site.configure(more=f'replaces = "{leaving}"\n')
    protecting = site.begin_protecting()
    await site.done("store", "replace", leaving)
    protecting.kill()
    site.ports = {name: port for name, port in ports.items() if name != leaving}
    site.configure()


async def one_store_replaced(_old: Site, new: Site, _: ExitStack) -> None:
    (await new.protect()).kill()
    await _replace_store(new, "S3", "S4")


async def two_stores_replaced(_old: Site, new: Site, _: ExitStack) -> None:
    (await new.protect()).kill()
    await _replace_store(new, "S3", "S4")
    await _replace_store(new, "S2", "S5")


async def key_changed_before_the_succession(_old: Site, new: Site, _: ExitStack) -> None:
    rotation = new.run("keys", "rotate", "--key", env={"THREEFOLD_PASSPHRASE": PASSPHRASE})
    assert await rotation.ended() == 0, rotation.output
    await new.done("keys", "rotate", "--activate")
    (await new.protect()).kill()


async def one_store_away_and_one_emptied(_old: Site, new: Site, _: ExitStack) -> None:
    (await new.protect()).kill()
    new.stores["S3"].kill()
    new.stores["S2"].kill()
    new.stores["S2"].wipe()
    new.stores["S2"].start()
    await new.stores["S2"].ready()


async def only_a_slow_store(old: Site, new: Site, stack: ExitStack) -> None:
    (await new.protect()).kill()
    new.stores["S2"].kill()
    new.stores["S3"].kill()
    proxy = stack.enter_context(FaultProxy(old.ports["S1"]))
    proxy.do(Fault.DELAY, seconds=_SLOW_S)
    old.config.write_text(old.config.read_text().replace(f":{old.ports['S1']}", f":{proxy.port}"))


@pytest.mark.parametrize(
    "change",
    [
        one_store_replaced,
        two_stores_replaced,
        key_changed_before_the_succession,
        one_store_away_and_one_emptied,
        only_a_slow_store,
    ],
)
async def test_the_old_machine_confirms_nothing_and_names_its_successor(change: Change) -> None:
    async with guarded(files=False) as system:
        old, new = system.here, another_machine(system.here)
        system.lose_processes()
        await old.primary.sql("SET synchronous_commit = local; INSERT INTO uploads VALUES ('only here')")
        old.primary.server.kill()
        await new.recover()
        new.login = lambda: f"host=127.0.0.1 port={new.primary.server.port} user=threefold dbname=postgres"
        with ExitStack() as stack:
            await change(old, new, stack)

            await old.primary.server.start()
            commit = await old.primary.begin_unconfirmed("INSERT INTO uploads VALUES ('waits')")
            system.begin_guard()
            async for _ in Polls("refusal of the guard", output=system.output):
                assert not commit.done(), "a replaced primary has confirmed a commit"
                if "the guard does not end that" in system.guard.output:
                    break
            alert = str(await system.alert("fault_began", f"not-production/{socket.gethostname()}"))
            assert (_REPLACED in alert, "--now" in alert) == (True, False)

            standing = (await old.status_when(lambda status: status["standing"]["replaced_by"]))["standing"]
            assert (standing["state"], standing["replaced_by"]["cause"]) == ("replaced", "recovery")
            assert [(each["table"], each["inserted"]) for each in standing["only_here"]["tables"]] == [
                ("public.uploads", 2)
            ]
            assert await old.run("status", "--verbose").ended() == 0
            await old.begin_protecting().wait_for_output(_REPLACED)
            for command in (["snapshot"], ["prune"], ["guard", "--now"]):
                assert _REPLACED in (await old.refused(*command))["error"]
            assert not commit.done()
            commit.cancel()
            await asyncio.gather(commit, return_exceptions=True)


async def test_a_stray_object_on_the_only_store_that_answers_does_not_hold_the_guard() -> None:
    async with guarded(files=False) as system:
        here = system.here
        async with here.parts() as parts:
            await parts.stores["S1"].create("documents/successions/0000000001", bytes(12) + b"3FKY" + bytes(200))
        system.lose_processes()
        here.stores["S2"].kill()
        here.stores["S3"].kill()
        system.begin_guard()
        commit = await here.primary.begin_unconfirmed("INSERT INTO uploads VALUES ('goes on')")
        async for _ in Polls("commit", output=system.output):
            assert "held back" not in system.guard.output
            if commit.done():
                break
        await commit
        assert (await here.done("status"))["standing"]["state"] == "unknown"
