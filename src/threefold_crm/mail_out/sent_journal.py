"""Notes the messages that the mail server took, until the database has recorded them.

The database may be failing over at that moment. Each note is an empty file, so it is written with one system call and
survives the end of the process. The next sender on this machine records the notes that it finds.
"""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path
from uuid import UUID

from threefold.kernel.report import log_event

Accepted = tuple[UUID, int]  # the id of the message, and its number of resends


class SentJournal:
    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._in_memory: set[Accepted] = set()  # also holds the notes if the folder cannot be written

    def prepare(self) -> None:
        try:
            self._folder.mkdir(parents=True, exist_ok=True)
        except OSError as error:
            log_event(
                f"cannot create {self._folder}", level="warning", reason=error.strerror, hint="check [crm.mail] journal"
            )

    def add(self, accepted: Accepted) -> None:
        self._in_memory.add(accepted)
        try:
            self._path(accepted).open("wb").close()
        except OSError as error:
            log_event(
                f"cannot write to {self._folder}",
                level="warning",
                reason=error.strerror,
                hint="check [crm.mail] journal",
            )

    def entries(self) -> set[Accepted]:
        found = set(self._in_memory)
        with suppress(OSError):
            for path in self._folder.iterdir():
                with suppress(ValueError):
                    found.add((UUID(path.stem), int(path.suffix[1:])))
        return found

    def remove(self, accepted: Accepted) -> None:
        self._in_memory.discard(accepted)
        with suppress(OSError):
            self._path(accepted).unlink()

    def _path(self, accepted: Accepted) -> Path:
        return self._folder / f"{accepted[0]}.{accepted[1]}"
