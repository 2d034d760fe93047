"""Runs the same work for many systems in one process, each in its own task.

A system whose work fails is restarted alone, with back-off. A reload starts the systems of new files, restarts those of
changed files or secrets, and stops those of removed files. A file that became invalid, or that refers to an unreadable
secret, stops nothing: commits would wait.
"""

from __future__ import annotations

import asyncio
import hashlib
from collections.abc import Awaitable, Callable, Mapping
from contextlib import AbstractAsyncContextManager, AsyncExitStack, suppress
from dataclasses import astuple, dataclass, field
from pathlib import Path
from typing import Final

from structlog.contextvars import bound_contextvars

from threefold.kernel.clock import Clock
from threefold.kernel.errors import BadInput, ThreefoldError
from threefold.kernel.process.restart_policy import STABLE_S, restart_delay_s
from threefold.kernel.process.start_order import starting_systems, until_loop_has_time
from threefold.kernel.report import log_event
from threefold.protect.components import conninfo_of
from threefold.settings.master_keys import keyring_from, opener_of_environment, wrapped_key_of
from threefold.settings.no_credentials import credential_warnings
from threefold.settings.opened_stores import open_configured, store_configs
from threefold.settings.sections.sections import Settings
from threefold.settings.sections.system_files import load_system
from threefold.storage.stores.clients import shared_clients

# Runs one system, with its settings and their file, until the event is set.
SystemWork = Callable[[Settings, Path, asyncio.Event], Awaitable[None]]
# Open as long as the system of this name exists, also while its work fails or a reload restarts it. Its value
# receives each error that ends the work.
SystemScope = Callable[[str], AbstractAsyncContextManager[Callable[[Exception], None]]]

_MAX_START_INTERVAL_S: Final = 1.0
_STOP_TIMEOUT_S: Final = 30.0


@dataclass(frozen=True, slots=True)
class _Secrets:
    digest: bytes = field(repr=False)
    lacks_key_file: bool
    lacks_wrapped_key: bool = field(compare=False)  # only a new log needs it, so it causes no restart


@dataclass(slots=True)
class _System:
    name: str
    file: Path
    settings: Settings | None = None  # the last valid ones
    secrets: _Secrets | None = None  # None: the settings were never usable
    scope: AsyncExitStack = field(default_factory=AsyncExitStack)
    on_failure: Callable[[Exception], None] = lambda _: None
    running: bool = False
    stop: asyncio.Event = field(default_factory=asyncio.Event)
    task: asyncio.Task[None] | None = None


