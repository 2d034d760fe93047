"""`protect --all`, `sentinel --all` and `status --all`, with two PostgreSQL servers that share three stores."""

import asyncio
import json
import signal
from contextlib import asynccontextmanager

import pytest

from tests.support.monitoring.receivers import webhook
from tests.support.postgres.cluster import cluster
from tests.support.sites.protect_process import HANG_S, SYNC, Process, site, until

pytestmark = pytest.mark.slow


class Host:
    def __init__(self, here, shop):
        self.here, self.shop = here, shop
        self.folder = here.home / "systems"
        self.folder.mkdir()

    def add(self, name, primary, more=""):
        text = self.here.config.read_text().replace('name = "crm"', f'name = "{name}"\n{more}')
        text = text.replace(f"port={self.here.primary.server.port}", f"port={primary.server.port}")
        (self.folder / f"{name}.toml").write_text(text.replace("file:", "file:../"))

    def run(self, *arguments):
        environment = self.here.environment() | {"THREEFOLD_SYSTEMS_DIR": str(self.folder)}
        process = Process(
            ["-m", "threefold", *arguments], self.here.home / f"{len(self.here.processes)}.log", environment
        )
        self.here.processes.append(process)
        return process

    async def ask(self, *arguments):
        process = self.run(*arguments)
        return await process.ended(HANG_S), process.output

    async def until_status(self, **wanted):
        seen = {}

        async def matches():
            _, output = await self.ask("status", "--all", "--json")
            seen.update(json.loads(output.splitlines()[-1]))
            return [(each["system"], each["protection"]) for each in seen["systems"]] == list(wanted.items())

        await until(matches, str(wanted), HANG_S, lambda: str(seen))
        return seen


@asynccontextmanager
async def two_systems():
    async with site() as here, cluster(18, settings={"synchronous_standby_names": SYNC}) as shop:
        yield Host(here, shop)


def events(process, event, system):
    lines = [json.loads(line) for line in process.output.splitlines(keepends=True) if line.endswith("}\n")]
    return [line for line in lines if line["event"].startswith(event) and line.get("system") == system]


async def logged(process, event, system, times=1):
    await until(lambda: len(events(process, event, system)) >= times, event, HANG_S, lambda: process.output)


async def commit(primary, text):
    async with asyncio.timeout(HANG_S):
        await primary.sql(f"CREATE TABLE IF NOT EXISTS note (text text); INSERT INTO note VALUES ('{text}')")


async def test_systems_are_protected_and_recovered_independently():
    async with two_systems() as host:
        host.add("crm", host.here.primary)
        host.add("shop", host.shop)
        (host.folder / "typo.toml").write_text("[system")
        protect = host.run("protect", "--all")
        await commit(host.here.primary, "first")
        await commit(host.shop, "of the shop")
        assert (await host.ask("snapshot", "--system", "crm"))[0] == 0
        found = await host.until_status(typo="unknown", shop="degraded", crm="protected")
        assert (found["protection"], found["protected"]) == ("unknown", False)
        assert "typo.toml" in events(protect, "system failed", "typo")[0]["reason"]

        protect.kill()
        await host.until_status(crm="unprotected", shop="unprotected", typo="unknown")
        code, line = await host.ask("status", "--all", "--check")
        assert code == 2
        assert "0 of 3 systems protected" in line

        host.shop.server.kill()
        protect, sentinel = host.run("protect", "--all"), host.run("sentinel", "--all", "--name", "door")
        await commit(host.here.primary, "second")
        await logged(sentinel, "PostgreSQL at primary: answers", "crm")
        await logged(sentinel, "PostgreSQL at primary: is not running", "shop")
        for process in (protect, sentinel, host.here.stores["S1"]):
            process.kill()
        host.here.destroy_primary()
        await host.here.recover()
        assert await host.here.primary.sql("SELECT text FROM note ORDER BY 1") == [("first",), ("second",)]


async def test_reload_and_take_over_touch_only_their_system():
    async with two_systems() as host:
        host.add("crm", host.here.primary)
        protect = host.run("protect", "--all")
        await logged(protect, "streaming", "crm")
        host.add("shop", host.shop)
        (host.folder / "crm.toml").write_text("[system")
        protect.signal(signal.SIGHUP)
        await commit(host.shop, "added")
        await logged(protect, "cannot use the changed settings", "crm")

        other = host.run("protect", "--system", "shop", "--take-over")
        await logged(protect, "waiting: a leader may be alive", "shop")
        await commit(host.shop, "through the other server")
        assert other.code is None
        other.signal(signal.SIGTERM)
        await logged(protect, "taking over", "shop")
        await commit(host.shop, "taken back")

        (host.folder / "shop.toml").unlink()
        protect.signal(signal.SIGHUP)
        await logged(protect, "system stopped", "shop")
        await commit(host.here.primary, "never interrupted")
        assert len(events(protect, "streaming", "crm")) == 1
        protect.signal(signal.SIGTERM)
        assert await protect.ended(HANG_S) == 0
        assert (await host.here.leader()).state == "stopped"


async def test_reload_follows_the_secrets_and_keeps_the_open_faults():
    with webhook() as hook:
        async with site() as here:
            host = Host(here, None)
            host.add("crm", here.primary)
            file, secret = host.folder / "crm.toml", host.folder / "password"
            text = file.read_text().replace("env:S1_KEY", "file:password")
            text += f'[alerts]\nwebhook = "{hook.url}"\ndelay = "1s"\n'
            file.write_text(text)

            def messages():
                return [each["event"] for each in hook.accepted if each["fault"] == "protection"]

            protect = host.run("protect", "--all")
            await logged(protect, "alert delivered", "crm")
            secret.touch(0o600)
            secret.write_text(here.secrets["S1_KEY"])
            protect.signal(signal.SIGHUP)
            await until(lambda: len(messages()) >= 2, "the end of the fault", HANG_S, lambda: protect.output)
            assert messages()[:2] == ["fault_began", "fault_ended"]

            file.write_text(text.replace("file:password", "file:typo"))
            protect.signal(signal.SIGHUP)
            await logged(protect, "cannot use the changed settings", "crm")
            await commit(here.primary, "never interrupted")
            assert len(events(protect, "streaming", "crm")) == 1

            file.write_text(text)
            secret.write_text("another")
            protect.signal(signal.SIGHUP)
            await logged(protect, "streaming", "crm", times=2)
            await commit(here.primary, "with two stores")
