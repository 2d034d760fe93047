"""A store takes no writes, and the remedy of its adapter reaches `status`, `store status` and the alerts."""

import os
import re
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from itertools import count
from pathlib import Path

import pytest

from tests.support.monitoring.receivers import webhook
from tests.support.postgres.cluster import folder
from tests.support.processes import VERB, Process
from tests.support.sites.protect_process import Site, site, until
from tests.support.storage.sftp_servers import can_mount, openssh
from tests.support.waiting import Polls
from threefold.kernel.errors import Unavailable
from threefold.storage.room import INODES_HINT, READ_ONLY_HINT
from threefold.storage.server.access_key_file import ENV_KEY, ENV_SECRET

pytestmark = [pytest.mark.slow, pytest.mark.skipif(not can_mount(), reason="needs the right to mount")]


@contextmanager
def disk_with_few_inodes() -> Iterator[Path]:
    disk = folder("tf-inodes-")
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=4g,nr_inodes=3000", "tmpfs", disk], check=True)
    try:
        yield disk
    finally:
        subprocess.run(["umount", "--lazy", disk], check=True)
        disk.rmdir()


def use_inodes(disk: Path, *, leave: int) -> None:
    with suppress(OSError):
        for number in count():
            if os.statvfs(disk).f_favail <= leave:
                break
            (disk / f"other-{number}").touch()


def free_inodes(disk: Path) -> None:
    for each in disk.glob("other-*"):
        each.unlink()


def alerts_to(url: str, here: Site) -> str:
    (here.home / "hook").touch(0o600)
    (here.home / "hook").write_text(url)
    return '[alerts]\nwebhook = "file:hook"\ndelay = "1s"\nrefresh = "2s"\n'


async def reason(here: Site, name: str, remedy: str) -> dict:
    """Wait until `status` has this finding with this remedy."""

    def found(status: dict) -> list[dict]:
        return [each for each in status["reasons"] if each["id"] == name and remedy in each["remedy"]]

    return found(await here.status_when(found))[0]


async def refusals(here: Site) -> dict[str, str]:
    return {each["name"]: each["hint"] for each in (await here.done("store", "status"))["stores"] if each["refusal"]}


async def printed(here: Site, *command: str) -> str:
    process = here.run(*command)
    await process.ended()
    return " ".join(process.output.split())


@pytest.mark.parametrize("keeps", [False, True], ids=["openssh", "threefold-sftp"])
async def test_an_sftp_store_without_inodes_or_with_a_read_only_disk(keeps: bool) -> None:
    with disk_with_few_inodes() as disk, openssh(keeps=keeps, folder=disk / "data") as server, webhook() as hook:
        async with site() as here:
            here.places["S3"] = f'url = "{server.url}/dr"\nhost_key = "{server.host_key}"'
            here.secrets["S3_SECRET"] = str(server.marked("dr/crm").secret_access_key)
            text = here.configure(more=alerts_to(hook.url, here)).read_text()
            here.config.write_text(re.sub(r'access_key_id = "env:S3_KEY"\nsecret_access_key', "private_key", text))
            leader = await here.protect()
            await here.done("snapshot")
            assert not await refusals(here)

            use_inodes(disk, leave=200)
            assert "has inodes for only" in (await reason(here, "store-room/S3", INODES_HINT))["cause"]
            assert not await refusals(here)

            use_inodes(disk, leave=0)
            await reason(here, "store-room/S3", INODES_HINT)
            assert await refusals(here) == {"S3": INODES_HINT}
            free_inodes(disk)

            server.kill()  # a disk with a file that is open for writing cannot be remounted
            async for _ in Polls("the end of the server's processes"):
                if subprocess.run(["mount", "-o", "remount,ro", disk], check=False).returncode == 0:
                    break
            server.start()
            await here.primary.sql("CREATE TABLE work ()")
            assert "has a read-only disk" in (await reason(here, "store/S3", READ_ONLY_HINT))["cause"]
            assert f"hint: {READ_ONLY_HINT}" in await printed(here, "status")

            leader.kill()
            assert "S3 has a read-only disk, so it takes no writes" in await printed(here, "store", "status")


async def test_the_storage_server_without_inodes() -> None:
    with disk_with_few_inodes() as disk, webhook() as hook:
        async with site(start=False) as here:
            here.stores["S3"].data = disk / "data"
            for store in here.stores.values():
                store.start()
                await store.ready()
            here.configure(more=alerts_to(hook.url, here))
            await here.protect()
            await here.done("snapshot")

            use_inodes(disk, leave=0)
            await here.primary.sql("CREATE TABLE work (x text)")
            async for _ in Polls("a refused write"):
                await here.primary.sql("INSERT INTO work SELECT md5(n::text) FROM generate_series(1, 100000) n")
                if INODES_HINT in (await here.leader()).remedies.values():
                    break
            await reason(here, "store-room/S3", INODES_HINT)
            assert await refusals(here) == {"S3": INODES_HINT}
            await until(lambda: INODES_HINT in str(hook.accepted), "the alert")


async def test_the_storage_server_on_a_read_only_disk(tmp_path: Path) -> None:
    with disk_with_few_inodes() as disk:
        (disk / "data").mkdir()
        subprocess.run(["mount", "-o", "remount,ro", disk], check=True)
        command = ["-c", VERB, "storage", "serve", "--data", disk / "data", "--listen", "127.0.0.1:0"]
        key = {ENV_KEY: "S3", ENV_SECRET: "the secret of S3"}
        server = Process(command, tmp_path / "log", key)
        assert await server.ended() == Unavailable.exit_code
        assert "its disk is read-only" in server.output
        assert READ_ONLY_HINT in server.output


async def test_buckets_that_refuse_the_key_have_their_remedy_in_the_status_and_the_alert() -> None:
    unknown_key = "the store does not know access_key_id"
    with webhook() as hook:
        async with site() as here:
            here.configure(more=alerts_to(hook.url, here))
            await here.protect()
            await here.done("snapshot")

            async def revoke_the_leader_s_key(name: str) -> None:
                store = here.stores[name]
                store.kill()
                store.name = here.secrets[f"{name}_KEY"] = f"new{name}"
                here.secrets[f"{name}_SECRET"] = f"the secret of new{name}"
                store.start()
                await store.ready()

            # Commands have the new key and can read, so only the leader's report shows the fault.
            await revoke_the_leader_s_key("S3")
            await here.primary.sql("CREATE TABLE work ()")  # the server delays its refusals beyond a beacon's deadline
            await reason(here, "store/S3", unknown_key)
            assert unknown_key in (await refusals(here))["S3"]
            await until(lambda: unknown_key in str(hook.accepted), "the alert")

            await revoke_the_leader_s_key("S2")
            await here.primary.sql("SET synchronous_commit = local; CREATE TABLE more_work ()")
            await reason(here, "stores", f"S2, S3: {unknown_key}")
            await until(
                lambda: any(f"S2, S3: {unknown_key}" in each["hint"] for each in hook.accepted),
                "the alert of the outage",
            )
