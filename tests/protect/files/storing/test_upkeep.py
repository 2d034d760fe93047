"""One files agent runs through an upgrade, a key rotation and a store replacement, with real processes."""

from __future__ import annotations

import asyncio
import itertools
import os
from pathlib import Path

import pytest

from tests.support.sites.protect_process import MASTER, NAMES, PASSPHRASE, Process, Site, site, until
from tests.support.sites.upgrading import Build, earlier_build
from tests.support.storage.files import stored_contents, write_files
from tests.support.waiting import next_poll
from threefold.kernel.crypto import keyfile
from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.crypto.wrapped_keys import Passphrase, wrap
from threefold.protect.files.wiring.agent_wiring import set_stores
from threefold.storage.stores.store import list_keys

pytestmark = pytest.mark.slow
RELEASED = "900c2b04"
FILES = '[[files]]\nname = "attachments"\npath = "uploads"\n'


class _Application:
    def __init__(self, here: Site) -> None:
        self.confirmed: dict[str, bytes] = {}
        self._here = here
        self._numbers = itertools.count()

    async def upload(self) -> None:
        name, content = str(next(self._numbers)), os.urandom(2000)
        write_files(self._here.home / "uploads", {name: content})
        await self._here.primary.sql("INSERT INTO attachments VALUES (%s)", (name,))
        self.confirmed[name] = content

    async def keep_uploading(self) -> None:
        while True:
            await self.upload()
            await next_poll()


async def _file_keys(here: Site) -> list[set[str] | None]:
    async with here.parts() as parts:
        return [await list_keys(store, "files") for store in parts.stores.values()]


async def _released_upkeep_leaves_the_files(here: Site, released: Build) -> None:
    """Also the objects that this build has marked."""
    await here.done("snapshot")
    assert any(key.startswith("files/") for key in (await here.done("prune"))["marked"])
    before = await _file_keys(here)
    here.configure(more='[retention]\ngrace = "0s"\n', to="released.toml")
    current, here.config = here.config, here.home / "released.toml"
    await released.run("prune")
    scrubbed = await released.run("store", "scrub")
    assert scrubbed["unmended"] == 0, str(scrubbed["findings"])
    here.config = current
    assert await _file_keys(here) == before


async def _rotate(here: Site, agent: Process) -> str:
    rotation = here.run("keys", "rotate", "--key", env={"THREEFOLD_PASSPHRASE": PASSPHRASE})
    assert await rotation.ended() == 0, rotation.output
    await here.done("keys", "rotate", "--activate")
    key_id = keyfile.decode((here.home / "master.key").read_bytes()).key_id
    await agent.wait_for_output(f'"in_force": "{key_id}"')
    return key_id


def _configure(here: Site, *names: str, replaces: bool = False, to: str = "threefold.toml") -> Path:
    here.ports = {name: here.stores[name].port for name in names}
    return here.configure(more=('replaces = "S3"\n' if replaces else "") + FILES, to=to)


async def test_the_agent_follows_an_upgrade_a_new_key_and_a_new_store(tmp_path: Path) -> None:
    async with site(settings={"synchronous_standby_names": "FIRST 2 (threefold, threefold_files)"}) as here:
        (here.home / "wrapped.key").touch(mode=0o600)
        (here.home / "wrapped.key").write_bytes(wrap(Keyring(MASTER), Passphrase(PASSPHRASE), salt=bytes(16)))
        here.configure()
        await here.add_store("S4")
        released, application = Build(here, earlier_build(RELEASED, tmp_path)), _Application(here)
        write_files(here.home / "uploads", {"first": b"file"})
        protecting = await here.protect()
        await released.run("store", "repair", "S1")
        agent = here.run("files", "run", log="agent", config=_configure(here, *NAMES, to="agent.toml"))
        await agent.wait_for_output("the feature files is unknown to commands@")
        assert await _file_keys(here) == [set()] * 3

        _configure(here, *NAMES)
        known = (await here.done("upgrade", "check"))["threefold"]["processes"]
        assert [each["running"] for each in known if each["role"] == "files"] == [True]
        await agent.wait_for_output("files stored")
        await here.primary.sql("CREATE TABLE attachments (name text)")
        await application.upload()
        await _released_upkeep_leaves_the_files(here, released)

        # Written now, because that also writes the first key file.
        replacing = _configure(here, *NAMES, "S4", replaces=True, to="replacing.toml")
        replaced = _configure(here, "S1", "S2", "S4", to="replaced.toml")
        key_id = await _rotate(here, agent)
        await application.upload()
        async with here.parts() as parts:
            journal = [await list_keys(store, "files/journal") or set() for store in parts.stores.values()]
            copies = [await store.read(max(set().union(*journal))) for store in parts.stores.values()]
        assert any(isinstance(body, bytes) and bytes.fromhex(key_id) in body for body in copies)

        # The agent's settings still have the old stores.
        here.config = replacing
        uploading = asyncio.create_task(application.keep_uploading())
        protecting.signal(15)
        await protecting.ended()
        await here.protect()
        await here.done("store", "replace", "S3")
        await agent.wait_for_output("S4 is not in these settings")
        here.stores["S3"].kill()
        count = len(application.confirmed)
        await until(lambda: len(application.confirmed) > count, "an upload without S3")

        (here.home / "agent.toml").write_text(replaced.read_text().replace("master.key", "missing.key"))
        await agent.wait_for_output("the previous ones stay in use")

        # With the new settings the agent does without S1.
        replaced.replace(here.home / "agent.toml")
        await until(lambda: agent.output.count("settings reloaded") > 1, "a second reload")
        here.stores["S1"].kill()
        uploading.cancel()
        await application.upload()
        assert agent.code is None
        async with here.parts() as parts:
            assert application.confirmed.items() <= (await stored_contents(set_stores(parts, "attachments"))).items()
