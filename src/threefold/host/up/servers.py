"""Keeps the servers of a folder running, runs its jobs, and stops everything in order.

This module reads no settings and connects to no store or database, so the resident process of `threefold up` stays
small. stack.py adds the steps that need those.
"""

from __future__ import annotations

import asyncio
import json
import shlex
import signal
from collections.abc import Awaitable, Callable, Coroutine, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any, Final

from threefold.host.process_table import (
    PROCESSES,
    SLOW_WATCHDOG_S,
    ProcessRole,
    RegularJob,
    StopStage,
    process_of_child,
)
from threefold.host.up.log_files import limit_logs
from threefold.host.up.restarts import RestartCallbacks, Watchdog, WatchdogState, keep_running, report, timeout_of
from threefold.host.up.supervised_child import (
    Child,
    ChildState,
    OnLine,
    accepts_connections,
    refuse_if_in_use,
    start,
    wait_until_ready,
)
from threefold.kernel.clock import Clock
from threefold.kernel.errors import BadInput, Damaged, Fenced, KnownLoss, NotFound, Refused, Unavailable
from threefold.kernel.output.notes import Detail, Waiting, with_kind
from threefold.kernel.process.planned import SetUpMark
from threefold.kernel.process.tasks import cancel_and_wait
from threefold.settings.home_folder import HomeFolder
from threefold.storage.stores.connecting.caller import CALLER

# An error of the command is raised here with the same class, and so with the same exit code.
_KINDS: Final = {error.kind: error for error in (BadInput, Refused, Fenced, Unavailable, Damaged, NotFound)}


@dataclass(frozen=True, slots=True)
class LocalStore:
    """A storage server on this machine. ``keys`` are the variables that give it its access key."""

    name: str
    address: str
    keys: Mapping[str, str] = field(repr=False)


@dataclass(frozen=True, slots=True)
class ServersState:
    """The running servers, and how to start each again: a local store, or the arguments of a command."""

    children: list[ChildState]
    kept: dict[str, LocalStore | Sequence[str]]
    watchdog: WatchdogState

    @property
    def descriptors(self) -> list[int]:
        return [self.watchdog.receiver, *(pipe for child in self.children for pipe in child.pipes)]


