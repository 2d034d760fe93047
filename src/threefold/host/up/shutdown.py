"""Stops the servers of a folder from a process other than the `threefold up` that started them.

They stop in the order of `StopStage`. Each gets a signal, and is killed after a timeout. The settings are not read:
they may be invalid.
"""

from __future__ import annotations

import os
import signal
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from itertools import groupby
from pathlib import Path
from typing import Final

import psutil

from threefold.host.process_table import StopStage, process_of_child
from threefold.host.up.up_lock import is_free, read_holder
from threefold.kernel import local_files
from threefold.kernel.clock import Clock
from threefold.kernel.disk.file_lock import is_locked
from threefold.kernel.disk.spare_files import SpareFiles
from threefold.kernel.errors import Unavailable
from threefold.postgres.server.pid_file import read_pid_file

_POLL_S: Final = 0.1
_TIMEOUT_S: Final = 20.0
_UP_TIMEOUT_S: Final = 120.0
_STAGES_OF_DATABASES: Final = {"primary": StopStage.PRIMARY, "standby's PostgreSQL": StopStage.STANDBY_DATABASE}


@dataclass(frozen=True, slots=True)
class RunningServer:
    """A process that belongs to the folder. ``database``: a postmaster, which uses other signals."""

    name: str
    process: psutil.Process
    stage: StopStage
    database: bool = False

    def __str__(self) -> str:
        return f"{self.name} (process {self.process.pid})"


def servers(folder: Path, standby: Path | None = None) -> list[RunningServer]:
    """The running servers, in the order in which to stop them. ``standby``: the data folder of its PostgreSQL."""
    found = {}
    agents = switched_agents(folder / local_files.PRIMARY, standby) if standby is not None else []
    for file in sorted((folder / local_files.RUN).glob("*.pid")) + agents:
        process = _process(file)
        if process is not None and names_folder(process.pid, folder):
            found[process.pid] = RunningServer(
                file.stem, process, _stage_of(file.stem, process), database=file.stem == "primary"
            )
    places = [("primary", folder / local_files.PRIMARY), ("primary", folder / local_files.NEW_PRIMARY)]
    if (folder / local_files.SECRETS).is_dir() and not os.path.lexists(folder / local_files.POSTGRES_PASSWORD):
        places = []  # an existing database is not ours to stop, even if it was recovered into this folder
    places += [("standby's PostgreSQL", standby)] if standby is not None else []
    for name, data_dir in places:
        if process := _postmaster(data_dir):
            found[process.pid] = RunningServer(name, process, _STAGES_OF_DATABASES[name], database=True)
    return sorted(found.values(), key=lambda each: each.stage)


def _stage_of(name: str, process: psutil.Process) -> StopStage:
    """Decide when a process stops. A name that only an earlier release has used stops first."""
    if "storage" in _arguments(process):
        return StopStage.STORES
    if row := process_of_child(name):
        return row.stop_stage
    return _STAGES_OF_DATABASES.get(name, StopStage.OBSERVERS)


def switched_agents(*data_dirs: Path) -> list[Path]:
    """The lock files, with their process ids, of the files agents that a switch started at these sites."""
    return [lock for each in data_dirs for lock in each.with_name(f"{each.name}.files").glob("*.lock")]


def stop_agent(lock: Path) -> None:
    """Ask the files agent that holds ``lock`` to end.

    In a container, the process id in the lock file may belong to another process, so the command line is checked first.
    """
    if is_locked(lock):
        with suppress(psutil.Error, OSError, ValueError):
            process = psutil.Process(int(lock.read_text()))
            if {"threefold", "files", "run"} <= set(process.cmdline()):
                process.terminate()


def stop(folder: Path, standby: Path | None = None, note: Callable[[str], None] = lambda _: None) -> list[str]:
    """Stop all servers, and return their names."""
    stopped = _stop_in_order(servers(folder, standby), note)
    for file in (folder / local_files.RUN).glob("*.pid"):
        if _process(file) is None:  # includes a storage server that ended earlier and was waiting for its restart
            SpareFiles(folder).remove(file)
    return stopped


