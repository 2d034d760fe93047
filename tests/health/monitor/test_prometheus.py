"""Real faults drive every shipped alert to firing and back in Prometheus, and every query of the dashboard has data."""

from __future__ import annotations

import asyncio
import json
import os
import re
import shutil
import subprocess
from itertools import pairwise
from pathlib import Path

import pytest

from tests.support.monitoring.receivers import Hook, webhook
from tests.support.monitoring.scraping import HOW_TO, WAIT_S, Prometheus, answers, get, printed, prometheus, run, start
from tests.support.ports import free_port
from tests.support.postgres.cluster import SUPERUSER, small_disk
from tests.support.postgres.managed import ManagedSite, managed_site
from tests.support.sites.drill_reports import drill_result
from tests.support.sites.protect_process import Process, until
from tests.support.sites.two_sites import AWAY, THIRD, TwoSites, two_sites
from threefold.features.drill.reports_wiring import archive_of
from threefold.storage.server.access_key_file import ENV_KEY, ENV_SECRET

pytestmark = pytest.mark.skipif(not shutil.which("promtool"), reason="needs Prometheus")


def test_promtool_accepts_the_rules(tmp_path: Path) -> None:
    rules = tmp_path / "rules.yml"
    printed("alerts", "rules", "--output", str(rules))
    subprocess.run(["promtool", "check", "rules", "--lint-fatal", rules], check=True)


def _reference() -> str:
    return (HOW_TO.parents[1] / "reference/metrics.md").read_text()


@pytest.mark.slow
async def test_each_alert_fires_and_resolves_and_each_panel_has_data() -> None:
    with webhook() as hook, small_disk(200) as disk:
        async with two_sites(policy="manual", protected=False) as sites, managed_site() as managed:
            with prometheus(sites.here.home) as server:
                scenario = Scenario(sites, server, hook, disk)
                await scenario.first_start(managed)
                await scenario.overdue_tasks()
                await scenario.forgotten_upgrade()
                await scenario.unlogged_table()
                await scenario.endpoints()
                await scenario.dashboard()
                await asyncio.gather(scenario.full_disk(), scenario.slow_stores(), scenario.dead_source(managed))
                await scenario.lost_file_then_dead_agent()
                await scenario.commits_without_the_stores()
                await scenario.dead_store_then_dead_leader()
                await scenario.outage_of_primary_and_stores()
                await server.has("absent(ALERTS)")
                # test_losses.py and test_writable_servers.py fire the others.
                assert server.resolved == server.alerts - {"CommitsLost", "SeveralPrimaries"}


def _dashboard_queries() -> dict[str, str]:
    """By the panel's title, with values for Grafana's variables."""
    text = printed("alerts", "dashboard").replace("$__range_s", "300").replace("$__interval", "1s")
    text = re.sub(r"\$__\w+", "5m", text).replace("$system", "crm")
    queries = {
        panel["title"]: each["expr"] for panel in json.loads(text)["panels"] for each in panel.get("targets", ())
    }
    assert len(queries) == text.count('"expr"')
    return queries | {"System": re.findall(r"label_values\((\w+), system\)", text)[0]}


