"""The paths in the folder of `threefold init` that do not depend on its settings."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from threefold.kernel import local_files
from threefold.kernel.disk.spare_files import SpareFiles


@dataclass(frozen=True, slots=True)
class HomeFolder:
    """An existing folder, for a process that does not read the settings."""

    folder: Path

    @property
    def config(self) -> Path:
        return self.folder / local_files.SETTINGS

    @property
    def schedule_file(self) -> Path:
        return self.folder / local_files.SCHEDULE

    def storage(self, name: str) -> Path:
        return self.folder / local_files.STORAGE / name

    def has_storage(self, name: str) -> bool:
        """Decide whether the local store ``name`` has data.

        An empty folder, such as the mount point of a lost disk, has none.
        """
        try:
            return any(self.storage(name).iterdir())
        except PermissionError:
            return True  # start_obstacles.py reports the permissions
        except OSError:
            return False

    def log_file(self, name: str) -> Path:
        """Creates the folder if it is missing."""
        (self.folder / local_files.LOGS).mkdir(exist_ok=True)
        return self.folder / local_files.LOGS / f"{name}.log"

    def pid_file(self, name: str) -> Path:
        return self.folder / local_files.RUN / f"{name}.pid"

    def note_process(self, name: str, pid: int) -> None:
        """Write the process id to run/, for users, scripts and `threefold down`. A failure stops no process."""
        file = self.pid_file(name)
        with suppress(OSError):
            file.parent.mkdir(exist_ok=True)
            SpareFiles(self.folder).replace(file, f"{pid}\n", durable=False)

    def forget_process(self, name: str) -> None:
        """Remove the file of `note_process`."""
        with suppress(OSError):
            SpareFiles(self.folder).remove(self.pid_file(name))
