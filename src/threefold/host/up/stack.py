"""Runs all processes of one folder: storage servers, PostgreSQL, the standby's agent, the DRaaS server and the CRM.

They run the normal commands of host/process_table.py with the normal settings. The process ids are in ``run/``.
Nothing starts beside the servers of an earlier run.
"""

from __future__ import annotations

import asyncio
import shlex
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import psutil

from threefold.host.process_table import PROCESSES, ProcessRole, roles_under_up, warm_standby_folder
from threefold.host.up import lost_primary
from threefold.host.up.file_agents import local_agents
from threefold.host.up.local_primary import LocalPrimary, PrimaryPlace, places_of
from threefold.host.up.log_files import LogPlaces
from threefold.host.up.lost_primary import FolderContents, check_primary_folder, is_active, wants_recovery
from threefold.host.up.restarts import RestartCallbacks, report
from threefold.host.up.servers import LocalStore, Servers
from threefold.host.up.shutdown import names_folder, stop_agent, switched_agents
from threefold.host.up.supervised_child import (
    Child,
    OnLine,
    accepts_connections,
    refuse_if_in_use,
    running_pid,
    wait_until_ready,
)
from threefold.kernel import local_files
from threefold.kernel.clock import Clock
from threefold.kernel.disk.file_lock import is_locked
from threefold.kernel.errors import Refused, Unavailable
from threefold.kernel.process.daemon_thread import in_own_thread
from threefold.postgres.binaries import find_binaries, major_of
from threefold.postgres.conninfo import database_name
from threefold.postgres.server.process import Server
from threefold.protect.components import agent_lock
from threefold.protect.guard.guard_wiring import guard_files
from threefold.recover.files.files_request import only_files_remain
from threefold.recover.folder.destination import refuse_running
from threefold.recover.plan.targets import Latest
from threefold.settings.home import Home
from threefold.settings.sections.store_section import Store
from threefold.storage.server.server_process import create_bucket

_STATUS_ATTEMPTS = 3
PRIMARY = "primary"
_CRM_TIMEOUT_S = 90  # the first start creates its tables
_PATH_POLL_S = 2.0


