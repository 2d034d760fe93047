"""Registers this process in the stores, with its version and the features that it knows.

A service has an object of its own, so that two versions on one host are both seen. The object stays when the service
stops, because the same version may start again. The next service of that role and host removes it. All short commands
of a host share one object. The files agent repeats its registration only while it works.

A container's host is its host name, which compose.yaml and the chart fix. It cannot see the processes of another
container of that name. So it removes their objects when it starts, and later only those that have become silent.
"""

from __future__ import annotations

import asyncio
import socket
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from operator import attrgetter
from typing import Final

import psutil

from threefold.kernel.clock import Clock
from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.crypto.sealed_document import DocumentFormat
from threefold.kernel.features import Feature
from threefold.kernel.machine.machine_id import pid_namespace
from threefold.kernel.parsing.json_records import reader_of
from threefold.kernel.version import version
from threefold.protect.registry.known_processes import COMMANDS, KnownProcess
from threefold.storage.stores.beacons import Beacon, list_beacons
from threefold.storage.stores.fan_out import answers_before_deadline
from threefold.storage.stores.observed import ObservedStore
from threefold.storage.stores.store import ObjectStore, Unknown
from threefold.storage.traffic.request_counts import PERMANENT_VERBS
from threefold.storage.traffic.traffic_recorder import while_idle

PREFIX: Final = "beacons/version-"  # sorts after the other beacons, whose readers list one page
# The short commands that a system depends on. Those that only show something do not hold a feature back.
COMMAND_VERBS: Final = frozenset(
    {"snapshot", "prune", "store", "verify", "recover", "eject", "failover", "records", "upgrade"}
)
SILENCE: Final = timedelta(minutes=15)  # a service that runs has registered within this time
_REFRESH_S: Final = 600.0
_FIRST_RETRY_S: Final = 2.0
_MAX_RETRY_S: Final = 60.0
_TIMEOUT_S: Final = 5.0
_EXIT_WAIT_S: Final = 1.0


@dataclass(frozen=True, slots=True, kw_only=True)
class Registration:
    """What a process stores about itself. `KnownProcess` explains the fields."""

    role: str
    host: str
    at: str
    version: str
    features: tuple[str, ...]
    pid_namespace: int = 0
    uses: Mapping[str, str] = field(default_factory=dict)

    def process(self, key: str) -> KnownProcess:
        """Return the process that has stored this registration under ``key``."""
        return KnownProcess(
            name=f"{self.role}@{self.host}",
            role=self.role,
            keys=(key,),
            host=self.host,
            seen=self.at,
            version=self.version,
            features=frozenset(self.features),
            pid_namespace=self.pid_namespace,
            uses=tuple(self.uses.items()),
        )


def beacon_at(key: str, timeout_s: float = _TIMEOUT_S) -> Beacon[Registration]:
    """Return the beacon of the registration that is stored under ``key``."""
    return Beacon(key, DocumentFormat("version"), reader_of(Registration), order=attrgetter("at"), timeout_s=timeout_s)


@asynccontextmanager
async def registered(
    verb: str,
    stores: Mapping[str, ObservedStore],
    keyring: Keyring,
    clock: Clock,
    uses: Mapping[str, str] | None = None,
) -> AsyncIterator[None]:
    """Register in the background while the block runs. For ``uses``, see `KnownProcess`."""
    if verb not in PERMANENT_VERBS | COMMAND_VERBS:
        yield
        return
    service = verb in PERMANENT_VERBS
    began = clock.monotonic()
    task = asyncio.create_task(
        _keep_registered(verb, stores, keyring, clock, uses) if service else register(COMMANDS, stores, keyring, clock)
    )
    try:
        yield
        if not service:
            await asyncio.wait({task}, timeout=max(began + _EXIT_WAIT_S - clock.monotonic(), 0.0))
    finally:
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)


async def register(
    role: str,
    stores: Mapping[str, ObjectStore],
    keyring: Keyring,
    clock: Clock,
    *,
    again: bool = False,
    uses: Mapping[str, str] | None = None,
) -> bool:
    """Write the registration, and remove those of this service's predecessors. Returns whether two stores took it.

    ``again``: this process has registered before.
    """
    host = socket.gethostname()
    # Keyed, so that stores do not learn the host's name, and a wrong key file overwrites nothing.
    shared = f"{PREFIX}{role}-{keyring.subkey(f'host {host}', keyring.founding)[:8].hex()}"
    key = shared if role == COMMANDS else f"{shared}-{_run_id(psutil.Process())}"
    at = clock.now().isoformat(timespec="seconds")
    record = Registration(
        role=role,
        host=host,
        at=at,
        version=version(),
        features=tuple(Feature),
        pid_namespace=pid_namespace(),
        uses=uses or {},
    )
    if not await beacon_at(key).publish(stores, record, keyring, clock):
        return False
    if role != COMMANDS:
        listed = await list_beacons(stores, f"{shared}-")
        unseen = [each for each in listed if each != key and not _runs(each.removeprefix(f"{shared}-"))]
        if ended := [each for each in unseen if not (again and await _may_run(each, stores, keyring, clock))]:
            await answers_before_deadline(stores, lambda store: store.delete(ended), _TIMEOUT_S)
    return True


def pid_of(service: KnownProcess) -> str:
    """The process id of a registered service, from the `_run_id` in its key."""
    return service.keys[0].rsplit("-", 2)[1]


def started_at(service: KnownProcess) -> int:
    """The Unix time at which a registered service has started, from the `_run_id` in its key."""
    return int(service.keys[0].rpartition("-")[2])


def runs_here(service: KnownProcess) -> bool | None:
    """Whether a registered service of this host runs. None for any other process, also of another container."""
    if not is_service(service) or service.host != socket.gethostname() or _in_other_container(service):
        return None
    return _runs("-".join(service.keys[0].rsplit("-", 2)[1:]))


def is_service(process: KnownProcess) -> bool:
    """Whether the process repeats its registration while it runs."""
    return bool(process.version) and process.role != COMMANDS


async def _keep_registered(
    role: str, stores: Mapping[str, ObservedStore], keyring: Keyring, clock: Clock, uses: Mapping[str, str] | None
) -> None:
    """Repeat the registration: a store may have been replaced, or an operator may have removed it by mistake."""
    again = False
    while True:
        pause = _FIRST_RETRY_S
        while not await register(role, stores, keyring, clock, again=again, uses=uses):
            await clock.sleep(pause)
            pause = min(pause * 2, _MAX_RETRY_S)
        again = True
        await clock.sleep(_REFRESH_S)
        await while_idle(role, stores, clock)


async def _may_run(key: str, stores: Mapping[str, ObjectStore], keyring: Keyring, clock: Clock) -> bool:
    """Whether a service that is not among the visible processes may run in another container."""
    answers = await answers_before_deadline(stores, lambda store: store.read(key), _TIMEOUT_S)
    found = beacon_at(key).copies_in(answers, keyring).newest
    if found is None:
        return any(isinstance(answer, Unknown) for answer in answers.values())
    return _in_other_container(found.process(key)) and clock.now() - datetime.fromisoformat(found.at) < SILENCE


def _in_other_container(service: KnownProcess) -> bool:
    return service.pid_namespace not in {0, pid_namespace()}


def _run_id(process: psutil.Process) -> str:
    """Process ids are reused, so the start time is part of it."""
    return f"{process.pid}-{int(process.create_time())}"


def _runs(run_id: str) -> bool:
    try:
        process = psutil.Process(int(run_id.partition("-")[0]))
        return _run_id(process) == run_id and process.status() != psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return False
    except (psutil.Error, ValueError):
        return True