async def stop_up(folder: Path, clock: Clock, note: Callable[[str], None]) -> None:
    """Signal `threefold up` to stop, and wait until it or its watcher has stopped everything. Raises Unavailable."""
    pid = read_holder(folder).pid
    if pid is not None and not is_free(folder):
        note(f"stopping `threefold up`, process {pid}")
        with suppress(ProcessLookupError):
            os.kill(pid, signal.SIGCONT)
            os.kill(pid, signal.SIGTERM)
    deadline = clock.monotonic() + _UP_TIMEOUT_S
    while not is_free(folder):
        if clock.monotonic() > deadline:
            raise Unavailable(
                f"`threefold up` of {folder} has not ended within {_UP_TIMEOUT_S:g} s",
                hint=f"kill it, and then run this command again: kill -9 {pid}",
            )
        await clock.sleep(_POLL_S)


def stop_copies(folder: Path, note: Callable[[str], None]) -> list[str]:
    """Stop the copies that a console has recovered below ``folder``, and return their names. Their data stays."""
    found = {each.parent.name: _postmaster(each) for each in sorted(folder.glob("*/data"))}
    running = [
        RunningServer(f"copy {name}", each, StopStage.PRIMARY, database=True) for name, each in found.items() if each
    ]
    return _stop_in_order(running, note)


def _stop_in_order(found: Sequence[RunningServer], note: Callable[[str], None]) -> list[str]:
    for _, group in groupby(found, key=lambda each: each.stage):
        together = list(group)
        note(f"stopping {', '.join(map(str, together))}")
        for each in together:
            _signal(each, signal.SIGCONT)
            _signal(each, signal.SIGINT if each.database else signal.SIGTERM)
        for each in _still_running(together):
            for process in _with_children(each):
                with suppress(psutil.Error):
                    process.kill()
        _still_running(together)
    return [each.name for each in found]


def kill_databases(folder: Path) -> None:
    """Kill every PostgreSQL whose data is below the folder, before the folder is deleted."""
    for file in folder.rglob("postmaster.pid"):
        if process := _postmaster(file.parent):
            server = RunningServer(file.parent.name, process, StopStage.PRIMARY, database=True)
            for each in _with_children(server):
                with suppress(psutil.Error):
                    each.kill()
            _still_running([server])


def names_folder(pid: int, folder: Path) -> bool:
    """Whether the command line of a process names the folder. Process ids are reused, so an id alone proves nothing."""
    with suppress(OSError):
        return os.fsencode(folder) in Path(f"/proc/{pid}/cmdline").read_bytes()
    return True


def _postmaster(data_dir: Path) -> psutil.Process | None:
    """Checks that the process id was not reused: the working directory of a postmaster is its data folder."""
    with suppress(psutil.Error, OSError, ValueError):
        process = psutil.Process(read_pid_file(data_dir).pid)
        if _runs(process) and Path(process.cwd()) == data_dir.resolve():
            return process
    return None


def _process(pid_file: Path) -> psutil.Process | None:
    with suppress(OSError, ValueError, IndexError, psutil.Error):
        process = psutil.Process(int(pid_file.read_text().splitlines()[0]))
        return process if _runs(process) else None
    return None


def _arguments(process: psutil.Process) -> Sequence[str]:
    with suppress(psutil.Error):
        return list(process.cmdline())
    return ()


def _signal(server: RunningServer, number: signal.Signals) -> None:
    """Signal a server. Ours lead a process group, which gets the signal; a postmaster ends its own children."""
    pid = server.process.pid
    with suppress(OSError):
        if server.database or os.getpgid(pid) != pid:
            os.kill(pid, number)
        else:
            os.killpg(pid, number)


def _still_running(group: Iterable[RunningServer]) -> list[RunningServer]:
    """The servers that still run after a timeout. Returns as soon as none is left."""
    left = list(group)
    for _ in range(int(_TIMEOUT_S / _POLL_S)):
        left = [each for each in left if _runs(each.process)]
        if not left:
            break
        with suppress(psutil.Error):
            left[0].process.wait(_POLL_S)
    return left


def _runs(process: psutil.Process) -> bool:
    """Whether the process runs. A zombie has ended, although its parent has not collected its exit code yet."""
    with suppress(psutil.Error):
        return bool(process.is_running() and process.status() != psutil.STATUS_ZOMBIE)
    return False


def _with_children(server: RunningServer) -> list[psutil.Process]:
    with suppress(psutil.Error):
        server.process.suspend()  # so that it starts no more children
        return [server.process, *server.process.children(recursive=True)]
    return [server.process]
