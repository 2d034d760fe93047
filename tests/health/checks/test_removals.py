"""An attack is told while it happens, on the tutorial's stores and with the default [alerts] delay."""

from __future__ import annotations

import os
import re
import shutil
import time
from collections.abc import AsyncIterator
from contextlib import ExitStack
from dataclasses import dataclass

import pytest

from tests.support.monitoring.receivers import Hook, webhook
from tests.support.sites.protect_process import Site, site, until
from tests.support.storage.files import write_files
from tests.support.storage.sftp_servers import SftpServer, openssh
from tests.support.storage.store_servers import keeping_minio
from threefold.storage.stores.store import list_keys

pytestmark = pytest.mark.slow
FILES = {f"offer-{n}.txt": b"offer %d\n" % n * 300 for n in range(8)}


@dataclass
class Watched:
    env: Site
    hook: Hook
    rented: dict[str, SftpServer]

    def configure(self, *accepted: str, alerts: str = "") -> None:
        more = f'[alerts]\nwebhook = "{self.hook.url}"\nwebhook_messages = "grouped"\n{alerts}\n'
        more += f'[[files]]\nname = "uploads"\npath = "{self.env.home}/uploads"\n'
        text = self.env.configure(system=f"accept = {list(accepted)}", more=more).read_text()
        self.env.config.write_text(re.sub(r'access_key_id = "env:S[12]_KEY"\nsecret_access_key', "private_key", text))

    async def start(self) -> None:
        self.leader = await self.env.protect()
        self.agent = self.env.run("files", "run", log="agent")
        await self.agent.wait_for_output("files stored")
        await self.env.done("snapshot")
        await self.env.status_when(lambda found: found["attack"] and found["attack"]["stores_that_keep"] == 3)

    async def remove(self, store: str, prefix: str, part: slice = slice(None)) -> None:
        async with self.env.parts() as parts:
            keys = sorted(await list_keys(parts.stores[store], prefix))[part]
            assert keys
            assert await parts.stores[store].delete(keys) is None

    def alerts(self, fault: str = "suspected-attack") -> list[dict]:
        return [each for each in self.hook.accepted if each["fault"].startswith(fault)]

    async def alert(self, fault: str) -> dict:
        began = time.monotonic()
        await until(lambda: self.alerts(fault), fault, output=lambda: f"{self.hook.accepted}\n{self.leader.output}")
        print(f"{fault} after {time.monotonic() - began:.1f} s")
        first = self.alerts(fault)[0]
        assert first["severity"] == "critical"
        for words in (
            "suspected attack",
            "disconnect this server",
            "Survive an attack",
            "`sudo threefold recover FILE`",
        ):
            assert words in first["text"]
        assert "offer" not in str(first)
        return first

    async def suspicions(self) -> list[str]:
        reasons = (await self.env.done("status"))["reasons"]
        return [each["id"] for each in reasons if each["id"].startswith("suspected-attack")]


@pytest.fixture
async def watched() -> AsyncIterator[Watched]:
    with ExitStack() as stack:
        rented = {name: stack.enter_context(openssh(keeps=True)) for name in ("S1", "S2")}
        bucket = stack.enter_context(keeping_minio()).config
        async with site(start=False) as env:
            for name, server in rented.items():
                server.marked("crm")
                env.places[name] = f'url = "{server.url}"\nhost_key = "{server.host_key}"'
                env.secrets[f"{name}_SECRET"] = server.key_file.read_text()
            env.places["S3"] = f'url = "s3://crm-dr/threefold"\nendpoint = "{bucket.endpoint}"'
            env.secrets |= {"S3_KEY": bucket.access_key_id, "S3_SECRET": bucket.secret_access_key}
            write_files(env.home / "uploads", FILES)
            yield Watched(env, stack.enter_context(webhook()), rented)


