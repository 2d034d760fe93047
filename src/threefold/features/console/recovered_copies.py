"""The recovered copies of a system. Each is a folder with the id of its job, and runs without the console."""

from __future__ import annotations

from dataclasses import dataclass
from itertools import chain
from pathlib import Path
from typing import Final

from psycopg.conninfo import conninfo_to_dict

from threefold.features.console.console_visit import Visit
from threefold.features.console.jobs.job_record import ID
from threefold.host.init.ports import port_problem
from threefold.kernel.errors import NotFound, Refused, Unavailable
from threefold.postgres.binaries import find_binaries, major_of
from threefold.postgres.server.process import Server
from threefold.recover.files.files_request import FilesRequest
from threefold.recover.folder.destination import refuse_running
from threefold.recover.folder.marker import Marker, read_marker
from threefold.recover.folder.temporary_copy import TemporaryCopy
from threefold.recover.postgresql_conf import effective
from threefold.settings.console_folder import copies_folder
from threefold.settings.sections.sections import Settings

HOST: Final = "127.0.0.1"
_PORTS: Final = range(10300, 11200)
_SHUTDOWN_S: Final = 10.0


@dataclass(frozen=True, slots=True)
class RecoveredCopy:
    folder: Path

    @property
    def id(self) -> str:
        return self.folder.name

    @property
    def data(self) -> Path:
        return self.folder / "data"

    @property
    def files(self) -> Path:
        return FilesRequest(self.data).folder

    @property
    def marker(self) -> Marker:
        return read_marker(self.data)

    @property
    def port(self) -> int:
        return int(effective(self.data).get("port") or 0) if self.marker.finished else 0

    @property
    def runs(self) -> bool:
        try:
            refuse_running(self.data)
        except Refused:
            return True
        return False

    def server(self, settings: Settings) -> Server:
        """Its files have the port and the isolation. Raises BadInput, NotFound."""
        configured = settings.recovery.binaries
        binaries = find_binaries(major_of(self.data), settings.path(configured) if configured else None)
        return Server(binaries, self.data, self.port, from_files=True)

    def remove(self) -> None:
        """End its server, and delete it. Raises Unavailable if files remain."""
        temporary = TemporaryCopy(self.folder.parent, self.id, shutdown_s=_SHUTDOWN_S)
        if temporary.lock("remove the copy as that user") and not temporary.remove():
            raise Unavailable(f"cannot delete all of {self.folder}", hint="check its permissions")


def copy_for(visit: Visit, job_id: str) -> RecoveredCopy:
    """Return the recovered copy that belongs to a job, existing or not. Raises NotFound for an invalid id."""
    return RecoveredCopy(_folder(visit) / visit.console.jobs.folder_of(visit.system_name, job_id).name)


def copies_of(visit: Visit) -> list[RecoveredCopy]:
    """Those whose job has ended, the newest first."""
    running = {job.id for job in visit.console.jobs.running(visit.system_name)}
    found = [
        RecoveredCopy(each) for each in _folder(visit).glob("*") if ID.fullmatch(each.name) and each.name not in running
    ]
    return sorted(found, key=lambda each: each.marker.finished_at, reverse=True)


def find_copy(visit: Visit, job_id: str) -> RecoveredCopy:
    """Return the recovered copy of a job. Raises NotFound if it was removed or is not complete yet."""
    if (copy := copy_for(visit, job_id)) not in copies_of(visit):
        raise NotFound("copy not found", hint="it was removed, or its recovery has not ended")
    return copy


def free_port(visit: Visit, copy: RecoveredCopy) -> int:
    """The same port for the same copy, as long as it is free. Raises Unavailable."""
    taken, first = {each.port for each in copies_of(visit)}, int(copy.id, 16) % len(_PORTS)
    for port in chain(_PORTS[first:], _PORTS[:first]):
        if port not in taken and not port_problem(HOST, port):
            return port
    raise Unavailable(f"no port from {_PORTS[0]} to {_PORTS[-1]} is free", hint="remove a copy")


def login_of(settings: Settings) -> dict[str, str]:
    """The user and the database for an example of psql: those of the CRM, else those of the protection."""
    dsn = conninfo_to_dict((settings.crm and settings.crm.dsn) or settings.system.dsn)
    return {name: str(dsn[name]) for name in ("user", "dbname") if name in dsn}


def _folder(visit: Visit) -> Path:
    return copies_folder(visit.console.folder, visit.system.settings.system.name)