class Stack(Servers):
    """The processes of one folder, as its settings describe them."""

    home: Home

    def __init__(
        self, home: Home, clock: Clock, on_line: OnLine, *, pretty_logs: bool = False, logs_to_files: bool = False
    ) -> None:
        super().__init__(home, clock, on_line, pretty_logs=pretty_logs, logs_to_files=logs_to_files)
        self.primary = LocalPrimary(home, clock)

    async def start_stores(self, *, but: str | None = None) -> None:
        """Start the storage servers that have their folders.

        Raises Refused if another `threefold up` runs, or if `check_primary_folder` refuses the folder.
        """
        refuse_if_running(self.home.folder)
        if self.home.owns_primary:
            check_primary_folder(self.home.primary)
        stores = [each for each in self.home.local_stores if each.name != but and self.home.has_storage(each.name)]
        await asyncio.gather(*map(self.start_store, stores))

    async def begin_store(self, name: str) -> bool:
        """Start a store that lost its disk, with an empty folder. The DRaaS server then fills it and lets it vote.

        Returns False if the folder was still there. Call this after a recovery, which must not read an empty store.
        """
        (store,) = (each for each in self.home.settings.store if each.name == name)
        refuse_if_in_use(self.home.address(store), name)  # before its folder is made
        bucket = urlsplit(store.url).netloc
        new = await asyncio.to_thread(create_bucket, self.home.storage(name).resolve(), bucket)
        await self.start_store(store)
        return new

    def restart_stores(self, reports: RestartCallbacks) -> None:
        """Restart each storage server that runs now whenever it ends, until `stop`. Also begins to `supervise`."""
        self.supervise(reports, lambda: self.log_places().files())
        for store in self.home.settings.store:
            if store.name in self.children and store.name not in self._restarts:
                self._keep_store(self._local(store), reports)

    def log_places(self) -> LogPlaces:
        """Say where the logs are whose size `up` limits."""
        data_dirs = [place.folder for place in places_of(self.home)]
        return LogPlaces(
            self.home.folder, guard_files(self.home.settings).log, data_dirs, warm_standby_folder(self.home.settings)
        )

    async def start_store(self, store: Store) -> None:
        await self._start_store(self._local(store))

    def _local(self, store: Store) -> LocalStore:
        return LocalStore(store.name, self.home.address(store), self.home.server_keys(store))

    async def recover_primary(self, requested: bool, note: Callable[[str], None]) -> None:
        """Recover the primary if its folder is missing or incomplete, and if ``requested`` allows it.

        Raises Refused or Unavailable if the primary can be neither started nor recovered.
        """
        for place in places_of(self.home)[1:]:
            was_used = major_of(place.folder) is not None or agent_lock(place.folder).exists()
            if was_used and is_active(place.folder, place.site, await self._status()):
                note(f"the active site is {place.site}: its database is in {place.folder}")
                self.primary.place = place
        found = FolderContents.DATABASE if self.primary.failed_over else check_primary_folder(self.home.primary)
        if found is FolderContents.DATABASE:
            if requested and only_files_remain(self.primary.place.folder, Latest()):
                note("the database is recovered, but its files are unfinished: continuing with them")
                await self.run("recover", "--into", str(self.primary.place.folder), "--production", note=note)
            elif requested:
                note(f"{self.primary.place.folder} exists: nothing to recover")
            return
        status = await self._status()
        site = self.home.settings.sites()[0].name
        if wants_recovery(found, self.home.primary, status, site=site, requested=requested):
            await self._recover_primary(note)

    async def _recover_primary(self, note: Callable[[str], None]) -> None:
        """Run `threefold recover --start` up to the promotion, however long the replay takes.

        The command also removes the settings that only a recovery needs. Its server is stopped again, so that the
        primary starts with the normal settings and log file. Until then it does not wait for a standby
        (overrides.SEVERED), so it stops immediately. Only a client that connects in that short time could commit
        changes that are not protected.
        """
        refuse_if_in_use(f"127.0.0.1:{self.home.primary_port}", "PostgreSQL")
        refuse_running(self.home.primary)  # so that any server that runs there afterwards is the recovered one
        note("recovering the primary from the stores")
        options = [*self._files_option(), *lost_primary.history_option()]
        try:
            target = ["--into", str(self.home.primary), "--start", "--port", str(self.home.primary_port)]
            await self.run("recover", *target, "--production", *options, note=note)
        except Refused as error:
            raise lost_primary.with_history_steps(error, self.home) from None
        finally:
            await self.primary.stop_recovered()

    def _files_option(self) -> list[str]:
        """Files are recovered only if some are lost."""
        settings = self.home.settings
        for path in (settings.path(Path(each.path)) for each in settings.files if not each.is_bucket):
            with suppress(PermissionError):
                if not path.exists() or (path.is_dir() and not any(path.iterdir())):
                    return []
        return ["--no-files"]

    async def start_primary(self) -> bool:
        """Start PostgreSQL. Returns True if the database was created now."""
        new = await self.primary.start()
        if self.primary.pid is not None:
            self._note(PRIMARY, self.primary.pid)
        return new

    def adopt_primary(self, place: PrimaryPlace) -> None:
        self.primary.adopt(place)
        if (pid := self.primary.pid) is not None:
            self._note(PRIMARY, pid)

    async def start_protect(self) -> None:
        """Start the DRaaS server. Returns once it streams, and makes commits wait for it from then on."""
        child = await self._start("protect", ["protect", "--config", str(self.home.config)])  # without --wait
        streaming = asyncio.create_task(self.primary.wait_until_streaming())
        ended = asyncio.create_task(child.ended())
        try:
            await asyncio.wait({streaming, ended}, return_when=asyncio.FIRST_COMPLETED)
            if not streaming.done():
                error, hint = child.last_error
                raise Unavailable(f"the protection service ended immediately: {error}", hint=hint)
            await streaming
        finally:
            streaming.cancel()
            ended.cancel()
        await self.primary.make_synchronous()

    async def start_standby(self) -> None:
        """Start the recovery site's agent if the settings ask for a warm standby. Returns when it holds its lock.

        It starts before the DRaaS server, which then leaves it alone, and starts another one if this one ends.
        """
        folder = warm_standby_folder(self.home.settings)
        if folder is None:
            return
        child = await self._start_once(ProcessRole.STANDBY)
        await wait_until_ready(lambda: is_locked(agent_lock(folder)), child, "it locked its folder")

    async def _stop_primary(self) -> None:
        await self.primary.stop()

    async def _stop_standby(self) -> None:
        """Stop the agent, its files agents and its PostgreSQL, which would otherwise keep running."""
        if ProcessRole.STANDBY not in self.children and not self.primary.failed_over:
            return
        await self.stop_process(ProcessRole.STANDBY)
        folder = warm_standby_folder(self.home.settings)
        for lock in switched_agents(*(place.folder for place in places_of(self.home))):
            stop_agent(lock)
        major = major_of(folder) if folder is not None else None
        if folder is None or major is None:
            return
        configured = self.home.settings.recovery.binaries
        _, _, port = self.home.settings.recovery.listen.rpartition(":")
        server = Server(
            find_binaries(major, self.home.settings.path(configured) if configured else None),
            folder,
            int(port),
            clock=self._clock,
        )
        if server.pid is not None:
            try:
                await server.stop("fast", timeout=20)
            except Unavailable:
                server.kill()

    async def start_crm(self, environment: Mapping[str, str] | None = None) -> None:
        """Start the CRM and return when it serves. Does nothing without a [crm] section, as with another CRM.

        ``environment`` overrides settings, such as the address of a recovered database.
        """
        crm = self.home.settings.crm
        if crm is None or not self.home.settings.runs_crm:
            return
        refuse_if_in_use(crm.listen, "the CRM")
        child = await self._start_once(ProcessRole.CRM, environment)
        await wait_until_ready(accepts_connections(crm.listen), child, f"it served {crm.listen}", within=_CRM_TIMEOUT_S)

    async def start_console(self, reports: RestartCallbacks, listen: str | None = None) -> None:
        """Start the console, which also serves the records API and the plan, and restart it whenever it ends.

        Returns immediately: the protection and the CRM work without it.
        """
        roles = roles_under_up(self.home)
        options = [f"--listen={listen}"] if listen else []
        if ProcessRole.RECORDS in roles and (crm := self.home.settings.crm):
            options.append(f"--with-records-api={database_name(crm.dsn)}")
        if ProcessRole.PLAN in roles:
            options.append("--with-plan")
        await self.keep_role(ProcessRole.CONSOLE, reports, *options)

    async def start_agents(self, standbys: Sequence[str], reports: RestartCallbacks) -> None:
        """Start a files agent for each standby name, and restart it whenever it ends."""
        site = ["--site", self.primary.place.site] if self.primary.failed_over else []
        for standby in standbys:
            arguments = [*PROCESSES[ProcessRole.FILES].arguments, "--standby", standby, *site]
            await self.keep(standby.removeprefix("threefold_"), arguments, reports)

    def start_agent_later(self, standby: str, reports: RestartCallbacks) -> None:
        """Start the agent once `local_agents` has it: a volume may be mounted late, or still be recovered."""

        async def wait_and_start() -> None:
            while standby not in await asyncio.wrap_future(in_own_thread(partial(local_agents, self.home.settings))):
                await self._clock.sleep(_PATH_POLL_S)
            report(reports.note, f"starting the files agent {standby}")
            try:
                await self.start_agents([standby], reports)
            except OSError as error:
                report(reports.warn, f"the files agent {standby} did not start: {error}")

        self._awaited_paths.append(asyncio.create_task(wait_and_start()))

    async def start_plan(self) -> None:
        """Start `threefold plan serve` without a console, and return when it listens."""
        address = self.home.settings.plan.listen
        refuse_if_in_use(address, "the plan's server")
        child = await self._start_once(ProcessRole.PLAN)
        await wait_until_ready(accepts_connections(address), child, f"it served {address}", within=_CRM_TIMEOUT_S)

    async def _start_once(self, role: ProcessRole, environment: Mapping[str, str] | None = None) -> Child:
        """Start a row of the table of processes, without restarts."""
        process = PROCESSES[role]
        return await self._start(process.child, [*process.arguments, "--config", str(self.home.config)], environment)

    async def _status(self) -> dict[str, Any]:
        """Run `threefold status`, and again if it got no answer: stores that have just started can miss its timeout."""
        for _ in range(_STATUS_ATTEMPTS):
            status = await self.run("status")
            if not (status["trouble"] or status["sites_trouble"]):
                break
        return status

    async def wait_for_failure(self) -> str:
        """Wait until a process that `up` needs has ended. Returns its name, exit code and last output."""
        others = {ProcessRole.STANDBY, *self._restarts}  # these are restarted
        watched = {
            asyncio.create_task(child.ended()): name for name, child in self.children.items() if name not in others
        }
        try:
            while True:
                done, _ = await asyncio.wait(watched, timeout=1, return_when=asyncio.FIRST_COMPLETED)
                for task in done:
                    name = watched[task]
                    return f"{name} ended with code {task.result()}: {self.children[name].last_line}"
                if self.primary.pid is None:
                    return f"PostgreSQL ended: {self.primary.server.log_tail()}"
                self.restore_pid_files()
        finally:
            for task in watched:
                task.cancel()

    @property
    def started(self) -> list[str]:
        """The names of the servers that `stop` would stop."""
        return [*(["PostgreSQL"] if self.primary.pid is not None else []), *self.children]

    def restore_pid_files(self) -> None:
        """Write the files in run/ that were deleted: if this process is killed, its watcher needs them."""
        running = {name: child.pid for name, child in self.children.items() if child.running}
        for name, pid in {**running, PRIMARY: self.primary.pid}.items():
            with suppress(OSError):  # no reason to stop the servers
                if pid is not None and not self.home.pid_file(name).exists():
                    self._note(name, pid)


def refuse_if_running(folder: Path) -> None:
    """Raise Refused if a process that run/ names still works for the folder."""
    # After a reboot, an old id may belong to this command, its shell or its watcher, which all name the folder.
    this = psutil.Process()
    own = {each.pid for each in (this, *this.parents(), *this.children())} | {each.id for each in this.threads()}
    for file in sorted((folder / local_files.RUN).glob("*.pid")):
        pid = running_pid(file)
        if pid is not None and pid not in own and names_folder(pid, folder):
            raise Refused(
                f"{file.stem} of {folder} is already running, as process {pid}",
                hint=f"threefold down {shlex.quote(str(folder))}",
            )