async def test_encrypted_files_and_removals_are_told_until_a_person_accepts_them(watched: Watched) -> None:
    env = watched.env
    watched.configure()
    await watched.start()

    for name in FILES:
        (env.home / "uploads" / name).write_bytes(os.urandom(3000))
    await watched.alert("suspected-attack/files/uploads")
    watched.agent.kill()
    await watched.remove("S3", "packs", slice(1))  # the next alert lets the leader list the bucket
    await watched.remove("S1", "packs", slice(1))
    await watched.alert("suspected-attack/stores/S1")
    await watched.alert("suspected-attack/stores/S3")

    watched.leader.kill()
    await env.protect("--take-over")
    found = await watched.suspicions()
    assert len(found) == 3
    checking = env.run("status", "--check")
    assert await checking.ended() == 2
    checking = env.run("check")
    await checking.ended()
    assert "an attack is suspected" in checking.output
    assert "files/uploads/encrypted" not in checking.output
    kept = (await env.done("prune", "--dry-run"))["unaccepted"]
    assert len(kept) == 3

    watched.configure(*(each["key"] for each in kept))
    await env.run("files", "run", log="agent").wait_for_output("files stored")
    await env.status_when(lambda status: "suspected-attack" not in str(status["reasons"]))
    assert not (await env.done("prune", "--dry-run"))["unaccepted"]


async def test_own_work_and_a_replaced_disk_are_no_attack_and_a_refill_ends_none(watched: Watched) -> None:
    env = watched.env
    watched.configure(
        alerts='delay = "0s"\nrefresh = "1s"\n[retention]\npitr = "1s"\ndaily = 0\nweekly = 0\nmonthly = 0'
    )
    await watched.start()
    for _ in range(3):  # each of them fills a segment, which is followed by a trim
        await env.primary.sql("SELECT pg_logical_emit_message(true, 'x', repeat('x', 17000000))")
        await env.done("snapshot")
    await env.done("prune", "--no-grace")
    assert (await env.done("prune", "--no-grace"))["deleted"].keys() == {"S1", "S2", "S3"}

    folder = watched.rented["S2"].folder / "crm"
    pack = max((folder / "packs").iterdir())
    pack.write_bytes(bytes(pack.stat().st_size))
    await env.run("store", "scrub").ended()
    assert any(pack.read_bytes())

    epoch = (await env.whole()).epoch
    shutil.rmtree(folder / "log")
    (folder / "format").unlink()
    await env.status_when(lambda found: found["leader"]["epoch"] > epoch)
    await env.whole()
    await env.done("prune", "--dry-run")
    assert not await watched.suspicions()

    await watched.remove("S1", "epochs")
    await watched.alert("suspected-attack/stores/S1")
    assert [each["fault"].split("/")[2] for each in watched.alerts()] == ["S1"]
    told = len(watched.hook.accepted)
    epoch = (await env.whole()).epoch
    async with env.parts() as parts:
        await parts.stores["S1"].delete(["format"])
    await env.status_when(lambda found: found["leader"]["epoch"] > epoch)
    await env.whole()
    assert await watched.suspicions()
    later = [each["text"] for each in watched.hook.accepted[told:] if not each["fault"].startswith("files")]
    assert not [each for each in later if "RESOLVED" in each or "wait:" in each]


async def test_stores_that_keep_nothing_are_suspect_from_the_second_one_on() -> None:
    async with site() as env:
        await env.protect()
        for name, expected in (("S3", False), ("S1", False), ("S2", True)):
            epoch = (await env.whole()).epoch
            if name == "S3":  # it gets a new disk
                env.stores[name].kill()
                env.stores[name].wipe()
                env.stores[name].start()
            else:
                async with env.parts() as parts:
                    await parts.stores[name].delete(["format"])
            await env.status_when(lambda found, epoch=epoch: found["leader"]["epoch"] > epoch)
            await env.status_when(lambda found, expected=expected: ("/S1+S2/" in str(found["reasons"])) == expected)