class Servers:
    """The child processes of `threefold up`."""

    def __init__(
        self, home: HomeFolder, clock: Clock, on_line: OnLine, *, pretty_logs: bool = False, logs_to_files: bool = False
    ) -> None:
        """Prepare to run the processes of ``home``. With ``logs_to_files``, their output goes to ``log/``.

        They can then outlive this process.
        """
        # Without a width, a child writes each message as one line.
        self._environment = {"THREEFOLD_LOG": "pretty" if pretty_logs else "json", "COLUMNS": ""}
        self.home = home
        self.children: dict[str, Child] = {}
        self._clock = clock
        self.on_line = on_line
        self._noted: set[str] = set()  # the processes whose id is in run/
        self._logs_to_files = logs_to_files
        self._restarts: dict[str, asyncio.Task[None]] = {}  # by process name
        self._keepers: dict[str, Callable[[Child], Coroutine[Any, Any, None]]] = {}  # what those tasks run
        self._kept: dict[str, LocalStore | Sequence[str]] = {}
        self._running_jobs = 0
        self._awaited_paths: list[asyncio.Task[None]] = []
        self._watchdog = Watchdog(clock)
        self._supervision: list[asyncio.Task[None]] = []
        self._stopping = False
        self.failure = ""  # why PostgreSQL does not run; see own_steps.py

    @property
    def started(self) -> list[str]:
        """The names of the servers that `stop` would stop."""
        return list(self.children)

    def is_steady(self) -> bool:
        """Decide whether `state` tells everything: all servers run, none is awaited or stopping, and no job runs."""
        all_run = self._kept.keys() == {name for name, child in self.children.items() if not child.has_exited()}
        is_awaited = not all(task.done() for task in self._awaited_paths)
        is_stopping = any(task.cancelling() for task in self._restarts.values())
        return all_run and not (is_awaited or is_stopping or self._running_jobs)

    def state(self) -> ServersState:
        """Describe the servers for `inherit`."""
        return ServersState([child.state() for child in self.children.values()], self._kept, self._watchdog.state())

    async def inherit(self, state: ServersState, reports: RestartCallbacks) -> None:
        """Keep the servers running that the previous program of this process has started."""
        for each in state.children:
            child = self.children[each.name] = Child.inherited(each, self.on_line)
            self._noted.add(each.name)
            self._watchdog.watch(child, timeout_of(each.name))
            kept = state.kept[each.name]
            if isinstance(kept, LocalStore):
                self._keep_store(kept, reports)
            else:
                await self.keep(each.name, kept, reports)
        self._watchdog.inherit(state.watchdog)

    def supervise(self, reports: RestartCallbacks, log_files: Callable[[], list[Path]]) -> None:
        """Kill every child that freezes, so that it is restarted, and limit the log files, until `stop`."""
        if not self._supervision:
            work = self._watchdog.run(partial(report, reports.warn)), limit_logs(log_files, self._clock)
            self._supervision = [asyncio.create_task(each) for each in work]

    async def _start_store(self, store: LocalStore) -> None:
        refuse_if_in_use(store.address, store.name)
        options = ["--data", str(self.home.storage(store.name)), "--listen", store.address]
        child = await self._start(store.name, [*PROCESSES[ProcessRole.STORAGE].arguments, *options], store.keys)
        await wait_until_ready(accepts_connections(store.address), child, f"it served {store.address}")

    def _keep_store(self, store: LocalStore, reports: RestartCallbacks) -> None:
        """Restart a running storage server whenever it ends, until `stop`."""
        self._kept[store.name] = store
        self._keep_running(store.name, self.children[store.name], partial(self._start_store_again, store), reports)

    async def _start_store_again(self, store: LocalStore) -> Child:
        """Restart the storage server of a local store.

        Raises BadInput if the data is gone: the server would create an empty folder, which would hide the loss.
        """
        folder = self.home.storage(store.name)
        if not self.home.has_storage(store.name):
            up = f"threefold up {shlex.quote(str(self.home.folder))} --new-store {store.name}"
            raise BadInput(f"{folder} is missing or empty", hint=f"stop `threefold up`, then: {up}")
        try:
            await self._start_store(store)
        except Unavailable:
            if not self.children[store.name].running:
                raise  # if it still runs it is only slow, and continues to start
        return self.children[store.name]

    async def keep(self, name: str, arguments: Sequence[str], reports: RestartCallbacks) -> None:
        """Start a command with the folder's settings, and restart it whenever it ends, until `stop`.

        A process of that name that runs already is used.
        """
        again = partial(self._start, name, [*arguments, "--config", str(self.home.config)])
        child = self.children.get(name) or await again()
        self._kept[name] = arguments
        self._keep_running(name, child, again, reports)

    async def keep_role(self, role: ProcessRole, reports: RestartCallbacks, *options: str) -> None:
        """Run a row of the table of processes as with `keep`, with further options."""
        process = PROCESSES[role]
        await self.keep(process.child, [*process.arguments, *options], reports)

    def _keep_running(
        self, name: str, child: Child, again: Callable[[], Awaitable[Child]], reports: RestartCallbacks
    ) -> None:
        """Restart the child whenever it ends. During `stop`, announce no restart: systemd ends all children at once."""

        def warn(text: str) -> None:
            if not self._stopping:
                reports.warn(text)

        self._keepers[name] = partial(
            keep_running, start=again, reports=RestartCallbacks(warn, reports.note), clock=self._clock
        )
        self.resume(child)

    def resume(self, child: Child) -> None:
        """Begin the restarts of a server, or continue them after `stop_process`."""
        self.children[child.name] = child
        self._restarts[child.name] = asyncio.create_task(self._keepers[child.name](child))

    async def stop_process(self, name: str) -> None:
        """Stop a process and its restarts, if it was started."""
        if task := self._restarts.get(name):
            task.cancel()
            await asyncio.wait({task})
        if name in self.children:
            await self.children[name].stop()

    async def run(
        self,
        verb: str,
        *arguments: str,
        environment: Mapping[str, str] | None = None,
        note: Callable[[str], None] = lambda _: None,
        despite_error: bool = False,
    ) -> dict[str, Any]:
        """Run a `threefold` command on this folder as a child process, and return its result. Raises its error.

        ``note`` is called with each step and note. The process id is in ``run/`` while the command runs, so that no
        second one starts if it outlives this process. ``despite_error``: also return a result that an error follows.
        """
        output = CommandOutput(verb, note)
        command = [*verb.split(), *arguments, "--json", "--config", str(self.home.config)]
        set_up = SetUpMark(self.home.folder, self._clock)

        def on_line(process: str, line: str) -> None:
            output.add(process, line)
            if verb == "snapshot":  # the first one can take hours
                set_up.extend()

        child = await start(verb, ["threefold", *command], on_line, environment=environment)
        self._watchdog.watch(child, SLOW_WATCHDOG_S)
        name = verb.replace(" ", "-")
        try:
            self._note(name, child.pid)
            await child.ended()
        except asyncio.CancelledError:
            await child.stop(number=signal.SIGINT)  # like Ctrl-C, so that the command cleans up
            raise
        finally:
            self.home.forget_process(name)
        return output.result(child.last_line, despite_error=despite_error)

    async def run_job(self, job: RegularJob) -> str:
        """Run a regular job, and return what to report about it. Raises its error."""
        self._running_jobs += 1
        try:
            result = await self.run(job.verb, *job.options)
        finally:
            self._running_jobs -= 1
        return "not due" if result.get("due") is False else "done"

    async def stop(self) -> None:
        """Stop all servers, in the order of `StopStage`.

        Only processes that were started here are stopped; those of another `threefold up` on the folder keep running.
        """
        self._stopping = True
        await cancel_and_wait(*self._awaited_paths)
        await self._stop_stage(StopStage.OBSERVERS)
        await self._stop_stage(StopStage.APPLICATION)
        await self._stop_primary()
        await self._stop_stage(StopStage.PROTECTION)
        await self._stop_standby()
        await cancel_and_wait(*self._restarts.values())  # only now: PostgreSQL's last changes needed two stores
        await asyncio.gather(*(child.stop() for child in self.children.values()))
        await cancel_and_wait(*self._supervision)
        self._watchdog.close()
        for name in self._noted:
            self.home.forget_process(name)

    async def _stop_stage(self, stage: StopStage) -> None:
        names = [name for name in self.children if (row := process_of_child(name)) and row.stop_stage is stage]
        await asyncio.gather(*map(self.stop_process, names))

    async def _stop_primary(self) -> None:
        """Stop the folder's own PostgreSQL. Only a `Stack` runs one."""

    async def _stop_standby(self) -> None:
        """Stop the folder's own standby. Only a `Stack` runs one."""

    async def _start(self, name: str, arguments: list[str], environment: Mapping[str, str] | None = None) -> Child:
        timeout_s = timeout_of(name)
        child = await start(
            name,
            ["threefold", *arguments],
            self.on_line,
            environment={**self._environment, **self._watchdog.environment(timeout_s), **(environment or {})},
            log_file=self.home.log_file(name) if self._logs_to_files else None,
        )
        self.children[name] = child
        self._watchdog.watch(child, timeout_s)
        self._note(name, child.pid)
        return child

    def _note(self, name: str, pid: int) -> None:
        self._noted.add(name)
        self.home.note_process(name, pid)


