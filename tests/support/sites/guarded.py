"""A site with a limit on the wait: DRaaS server, files agent, guard, webhook, and a role that is no superuser."""

from __future__ import annotations

import os
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path

import psutil

from tests.support.monitoring.receivers import Hook, webhook
from tests.support.postgres.cluster import PASSWORD
from tests.support.sites.protect_process import Process, Site, site
from tests.support.waiting import until
from threefold.protect.guard.guard_process import stop_guard
from threefold.settings.sections.sections import load
from threefold.storage.quorum.declarations import Declared, list_declarations
from threefold.storage.quorum.period_keys import PERIODS

BOTH = "FIRST 2 (threefold, threefold_files)"
_ROLE = f"""SET synchronous_commit = local; CREATE TABLE uploads (path text PRIMARY KEY);
CREATE ROLE threefold LOGIN REPLICATION PASSWORD '{PASSWORD}' IN ROLE pg_monitor"""
_STAND_INS = "SELECT application_name FROM pg_stat_replication WHERE replay_lsn = '0/2'"


@dataclass
class Guarded:
    here: Site
    hook: Hook
    protect: Process
    agent: Process | None = None
    guard: Process | None = None
    guards: list[Process] = field(default_factory=list)

    @property
    def uploads(self) -> Path:
        return self.here.home / "uploads"

    def begin_guard(self) -> None:
        self.guard = self.here.run("guard", log="guard")
        self.guards.append(self.guard)

    def lose_processes(self) -> None:
        """Kills all processes of the site. The guard's recorder would outlive the guard by some seconds."""
        recorders = psutil.Process(self.guard.pid).children() if self.guard and self.guard.code is None else []
        for process in (*self.here.processes, *recorders):
            with suppress(psutil.NoSuchProcess):
                process.kill()

    async def start_guard(self) -> Process:
        self.begin_guard()
        await guard_is_ready(self.here)
        return self.guard

    def start_agent(self) -> None:
        self.agent = self.here.run("files", "run", log="files")

    async def stand_ins(self) -> list[str]:
        return [name for (name,) in await self.here.primary.sql(_STAND_INS)]

    async def alert(self, event: str, fault: str, count: int = 1) -> dict:
        """Waits for that many such messages, and returns the last."""

        def found() -> list[dict]:
            return [each for each in self.hook.accepted if (each["event"], each.get("fault")) == (event, fault)]

        await until(lambda: len(found()) >= count, f"alert {event} {fault}", 120, self.output)
        return found()[count - 1]

    async def protected_again(self) -> None:
        """Waits until the guard has left, and the stores have the end of each period."""

        async def ended() -> bool:
            return (
                not await self.stand_ins()
                and (found := await declared(self.here)).complete
                and not found.active(PERIODS)
            )

        await until(ended, "end of the periods", output=self.output)

    def output(self) -> str:
        return "\n".join(each.output[-1000:] for each in (self.protect, self.agent, self.guard) if each)


async def declared(here: Site) -> Declared:
    async with here.parts() as parts:
        return await list_declarations(parts.stores, parts.keyring)


async def guard_is_ready(here: Site) -> None:
    ready = "SELECT FROM pg_stat_activity WHERE application_name = 'threefold guard'"
    await until(lambda: here.primary.sql(ready), "guard that may act", output=lambda: here.processes[-1].output)


@asynccontextmanager
async def guarded(
    major: int = 18,
    *,
    max_wait: str = "5s",
    files: bool = True,
    alerts: str = "",
    settings: Mapping[str, str] = {},
    route: Callable[[str], str] = str,
) -> AsyncIterator[Guarded]:
    """With a snapshot. The guard runs unless ``max_wait`` is "forever". ``route`` rewrites the stores' URLs."""
    async with site(major, settings={**({"synchronous_standby_names": BOTH} if files else {}), **settings}) as here:
        with webhook() as hook:
            await here.primary.sql(_ROLE)
            here.login = lambda: f"host=127.0.0.1 port={here.primary.server.port} user=threefold dbname=postgres"
            sets = '[[files]]\nname = "uploads"\npath = "uploads"\n' if files else ""
            more = f'{sets}[alerts]\nwebhook = "{hook.url}"\ndelay = "2s"\n{alerts.format(url=hook.url)}\n'
            here.configure(system=f'max_wait = "{max_wait}"', more=more)
            here.config.write_text(route(here.config.read_text()))
            (here.home / "uploads").mkdir()
            found = Guarded(here, hook, await here.protect("--wait"))
            try:
                if files:
                    found.start_agent()
                await here.done("snapshot")
                await here.primary.sql("INSERT INTO uploads VALUES (''); DELETE FROM uploads")
                if max_wait != "forever":
                    await found.start_guard()
                yield found
            finally:
                os.environ.update(here.environment())
                stop_guard(load(here.config))
