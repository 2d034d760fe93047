"""The state that the acts of the demo share: processes, writers, narrator, and the results so far."""

from __future__ import annotations

import asyncio
import signal
from collections.abc import AsyncIterator, Awaitable
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, TypeVar

import psutil
import psycopg
from psycopg.conninfo import make_conninfo

from threefold.host.up.stack import PRIMARY, Stack
from threefold.kernel.clock import Clock
from threefold.kernel.process.tasks import cancel_and_wait
from threefold.protect.components import Components
from threefold.settings.home import CRM_USER, Home
from threefold_crm.demo.narrator import DemoOutcome, Narrator
from threefold_crm.demo.team import PictureUpdater, Team

T = TypeVar("T")


@dataclass(slots=True)
class World:
    """Everything that belongs to one demo. ``gone``: the processes that were destroyed on purpose."""

    home: Home
    stack: Stack
    parts: Components
    team: Team
    narrator: Narrator
    clock: Clock
    seed: int
    outcome: DemoOutcome = field(default_factory=DemoOutcome)
    gone: set[str] = field(default_factory=set)

    def stores(self) -> list[str]:
        return [store.name for store in self.home.settings.store]

    def processes(self) -> dict[str, str]:
        """The state of each process according to the operating system."""
        pids = {name: child.pid for name, child in self.stack.children.items()}
        if self.home.pid_file(PRIMARY).exists():  # PostgreSQL was started
            pids[PRIMARY] = self.stack.primary.server.pid or 0
        return {name: self._state(name, pid) for name, pid in pids.items()}

    def _state(self, name: str, pid: int) -> str:
        if name in self.gone:
            return "gone"
        try:
            status = psutil.Process(pid).status() if pid else psutil.STATUS_DEAD
        except psutil.NoSuchProcess:
            status = psutil.STATUS_DEAD
        dead = {psutil.STATUS_DEAD, psutil.STATUS_ZOMBIE}
        return "dead" if status in dead else "stopped" if status == psutil.STATUS_STOPPED else "running"

    def signal(self, name: str, number: signal.Signals) -> None:
        self.stack.children[name].send(number)

    @asynccontextmanager
    async def watched(self) -> AsyncIterator[PictureUpdater]:
        """Update the picture in the background."""
        watch = PictureUpdater(self.team, self.parts, self.narrator, self.processes, self.clock)
        task = asyncio.create_task(watch.run())
        try:
            yield watch
        finally:
            await cancel_and_wait(task)

    def database(self, port: int | None = None) -> psycopg.Connection[Any]:
        """Connect as the owner of the CRM's database; ``port``: to a recovered server instead of the primary."""
        return psycopg.connect(self.conninfo(port))

    def conninfo(self, port: int | None = None) -> str:
        return make_conninfo(self.home.crm_conninfo(), **({} if port is None else {"port": port}), connect_timeout=10)

    @property
    def writers_dsn(self) -> str:
        return make_conninfo(host="127.0.0.1", port=self.home.primary_port, user=CRM_USER, dbname=CRM_USER)

    @property
    def other_side(self) -> Path:
        """The folder of the ledger, which the simulated disaster does not touch."""
        return self.home.folder / "ledger"

    @property
    def ledger(self) -> Path:
        return self.other_side / "changes"

    @property
    def base(self) -> Path:
        return self.other_side / "base"

    async def run_step(self, text: str, work: Awaitable[T]) -> T:
        """Report a step that takes a while, and wait for it."""
        self.narrator.doing(text)
        return await work


__all__ = ["PRIMARY", "World"]