class CommandOutput:
    """Passes each step and note to ``note``, and keeps only the outcome: a scrub reports its progress for days."""

    def __init__(self, verb: str, note: Callable[[str], None], warn: Callable[[str], None] | None = None) -> None:
        """Prepare for the output of ``verb``. Without ``warn``, a warning counts as a note."""
        self._warn = warn
        self._verb = verb
        self._note = note
        self._result: dict[str, Any] | None = None
        self._error: dict[str, Any] | None = None  # unless a result followed it

    def add(self, _process: str, line: str) -> None:
        found = _object(line)
        kind = found.get("type")
        if kind == "result":
            self._result, self._error = found, None
        elif kind == "error" and found.get("kind") == KnownLoss.kind and self._result:
            self._note(f"  Warning: {self._result['loss']['text']}")  # the recovered rest has to run
        elif kind == "error":
            self._error = found
        elif kind == "note" and found.get("waiting"):
            CALLER.get().note(Waiting(found.get("text", "")))
        elif kind == "note" and found.get("warning") and self._warn:
            self._warn(found.get("text", ""))
        elif kind == "note":
            self._note(with_kind(f"  {found.get('text', '')}", found))
        elif kind == "progress" and not found.get("done"):
            self._note(Detail(f"  {found.get('text', '')}"))

    def result(self, last_line: str, *, despite_error: bool) -> dict[str, Any]:
        """The command's result. Raises its error; with ``despite_error``, only if it has no result."""
        if self._result is not None and (despite_error or self._error is None):
            return self._result
        if self._error is None:
            raise Unavailable(f"{self._verb} returned no result: {last_line}")
        kind = _KINDS.get(str(self._error.get("kind")), Unavailable)
        error = kind(f"{self._verb}: {self._error.get('error')}", hint=str(self._error.get("hint", "")))
        if "histories" in self._error:
            error.option = "--history"
        raise error


def _object(line: str) -> dict[str, Any]:
    """Parse a line of a command's output; empty if it is not JSON, such as a Python warning."""
    with suppress(ValueError):
        found = json.loads(line)
        return dict(found) if isinstance(found, dict) else {}
    return {}
