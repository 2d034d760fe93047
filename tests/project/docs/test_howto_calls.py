"""The page about calls, with a real Kamailio and real storage servers."""

from __future__ import annotations

import json
import tomllib
from pathlib import Path

import pytest

from tests.support.docs.guide import Guide
from tests.support.docs.own_site import own
from tests.support.docs.pages import blocks
from tests.support.sites.calls import kamailio, needs_kamailio
from threefold.settings.sections.failover_sections import CallsSection

PAGE = "docs/howto/switch-calls.md"
RING_S = 20.0


def test_the_settings_of_the_page_are_valid() -> None:
    assert all(
        CallsSection(**tomllib.loads(each.text)["calls"]).configured for each in blocks(PAGE) if each.language == "toml"
    )


@needs_kamailio
@pytest.mark.slow
async def test_switch_calls(tmp_path: Path) -> None:
    async with own() as (here, shell), kamailio(tmp_path) as system:

        async def run(command: str, code: int = 0) -> str:
            typed = await shell.run(f"threefold {command}")
            assert typed.code == code, typed.output
            return typed.output

        assert "names no telephone system" in await run("calls switch", 2)
        here.configure(more=system.settings)
        guide = Guide(PAGE, shell)
        assert "Nothing was changed" in await guide.run()
        assert await system.place_call(RING_S) == "main"
        assert "Calls go to the second centre" in await guide.run()
        assert await system.place_call(RING_S) == "second"
        assert "power failure in the main centre" in await guide.run()
        await guide.run()
        assert await system.place_call(RING_S) == "main"
        assert (await guide.run()).count(": done in") == 2
        await guide.rest()
        await here.protect()  # documents that are older than the log do not count as the remains of another one

        for store in here.stores.values():
            store.kill()
        assert "was not logged in the stores" in await run("calls switch --reason 'no stores'")
        assert await system.place_call(RING_S) == "second"
        for store in here.stores.values():
            store.start()
            await store.ready()
        await system.stop()
        assert "cannot switch calls: cannot connect to Kamailio" in (await shell.run("threefold check")).output
        await system.start()
        assert "calls go to the main centre, but should go to the second centre" in await run("calls status", 1)
        last = json.loads((await run("calls log --json --last 1")).splitlines()[-1])["switches"]
        assert [(each["reason"], each["ok"], each["logged"]) for each in last] == [("no stores", True, True)]
