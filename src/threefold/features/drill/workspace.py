"""A drill's place on its machine: its turn, its folder, and their clean-up, also after the drill was killed.

Each system and user has one folder name, so its lock also keeps a second drill from starting.

A drill must not take the machine away from production, or from the drills of other systems.
"""

from __future__ import annotations

import os
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Final

from pydantic import TypeAdapter

from threefold.features.drill.drill_result import DrillCheck, DrillResult
from threefold.kernel.clock import Clock
from threefold.kernel.errors import BadInput, Refused
from threefold.recover.folder.durable_writes import write_durably
from threefold.recover.folder.running_mark import present
from threefold.recover.folder.temporary_copy import TemporaryCopy

WORK_DIR_HINT: Final = "name another folder in [drill] work_dir"
MARK: Final = "THREEFOLD_DRILL"  # in the environment of each command that a drill starts
_MAX_PATH_BYTES: Final = 85  # the path of a socket has at most 103
_SHUTDOWN_S: Final = 0.7

_SCHEDULED: Final = "scheduled"  # no system has this id
_TURN_POLL_S: Final = 1.0
_MAX_TURN_WAIT_S: Final = 20 * 3600.0  # a drill that hangs must not hold up the others for good


def already_running() -> Refused:
    return Refused("another drill of this system is running", hint="wait for its end; `threefold drill list` shows it")


def _open_folders(root: Path) -> None:
    """Make all folders below ``root`` writable, so that they can be deleted. Links are not followed.

    Only the superuser can empty a recovered folder that is read-only.
    """
    for folder, names, _ in os.walk(root) if os.geteuid() else ():
        for path in (Path(folder, name) for name in names):
            with suppress(OSError):
                if not path.is_symlink():
                    path.chmod(0o700)


class Workspace(TemporaryCopy):
    def __init__(self, work_dir: Path, system: str) -> None:
        super().__init__(work_dir, f"threefold-drill-{system}-{os.geteuid()}", shutdown_s=_SHUTDOWN_S, mark=MARK)
        self.sockets = self.path / "run"
        self.files = self.path / "files"
        self._record = self.path / "drill.json"

    def claim(self) -> None:
        """Create and lock the folder. Raises Refused if another drill has it, BadInput."""
        if len(os.fsencode(self.path)) > _MAX_PATH_BYTES or {",", '"'} & set(str(self.path)):
            raise BadInput(
                f"{self.path.parent} cannot hold a socket: its path is too long, or has a comma or a quote",
                hint=WORK_DIR_HINT,
            )
        try:
            self.path.mkdir(mode=0o700, parents=True, exist_ok=True)
            if not self.lock(WORK_DIR_HINT):
                raise already_running()
        except OSError as error:
            raise BadInput(f"cannot create {self.path}: {error.strerror}", hint=WORK_DIR_HINT) from None

    def record(self, result: DrillResult) -> None:
        """Save the result that applies if this process is killed now."""
        write_durably(self._record, TypeAdapter(DrillResult).dump_json(result))

    def recorded(self) -> DrillResult | None:
        try:
            return TypeAdapter(DrillResult).validate_json(self._record.read_bytes())
        except (OSError, ValueError):
            return None

    def forget(self) -> None:
        self._record.unlink(missing_ok=True)

    def size(self) -> int:
        total = 0
        for folder, _, names in os.walk(self.path):
            for name in names:
                with suppress(OSError):
                    total += Path(folder, name).lstat().st_size
        return total

    def clean(self, *, keep_record: bool = False) -> tuple[DrillCheck, ...]:
        """End the processes, delete the files, and check both."""
        self.end_processes()
        _open_folders(self.files)
        gone = self.remove(keep=[self._record] if keep_record else [])
        running = ", ".join(str(each.pid) for each in self.processes())
        return (
            DrillCheck("No process is left", not running, f"still running: {running}" if running else "none was found"),
            DrillCheck("The copy is deleted", gone, f"{self.path} {'is removed' if gone else 'still has files'}"),
        )


@asynccontextmanager
async def turn_on_machine(clock: Clock, note: Callable[[str], None], name: str = _SCHEDULED) -> AsyncIterator[bool]:
    """Scheduled drills run one at a time: systems that were set up together are due together. Yields if it waited."""
    until, waited = clock.monotonic() + _MAX_TURN_WAIT_S, False
    while True:
        with present("drill", name) as first:
            if first or clock.monotonic() > until:
                yield waited
                return
        if not waited:
            note("waiting for the end of another scheduled drill on this machine")
        waited = True
        await clock.sleep(_TURN_POLL_S)