class Scenario:
    """One system with every long-running process. Each step leaves it without a fault."""

    def __init__(self, sites: TwoSites, server: Prometheus, hook: Hook, disk: Path) -> None:
        self.sites, self.here, self.server, self.hook, self.disk = sites, sites.here, server, hook, disk
        self.processes: dict[str, Process] = {}
        self.ports: dict[str, int] = {}
        self.panels = _dashboard_queries()
        self.crm = f"localhost:{free_port()}"
        self.file = sites.here.home / "application.key"
        self.file.write_text("key")
        sites.more = f"""
[[files]]
name = "keys"
path = "{self.file}"
wait = false
scan = "1s"
on_failover = "stay"
[alerts]
webhook = "{hook.url}"
delay = "1s"
refresh = "1s"
interval = "1s"
max_upgrade_age = "1s"
[crm]
listen = "{self.crm.replace("localhost", "127.0.0.1")}"
public_url = "http://{self.crm}"
dsn = "host=127.0.0.1 port={self.here.primary.server.port} user={SUPERUSER} dbname=postgres"
password = "env:PRIMARY_PASSWORD"
"""
        sites.configure()

    def start(self, verb: str, *options: str | Path, **variables: str) -> None:
        """With a port of its own, because a process of another test would take the default port of a dead one."""
        address = f"127.0.0.1:{self.ports.setdefault(verb, free_port())}"
        self.processes[verb] = start(self.here, *verb.split(), *options, "--metrics-listen", address, **variables)

    async def commit(self, content: bytes = b"") -> None:
        await self.here.primary.sql("SELECT pg_logical_emit_message(true, 'test', %b)", [content])

    def events(self, fault: str) -> list[str]:
        """A message that was repeated with the same id, after its sender was killed, counts once."""
        return list({each["id"]: each["event"] for each in self.hook.accepted if each["fault"] == fault}.values())

    async def announced(self, fault: str, event: str) -> None:
        await until(lambda: self.events(fault)[-1:] == [event], f"{event} of {fault}", WAIT_S)
        assert all(one != other for one, other in pairwise(self.events(fault))), self.hook.accepted

    async def first_start(self, managed: ManagedSite) -> None:
        await self.server.fires("NotScraped")
        self.start("protect")
        options = ("--data", self.disk / "data", "--listen", f"127.0.0.1:{free_port()}", "--min-free", "10000000")
        self.start("storage serve", *options, **{ENV_KEY: "key", ENV_SECRET: "the secret of S4"})
        await answers(self.processes["protect"], "/readyz", 200)
        for verb in ("crm serve", "records watch", "sentinel"):
            self.start(verb)
        self.files_agent = start(self.here, "files", "run")
        self.start("records serve", "--listen", "127.0.0.1:0")
        await managed.result("source", "init")
        self.start("source run", "--config", managed.site.config, **managed.site.environment())
        await self.server.resolves("NotScraped")

    async def overdue_tasks(self) -> None:
        await self.server.fires("SnapshotOverdue", "ScrubOverdue", "DrillOverdue")
        await run(self.here, "snapshot")
        self.start("standby", "--site", AWAY)
        await self.server.resolves("SnapshotOverdue")
        await run(self.here, "store", "scrub")
        await self.server.resolves("ScrubOverdue")
        assert "DrillOverdue" in await self.server.firing()
        drill = ("--into", self.sites.folders[THIRD], "--start", "--port", str(self.sites.ports[THIRD]))
        await run(self.here, "recover", *drill)
        await self.server.resolves("DrillOverdue")
        async with self.here.parts() as parts:
            await archive_of(parts).keep(drill_result("failed", days_ago=1))
            await self.server.fires("DrillFailed")
            await archive_of(parts).keep(drill_result())
        await self.server.resolves("DrillFailed")
        await self.server.has("0 < time() - threefold_oldest_recoverable_timestamp_seconds < 600")

    async def forgotten_upgrade(self) -> None:
        await run(self.here, "upgrade", "begin")
        await self.server.fires("UpgradeUnfinished")
        await self.announced("upgrade", "fault_began")
        await run(self.here, "upgrade", "finish")
        await self.server.resolves("UpgradeUnfinished")
        await self.announced("upgrade", "fault_ended")

    async def endpoints(self) -> None:
        for process in self.processes.values():
            await answers(process, "/livez", 200)
            await answers(process, "/readyz", 200)
            text = await answers(process, "/metrics", 200)
            subprocess.run(["promtool", "check", "metrics"], input=text, text=True, check=True)
            assert [name for name in re.findall(r"TYPE (threefold_\w+)", text) if f"`{name}`" not in _reference()] == []
            assert "secret" not in text
        assert (await get(self.crm, "/healthz"))[0] == 200
        assert "threefold_" not in (await get(self.crm, "/metrics"))[1]
        await self.server.has(f"count(threefold_ready == 1) == {len(self.processes)}")
        await self.server.has("absent(ALERTS)")

    async def dashboard(self) -> None:
        await get(self.crm, "/api/v1/contacts")
        await self.commit()
        await self.server.has(f"({self.panels['Protection']}) == 2")  # degraded: commits do not wait for the key
        for expression in self.panels.values():
            await self.server.has(f"({expression}) >= 0")  # -1 is shown as "unknown"
        await self.server.has("threefold_crm_requests_in_progress == 0")

    async def full_disk(self) -> None:
        with (self.disk / "filler").open("wb") as filler:
            os.posix_fallocate(filler.fileno(), 0, shutil.disk_usage(self.disk).free - 5_000_000)
        await self.server.fires("StorageLow")
        await answers(self.processes["storage serve"], "/readyz", 503, "the disk is full")
        (self.disk / "filler").unlink()
        await self.server.resolves("StorageLow")

    async def dead_source(self, managed: ManagedSite) -> None:
        managed.source.server.kill()
        await self.server.fires("SourceNotFollowed")
        await self.server.has(f"({self.panels['Protection']}) == 0")
        await managed.source.server.start()
        await self.server.resolves("SourceNotFollowed")

    async def lost_file_then_dead_agent(self) -> None:
        self.file.unlink()
        await self.server.fires("FilesFault")
        await self.announced("files/keys/root-missing", "fault_began")
        self.files_agent.kill()
        await self.server.fires("FilesAgentDown")
        await self.server.has(f"({self.panels['Protection']}) == 3")  # unprotected
        assert "FilesFault" in await self.server.firing(), "unknown must not resolve an alert"
        self.file.write_text("key")
        self.files_agent = start(self.here, "files", "run")
        await self.server.resolves("FilesAgentDown", "FilesFault")
        await self.announced("files/keys/root-missing", "fault_ended")

    async def slow_stores(self) -> None:
        async def slow_commit_fires() -> bool:
            for store in self.here.stores.values():
                store.stop()
                asyncio.get_running_loop().call_later(0.9, store.resume)
            await self.commit()
            return "CommitsSlow" in await self.server.firing()

        await until(slow_commit_fires, "alert about slow commits", WAIT_S)
        await self.server.fires("CommitsSlow")
        await self.server.resolves("CommitsSlow")

    async def unlogged_table(self) -> None:
        await self.here.primary.sql("CREATE UNLOGGED TABLE cache ()")
        await self.server.fires("Finding")
        await self.here.primary.sql("DROP TABLE cache")
        await self.server.resolves("Finding")

    async def commits_without_the_stores(self) -> None:
        await self.here.primary.sql("ALTER DATABASE postgres SET synchronous_commit = off")
        await self.server.fires("Unprotected")
        await self.server.has("max(threefold_protected) == 0 and min(threefold_unprotected_for_seconds) > 0")
        await answers(self.processes["protect"], "/readyz", 503, "synchronous_commit")
        await self.here.primary.sql("ALTER DATABASE postgres RESET synchronous_commit")
        await self.server.resolves("Unprotected")

    async def dead_store_then_dead_leader(self) -> None:
        self.hook.status = 503
        self.here.stores["S1"].kill()
        await self.commit(os.urandom(2 * 2**20))
        await self.server.fires("StoreDown", "StoreBehind", "AlertsUndelivered")
        await self.server.has('threefold_store_errors_total{store="S1"} > 0')
        self.hook.status = 204
        await self.server.resolves("AlertsUndelivered")
        await self.announced("store/S1", "fault_began")
        await until(lambda: len(self.events("protection")) % 2 == 0, "end of earlier faults", WAIT_S)
        self.processes["protect"].kill()
        for _ in range(3):
            await self.here.primary.sql("SELECT pg_logical_emit_message(false, 'test', ''), pg_switch_wal()")
        await self.server.fires("ProcessDown", "SlotRetainsWal", "Unprotected")
        await self.server.has("absent(count_over_time(threefold_store_up[2s]))")
        assert await self.server.firing() >= {"StoreDown", "StoreBehind"}, "unknown must not resolve an alert"
        await self.announced("protection", "fault_began")  # by the sentinel or the agent
        await self.announced("store/S1", "fault_began")
        self.here.stores["S1"].start()
        await self.here.stores["S1"].ready()
        self.start("protect")
        await self.server.resolves("ProcessDown", "SlotRetainsWal", "Unprotected", "StoreDown", "StoreBehind")
        await self.announced("protection", "fault_ended")

    async def outage_of_primary_and_stores(self) -> None:
        self.here.primary.server.kill()
        await self.server.fires("ProtectionUnknown", "CrmWithoutPrimary")
        for store in self.here.stores.values():
            store.kill()
        await self.server.fires("WatcherBehind", "StandbyNotReady")
        for verb in ("protect", "sentinel", "standby", "crm serve", "records watch"):
            await answers(self.processes[verb], "/readyz", 503)
            await answers(self.processes[verb], "/livez", 200)
        await self.server.has("absent(threefold_snapshot_age_seconds or threefold_slot_retained_bytes)")
        for store in self.here.stores.values():
            store.start()
        await self.here.primary.server.start()
        await self.server.resolves("ProtectionUnknown", "CrmWithoutPrimary", "WatcherBehind", "StandbyNotReady")
