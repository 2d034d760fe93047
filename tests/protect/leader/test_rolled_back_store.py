"""A server is set back to an image. The stores are two SFTP servers and a bucket that charges, as recommended."""

from __future__ import annotations

import re
import shutil
import signal
from collections.abc import AsyncIterator
from contextlib import ExitStack

import pytest

from tests.support.sites.protect_process import Site, commit_clients, site, until
from tests.support.storage.sftp_servers import openssh
from threefold.protect.reports.leader_beacon import read_leader, sequence
from threefold.storage.quorum.object_keys import FORMAT

pytestmark = pytest.mark.slow
SET_BACK = "it was set back to an older state"


class Rented:
    """The three servers of a site, and their images."""

    def __init__(self, env: Site, sftp: dict) -> None:
        self.env = env
        self.servers = sftp | {"S3": env.stores["S3"]}
        self._disks = {name: each.folder for name, each in sftp.items()} | {"S3": env.stores["S3"].data}

    async def boot(self, name: str) -> None:
        self.servers[name].start()
        if name == "S3":
            await self.servers[name].ready()

    async def take_image(self, name: str) -> None:
        self.servers[name].kill()
        shutil.copytree(self._disks[name], self.env.home / f"image-{name}")
        await self.boot(name)

    async def roll_back(self, name: str) -> None:
        self.servers[name].kill()
        shutil.rmtree(self._disks[name])
        shutil.copytree(self.env.home / f"image-{name}", self._disks[name])
        await self.boot(name)

    async def format_of(self, name: str) -> object:
        async with self.env.parts() as parts:
            return await parts.stores[name].read(FORMAT)

    async def has_new_beacon(self, name: str) -> bool:
        """Returns whether the leader has reached this store again."""
        async with self.env.parts() as parts:
            own, other = [await read_leader({each: parts.stores[each]}, parts.keyring) for each in (name, "S2")]
        return own is not None and other is not None and sequence(own) >= sequence(other)

    async def until_bundled(self) -> None:
        """Waits until the bucket has all entries, the newest ones only in a bundle, and its beacon says so."""

        async def is_bundled() -> bool:
            leader = await self.env.leader()
            return leader is not None and any(keys[0].startswith("bundles/") for keys in leader.receipts.values())

        await until(is_bundled, "a bundle")


@pytest.fixture
async def rented() -> AsyncIterator[Rented]:
    with ExitStack() as stack:
        sftp = {name: stack.enter_context(openssh()) for name in ("S1", "S2")}
        async with site(start=False) as env:
            for name, server in sftp.items():
                server.marked("crm")
                env.places[name] = f'url = "{server.url}"\nhost_key = "{server.host_key}"'
                env.secrets[f"{name}_SECRET"] = server.key_file.read_text()
            keys = r'access_key_id = "env:S[12]_KEY"\nsecret_access_key'
            text = re.sub(keys, "private_key", env.configure().read_text())
            env.config.write_text(text.replace("own-S3", "aws-s3").replace("provider =", "at_site = false\nprovider ="))
            made = Rented(env, sftp)
            await made.boot("S3")
            yield made


@pytest.mark.parametrize("name", ["S1", "S3"])
async def test_the_leader_notices_it_and_fills_the_store_before_it_counts(rented: Rented, name: str) -> None:
    env = rented.env
    protecting = await env.protect()
    async with commit_clients(env) as clients:
        await rented.take_image(name)
        await env.whole()
        assert SET_BACK not in protecting.output, "a restart is no roll-back"
        await env.done("snapshot")
        await clients.progress(50)
        before = await rented.format_of(name)
        await rented.roll_back(name)
        await until(lambda: rented.has_new_beacon(name), "a beacon on the store")
        await env.whole()
        assert await rented.format_of(name) != before, "the store has voted without being filled"
        assert SET_BACK in protecting.output
        await clients.progress(50)
        rented.servers["S2"].kill()
        env.destroy_primary()
    protecting.kill()
    assert any(key.startswith("snapshots/") for key in await env.objects(name))
    await env.recover()
    await clients.check_commits()


async def test_a_leader_that_starts_later_notices_it(rented: Rented) -> None:
    env = rented.env
    protecting = await env.protect()
    await rented.take_image("S1")
    await env.done("snapshot")
    await env.whole()
    protecting.kill()
    await rented.roll_back("S1")
    checking = env.run("check", "--json")
    await checking.ended()
    assert SET_BACK in checking.output
    assert isinstance(await rented.format_of("S1"), bytes), "`check` changes nothing in the log"
    protecting = await env.protect()
    assert protecting.output.index(SET_BACK) < protecting.output.index('"leading"')
    await protecting.wait_for_output("store votes again")
    await env.whole()
    assert any(key.startswith("snapshots/") for key in await env.objects("S1"))


@pytest.mark.parametrize("is_lost_first", [True, False])
async def test_the_protection_returns_although_the_other_server_is_lost(rented: Rented, is_lost_first: bool) -> None:
    env = rented.env
    protecting = await env.protect()
    async with commit_clients(env) as clients:
        await rented.take_image("S1")
        await env.whole()
        await env.done("snapshot")
        await clients.progress(50)
        if is_lost_first:
            rented.servers["S2"].kill()
        await rented.roll_back("S1")
        await protecting.wait_for_output(SET_BACK)
        if not is_lost_first:
            await until(lambda: not (rented.servers["S1"].folder / "crm" / FORMAT).exists(), "S1 without its vote")
            rented.servers["S2"].kill()
        await protecting.wait_for_output("store votes again")
        await clients.progress(50)
        assert any(key.startswith("snapshots/") for key in await env.objects("S1"))
        env.destroy_primary()
    protecting.kill()
    await env.recover()
    await clients.check_commits()


@pytest.mark.parametrize("is_other_lost", [False, True])
async def test_a_recovery_leaves_it_out_or_says_what_it_cannot_prove(rented: Rented, is_other_lost: bool) -> None:
    env = rented.env
    protecting = await env.protect()
    await rented.take_image("S1")
    await env.whole()
    await env.done("snapshot")
    async with commit_clients(env) as clients:
        await rented.until_bundled()
    protecting.signal(signal.SIGTERM)  # the last bundle and a last beacon reach the bucket
    await protecting.ended()
    env.destroy_primary()
    await rented.roll_back("S1")
    if is_other_lost:
        rented.servers["S2"].kill()

    await env.recover()
    said = env.processes[-1].output
    assert "S1 was set back to an older state" in said
    assert ("the last saves may be missing" in said) == is_other_lost
    await clients.check_commits()
    assert isinstance(await rented.format_of("S1"), bytes), "a recovery changes nothing in the stores"

    await env.protect()
    await env.sync()
    await env.primary.sql("CREATE TABLE protected_again ()")