class Supervisor:
    """Runs ``work`` for each of several systems in one process.

    ``files`` returns each system's settings file, by name.
    """

    def __init__(
        self, files: Callable[[], Mapping[str, Path]], work: SystemWork, scope: SystemScope, clock: Clock
    ) -> None:
        self._scope = scope
        self._files = files
        self._work = work
        self._clock = clock
        self._systems: dict[str, _System] = {}

    async def run(self, *, stop: asyncio.Event, reload: asyncio.Event) -> None:
        """Run all systems until ``stop`` is set. Read the files again whenever ``reload`` is set."""
        try:
            async with asyncio.TaskGroup() as group:
                with shared_clients():
                    reloads = group.create_task(self._reloads(reload))
                await stop.wait()
                reloads.cancel()
        finally:
            await asyncio.gather(*map(self._remove, list(self._systems.values())))

    async def _reloads(self, reload: asyncio.Event) -> None:
        while True:
            reload.clear()
            try:
                await self._apply(self._files())
            except ThreefoldError as error:
                log_event("cannot reload: the systems stay as they are", level="error", **_explained(error))
            await reload.wait()

    async def _apply(self, files: Mapping[str, Path]) -> None:
        """One system after another, so that the commits of each wait only for its own restart."""
        async with starting_systems():
            for name, file in files.items():
                with bound_contextvars(system=name):  # for each log line, also of the tasks that start here
                    await self._start_if_needed(name, file)
        for system in [each for name, each in self._systems.items() if name not in files]:
            await self._remove(system)
            log_event("system stopped: its settings file is gone", level="warning", system=system.name)
        log_event("settings files read", systems=len(files))

    async def _start_if_needed(self, name: str, file: Path) -> None:
        system = self._systems.get(name)
        if system is None:
            system = self._systems[name] = _System(name, file)
            system.on_failure = await system.scope.enter_async_context(self._scope(name))
        if await _needs_restart(system):
            await self._stop(system)
            system.stop = asyncio.Event()
            system.task = asyncio.create_task(self._restart_until_stopped(system))
            await until_loop_has_time(self._clock, _MAX_START_INTERVAL_S)

    async def _stop(self, system: _System) -> None:
        if system.task is None:
            return
        system.stop.set()
        await asyncio.wait({system.task}, timeout=_STOP_TIMEOUT_S)
        system.task.cancel()
        await asyncio.wait({system.task})

    async def _remove(self, system: _System) -> None:
        await self._stop(system)
        await system.scope.aclose()
        del self._systems[system.name]

    async def _restart_until_stopped(self, system: _System) -> None:
        failures, pause = 0, restart_delay_s(1)
        while not system.stop.is_set():
            began = self._clock.monotonic()
            try:
                await self._run_once(system)
            except Exception as error:  # noqa: BLE001 - no error of one system may end the others
                failures = 1 if self._clock.monotonic() - began > STABLE_S else failures + 1
                pause = restart_delay_s(failures)
                log_event("system failed", level="error", **_explained(error), again_in_s=pause)
                system.on_failure(error)
            with suppress(TimeoutError):
                await asyncio.wait_for(system.stop.wait(), pause)

    async def _run_once(self, system: _System) -> None:
        settings, system.secrets = await _current_settings(system)
        for warning in [*settings.warnings(), *credential_warnings(settings)] if settings != system.settings else ():
            log_event(warning, level="warning")
        system.settings, system.running = settings, True
        try:
            await self._work(settings, system.file, system.stop)
        finally:
            system.running = False


async def _needs_restart(system: _System) -> bool:
    return not system.running or await _current_settings(system) != (system.settings, system.secrets)


async def _current_settings(system: _System) -> tuple[Settings, _Secrets | None]:
    """The settings in the file and their secrets; if these are unusable, the previous ones.

    Raises BadInput if the file was never valid.
    """
    settings = None
    try:
        settings = load_system(system.name, system.file)
        secrets = _read_secrets(settings, system.secrets)
        if (settings, secrets) != (system.settings, system.secrets):
            await _check_stores(settings)
    except Exception as error:
        if settings is not None and system.secrets is None:
            return settings, None  # the work fails, and sends a message to the receivers in these settings
        if system.settings is None:
            raise
        log_event("cannot use the changed settings: the previous ones stay in use", level="error", **_explained(error))
        return system.settings, system.secrets
    return settings, secrets


def _read_secrets(settings: Settings, before: _Secrets | None) -> _Secrets:
    """Read each file that the work reads to open the stores and the primary. Raises BadInput, Refused, OSError.

    A passphrase can replace the key file, and a sentinel needs no wrapped key. So these two may be unreadable, unless
    they were readable ``before``.
    """
    stores = [(astuple(each), each.ca_file and each.ca_file.read_bytes()) for each in store_configs(settings)]
    sites = [conninfo_of(settings, site.dsn) for site in settings.sites()]
    try:
        keys = list(keyring_from(settings).ids)
    except BadInput:
        if opener_of_environment() is None or (before and not before.lacks_key_file):
            raise
        keys = []
    lacks_wrapped_key = False
    try:
        wrapped_key_of(settings)
    except ThreefoldError:
        if before and not before.lacks_wrapped_key:
            raise
        lacks_wrapped_key = True
    return _Secrets(hashlib.sha256(repr((stores, keys, sites)).encode()).digest(), not keys, lacks_wrapped_key)


async def _check_stores(settings: Settings) -> None:
    """Create the clients, which sends no request. The work reuses them (`shared_clients`). Raises BadInput, OSError."""
    for config in store_configs(settings):
        await open_configured(settings, config).close()


def _explained(error: Exception) -> dict[str, str]:
    if isinstance(error, ThreefoldError):
        return {"reason": error.message, "hint": error.hint}
    return {"reason": f"{type(error).__name__}: {error}"}
