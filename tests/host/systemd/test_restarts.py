"""Each service returns by itself after a fault, loses no commit, keeps one log format and shows no secret."""

from __future__ import annotations

import asyncio
import json
import os
import signal
import subprocess
from contextlib import suppress

import psutil
import pytest

from tests.support.invariant import check_invariant
from tests.support.postgres.cluster import Cluster
from tests.support.service.host import JOBS, ROLES, STORES, Host, http_get, service_host
from tests.support.waiting import outlast

SERVERS = STORES + ROLES


class Faults:
    """The steps share one host, because its start takes longer than most of them."""

    def __init__(self, host: Host) -> None:
        self.host, self.units = host, host.units
        self.active: Cluster = host.primary
        self.confirmed: list[tuple] = []

    async def each(self, action: str, names=SERVERS) -> None:
        await asyncio.gather(*(asyncio.to_thread(getattr(self.units[name], action)) for name in names))

    async def commit(self) -> None:
        self.confirmed += await self.host.query(self.active, "INSERT INTO ledger DEFAULT VALUES RETURNING id")

    async def all_work(self) -> None:
        host = self.host
        await host.wait(lambda: all(self.units[name].pid for name in SERVERS), "READY of every service")
        await self.commit()
        await host.query(host.standby, f"SELECT 1 FROM ledger WHERE id = {self.confirmed[-1][0]}")
        kept = await host.query(host.standby, "SELECT id FROM ledger")
        check_invariant(set(self.confirmed) <= set(kept), "a confirmed commit is missing")
        await host.wait(lambda: len(host.endpoints()) == len(SERVERS), "metrics target of every service")
        for name in host.endpoints():
            await host.wait(
                lambda name=name: asyncio.to_thread(http_get, f"{host.endpoints()[name]}/readyz"), f"/readyz of {name}"
            )

    async def start_without_name_server_and_stores(self) -> None:
        host, protect = self.host, self.units["protect"]
        await self.each("start", ROLES)
        await host.wait(lambda: "waiting for the CRM's database" in self.units["crm"].log, "attempt of the CRM")
        for name in ("protect", "standby", "sentinel", "watch"):
            await host.wait(lambda name=name: self.units[name].log.count("\n") > 2, f"attempt of {name}")
        assert not self.units["crm"].pid, "the CRM reported READY before it listened"
        await host.dns.start()
        await host.query(host.primary, "SELECT 1 FROM pg_stat_activity WHERE application_name LIKE 'threefold%'")
        assert '"streaming"' not in protect.log
        await self.each("start", STORES)
        await host.wait(lambda: '"streaming"' in protect.log, "stream")
        await host.primary.sql("CREATE TABLE ledger (id serial, filler text)")
        await self.run_job("snapshot", "snapshot 2")
        await self.all_work()
        assert "agent started" not in protect.log

    async def run_job(self, name: str, result: str) -> None:
        self.units[name].start()
        await self.host.wait(lambda: result in self.units[name].log.lower(), f"result of {name}")

    async def kill(self, names=SERVERS) -> None:
        before = {name: self.units[name].pid for name in names}
        for pid in before.values():
            assert pid
            os.kill(pid, signal.SIGKILL)
        await self.host.wait(lambda: all(self.units[name].pid != before[name] for name in names), "end")
        await self.all_work()

    async def fill_the_disk(self) -> None:
        """All three stores, the standby and the state folder are on it. One store and the agent also start there."""
        host, filler = self.host, self.host.disk / "filler"
        with suppress(OSError), filler.open("wb", buffering=0) as file:
            while True:
                file.write(bytes(2**20))
        rows = "SELECT string_agg(md5(random()::text), '') FROM generate_series(0, 1200000) n GROUP BY n / 50"
        large = asyncio.create_task(self.active.sql(f"INSERT INTO ledger (filler) {rows}"))
        log = host.standby.server.log_file
        await host.query(self.active, "SELECT 1 FROM pg_stat_activity WHERE wait_event = 'SyncRep' AND query ~ 'md5'")
        await host.wait(lambda: "507" in self.units["protect"].log or "space" in log.read_text(), "full disk")
        for name in ("s1", "standby"):
            unit = self.units[name]
            await self.each("stop", [name])
            length = len(unit.log)
            unit.start()
            await host.wait(lambda unit=unit, length=length: len(unit.log) > length, f"attempt of {name}")
        check_invariant(not large.done(), "a commit was confirmed although no store had space")
        filler.unlink()
        await host.wait(large.done, "end of the waiting commit")
        await large
        await self.all_work()

    async def restart_next_to_a_promoted_server(self) -> None:
        host = self.host
        await self.each("stop", ["standby"])
        host.primary.server.kill()
        agent, length = self.units["standby"], len(self.units["standby"].log)
        agent.start()
        await host.wait(lambda: "threefold failover" in agent.log[length:], "proposal of the new agent")
        assert (await host.command("failover", "--yes")).result
        self.active, postmaster = host.standby, host.standby.server.pid
        await self.each("stop", ("protect", "standby"))
        assert postmaster
        assert host.standby.server.pid == postmaster
        await self.each("start", ("protect", "standby"))
        await self.all_work()
        await self.kill(("protect", "standby"))
        assert host.standby.server.pid == postmaster

    async def reboot(self) -> None:
        """All processes end at once. The id in postmaster.pid then belongs to another process of the same user."""
        server = self.host.standby.server
        for pid in filter(None, [self.units[name].pid for name in SERVERS]):
            os.kill(pid, signal.SIGKILL)
        server.kill()
        await self.each("stop")
        server.kill()
        with subprocess.Popen(["cat"], stdin=subprocess.PIPE, cwd="/", **server.account.popen()) as other:
            file = server.data_dir / "postmaster.pid"
            file.write_text(f"{other.pid}\n" + file.read_text().partition("\n")[2])
            await self.each("start")
            await self.all_work()
            assert other.poll() is None

    def check_logs(self) -> None:
        for name, unit in self.units.items():
            for line in unit.log.splitlines():
                assert line.startswith("{"), f"{name}: {line}"
                assert {"timestamp", "level", "event"} <= json.loads(line).keys(), f"{name}: {line}"
        assert "one failure domain" in self.units["protect"].log

    def check_secrets(self) -> None:
        host = self.host
        places = {name: unit.log for name, unit in self.units.items()}
        places |= {file.name: file.read_text() for file in host.scratch.glob("threefold-*.*")}
        places |= {name: http_get(f"{url}/metrics") for name, url in host.endpoints().items()}
        places["the standby's log"] = host.standby.server.log_file.read_text(errors="replace")
        for pid in (host.standby.server.pid, *(self.units[name].pid for name in SERVERS)):
            for process in (psutil.Process(pid), *psutil.Process(pid).children(recursive=True)):
                with suppress(psutil.NoSuchProcess):
                    places[f"process {process.pid}"] = " ".join(process.cmdline())
        for name, secret in {**host.secrets, "the master key": host.master_key}.items():
            assert [place for place, text in places.items() if secret in text] == [], name


