"""Keeps `threefold up` from starting beside the servers of an earlier run."""

from __future__ import annotations

import shlex
from pathlib import Path

import psutil

from threefold.host.up.processes import running_pid
from threefold.host.up.shutdown import names_folder
from threefold.kernel import local_files
from threefold.kernel.errors import Refused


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
