"""A machine with a simulated PostgreSQL, whose disk can be cloned or rolled back."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import asynccontextmanager
from dataclasses import dataclass, field, replace
from typing import Any, Self

import pytest
from psycopg.conninfo import conninfo_to_dict

from tests.system.simulation.production.stores import Line
from threefold.kernel.errors import Unavailable
from threefold.kernel.lsn import Lsn
from threefold.postgres.replication.connection import ReplicationLink, SystemIdentity
from threefold.protect.guard.knowledge import Knowledge
from threefold.protect.leader import election_poll, production_gate
from threefold.protect.primary.active_site import PrimaryAddress
from threefold.protect.production import primary_judgement
from threefold.protect.production.origin import RecoveryOrigin, server_of

SYSTEM = 7
SLOT = "threefold"

Wal = tuple[str, ...]  # records that are unique in a run. An LSN is a number of records.


@dataclass(frozen=True)
class Disk:
    """What survives a restart. Only the checker uses ``titles`` and ``knows_it_is_a_copy``."""

    titles: frozenset[str]
    wal: Wal = ()
    timeline: int = 1
    origin: RecoveryOrigin | None = None
    slots: frozenset[str] = frozenset()
    knowledge: Knowledge = field(default_factory=Knowledge)
    has_patroni: bool = False
    knows_it_is_a_copy: bool = False

    @property
    def history_file(self) -> bytes | None:
        return self.origin.line.encode() if self.origin else None

    @property
    def server(self) -> str:
        return server_of(self.history_file)


class Machine:
    """One site. ``started`` identifies the running postmaster, and is empty while PostgreSQL is down."""

    def __init__(self, name: str, disk: Disk, line: Line) -> None:
        self.name = name
        self.address = PrimaryAddress(f"host={name}", SLOT)
        self.disk = disk
        self.image = disk
        self.line = line
        self.started = ""
        self.streams: set[int] = set()  # the epochs that stream from the running postmaster
        self.processes: list[asyncio.Task[None]] = []
        self.stalls_in = -1  # its DRaaS server stalls after so many further steps
        self._records = 0

    def __repr__(self) -> str:
        return self.name

    def change(self, **fields: Any) -> None:
        self.disk = replace(self.disk, **fields)

    def write(self) -> None:
        """Append a record to the WAL."""
        self._records += 1
        self.change(wal=(*self.disk.wal, f"{self.name}.{self._records}"))

    def start_postgres(self) -> None:
        self.write()  # the checkpoint at the end of the crash recovery
        self.started = self.disk.wal[-1]

    def stop_postgres(self) -> None:
        self.started = ""
        self.streams.clear()

    def switch_off(self) -> None:
        self.stop_postgres()
        while self.processes:
            self.processes.pop().cancel()


class Link:
    """Stands for a `ReplicationLink` or an SQL session to one postmaster. ``pause`` precedes a change of a slot."""

    def __init__(self, machine: Machine, pause: Callable[[], Awaitable[None]] | None = None) -> None:
        self.dsn = machine.address.dsn
        self.started = machine.started
        self._machine = machine
        self._pause = pause

    async def gives_way(self) -> bool:
        return False

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        pass

    @property
    def is_open(self) -> bool:
        return bool(self.started) and self.started == self._machine.started

    @property
    def disk(self) -> Disk:
        if not self.is_open:
            raise Unavailable("the primary does not answer")
        return self._machine.disk

    async def rows(self, _query: str, _slot: str = "", choice: str = "") -> list[dict[str, object]]:
        """Answer the queries of the election and of `read_postmaster`."""
        streams = bool(self._machine.streams)
        return [{"production": True, "started": self.started, "streams": streams, "chosen": choice in self.disk.slots}]

    async def show(self, setting: str) -> str:
        return {"in_hot_standby": "off"}[setting]

    async def identify(self) -> SystemIdentity:
        return SystemIdentity(SYSTEM, self.disk.timeline, Lsn(len(self.disk.wal)))

    async def timeline_history(self, _timeline: int) -> bytes | None:
        return self.disk.history_file

    async def read_slot(self, name: str) -> str | None:
        return name if name in self.disk.slots else None

    async def create_empty_slot(self, name: str) -> None:
        if self._pause:
            await self._pause()
        self._machine.change(slots=self.disk.slots | {name})

    async def drop_slot(self, name: str) -> None:
        if self._pause:
            await self._pause()
        self._machine.change(slots=self.disk.slots - {name})


def redirect_connections(patches: pytest.MonkeyPatch, machines: Mapping[str, Machine]) -> None:
    """Let the product's replication links and SQL sessions reach these machines, which are given by name."""

    async def connect(dsn: str, **_: object) -> Link:
        return Link(machines[conninfo_to_dict(dsn)["host"]])

    @asynccontextmanager
    async def session(dsn: str, **_: object) -> AsyncIterator[Link]:
        yield await connect(dsn)

    async def keeps_marks(dsn: str) -> bool:
        return not machines[conninfo_to_dict(dsn)["host"]].disk.has_patroni

    patches.setattr(production_gate, "keeps_marks", keeps_marks)
    patches.setattr(ReplicationLink, "connect", connect)
    patches.setattr(election_poll, "read_only_session", session)
    patches.setattr(primary_judgement, "read_only_session", session)