@pytest.mark.slow
async def test_services_return_after_each_fault() -> None:
    async with service_host() as host:
        faults = Faults(host)
        await faults.start_without_name_server_and_stores()
        await faults.kill()
        await faults.fill_the_disk()
        faults.check_secrets()
        await faults.restart_next_to_a_promoted_server()
        await faults.reboot()
        faults.check_logs()
        faults.check_secrets()


@pytest.mark.slow
async def test_jobs_and_the_shared_service_with_its_watchdog() -> None:
    async with service_host() as host:
        faults = Faults(host)
        await host.dns.start()
        host.install("install", "--all", "--role", "protect")
        host.units["protect"].close()
        protect = host.load("protect", "protect-all", "WatchdogSec=5")
        await faults.each("start", (*STORES, "protect"))
        await host.wait(lambda: '"streaming"' in protect.log, "stream")
        pid = protect.pid
        await host.primary.sql("CREATE TABLE ledger (id serial)")
        for job, result in zip(JOBS, ("snapshot 2", "kept", "intact"), strict=True):
            await faults.run_job(job, result)
        faults.check_logs()
        await outlast(6)
        assert protect.pid == pid, "the watchdog ended a healthy process"

        os.kill(pid, signal.SIGSTOP)
        await faults.commit()
        assert protect.pid != pid
        assert "Fatal Python error: Aborted" in protect.log


@pytest.mark.slow
@pytest.mark.parametrize("unit", ["protect@crm", "protect-all"])
async def test_the_service_of_the_leader_bounds_the_log_without_a_timer(unit: str) -> None:
    """The units are written before the setting. The second case has one process for all systems."""
    async with service_host() as host:
        faults, settings = Faults(host), host.systems / "crm.toml"
        await host.dns.start()
        if unit == "protect-all":
            host.install("install", "--all", "--role", "protect")
            host.units["protect"].close()
            host.load("protect", unit)
        settings.write_text(settings.read_text() + '[snapshot]\nmax_replay = "1s"\n')
        await faults.each("start", (*STORES, "protect"))
        await host.wait(lambda: '"streaming"' in host.units["protect"].log, "stream")
        await faults.run_job("snapshot", "snapshot 2")
        for _ in range(5):
            await host.primary.sql("SELECT pg_logical_emit_message(true, 'test', ''), pg_switch_wal()")
        await host.wait(lambda: "snapshot taken for max_replay" in host.units["protect"].log, "further snapshot")
        assert len((await host.command("list")).result["snapshots"]) == 2
        faults.check_logs()
