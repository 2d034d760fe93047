"""Checks the folder that a recovery reuses: whose it is, that it is not in use, and that the log has its commits.

If the log has the last commit of the stopped server, it has the earlier ones too. The bytes of the record are compared.
Positions and timelines prove nothing: two copies may both have timeline 2.
"""

from __future__ import annotations

import asyncio
import os
import re
import struct
from bisect import bisect_left
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from datetime import datetime
from pathlib import Path
from typing import Final

from threefold.kernel.errors import BadInput, Damaged, NotFound, Refused
from threefold.kernel.lsn import Lsn
from threefold.kernel.parsing.time_text import iso
from threefold.postgres.binaries import major_of
from threefold.postgres.server.data_folders import links, running_folders
from threefold.postgres.wal.layout import PAGE_BYTES, first_boundary, parse_segment_name, records
from threefold.postgres.wal.timed_records import TimedKind, timed_backwards
from threefold.recover.folder.destination import Destination, refuse_running
from threefold.recover.folder.marker import Marker, ReusedFolders, read_marker
from threefold.recover.machine.first_checks import was_used
from threefold.recover.plan.recovery_log import OpenLog
from threefold.recover.plan.replay_plan import usable_snapshots
from threefold.recover.point.point_search import PointSearch
from threefold.storage.vault.manifest import Summary

_CONTROL: Final = struct.Struct("=Q8xi")  # system_identifier and state, catalog/pg_control.h
_SHUT_DOWN: Final = 1


@dataclass(frozen=True, slots=True)
class OldFolder:
    """The database of a stopped server that ``recover --reuse`` is going to replace.

    ``folders`` are the old server's. ``control`` is the content of its control file, and is empty if an earlier attempt
    has begun to replace the database.
    """

    folders: Destination
    system_identifier: int
    control: bytes = b""

    @property
    def is_intact(self) -> bool:
        """Tell whether the old database is still whole, because no attempt has begun to replace it."""
        return bool(self.control)

    @property
    def shut_down(self) -> bool:
        """Tell whether the old server was shut down cleanly as a primary, by the state in its control file."""
        return bool(_CONTROL.unpack_from(self.control)[1] == _SHUT_DOWN)

    def record(self) -> ReusedFolders:
        """Return the marker's entry that names the old server's folders for its tablespaces and WAL."""
        spaces = {str(oid): str(folder) for oid, folder in self.folders.tablespaces.items()}
        return ReusedFolders(tablespaces=spaces, wal=str(self.folders.wal or ""))

    def destination(self, planned: Destination, snapshot: Summary) -> Destination:
        """Return the ``planned`` folders of the recovery, with the old server's folders for its tablespaces and WAL.

        Raises Refused if the old database has another system identifier than the snapshot.
        """
        if self.system_identifier != snapshot.system_identifier:
            raise _refused(
                f"{planned.into} contains database system {self.system_identifier}, but the recovery point belongs to "
                f"{snapshot.system_identifier}",
                "check --into and the settings, or name a new folder",
            )
        spaces = {**planned.tablespaces, **self.folders.tablespaces}
        return replace(planned, tablespaces=spaces, wal=planned.wal or self.folders.wal)

    def lock(self) -> None:
        """Keep every server from starting on the old database, by renaming its control file.

        Raises Refused, and leaves the folder as it was, if a server has started since the folder was inspected.
        """
        refuse_running(self.folders.into)  # a running server needs its control file
        self.folders.withhold()
        try:
            _refuse_in_use(self.folders)
            self._refuse_changed()
        except Refused:
            self.folders.release()
            raise

    def _refuse_changed(self) -> None:
        """Raise Refused if the control file has changed since the inspection, which means that a server has run."""
        if _control(self.folders) != self.control:
            raise _refused(f"a server has run on {self.folders.into} meanwhile", "run the same command again")


def find_old_folder(into: Path, moved: Mapping[int, Path], *, reuse: bool) -> OldFolder | None:
    """Find the database in ``into`` that this recovery replaces, and check that it may be replaced.

    That is the existing database if ``reuse`` is set, or the one that an interrupted recovery has begun to replace.
    Returns None if there is neither. ``moved`` has the tablespaces that get a new folder. Raises BadInput or Refused.
    """
    into = into.absolute()
    try:
        marker = read_marker(into)
        if marker.is_unfinished and not was_used(into):
            return _half_replaced(into, marker, moved)
        if reuse and into.is_dir() and any(into.iterdir()):
            return _inspect(into, moved)
    except OSError as error:
        raise BadInput(f"cannot read {error.filename}: {error.strerror}", hint="check its permissions") from None
    return None


def _half_replaced(into: Path, marker: Marker, moved: Mapping[int, Path]) -> OldFolder | None:
    """Return the database that the unfinished recovery of this ``marker`` has begun to replace, if there is one."""
    reused = marker.reused
    if reused is None:
        return None
    spaces = {int(oid): Path(folder) for oid, folder in reused.tablespaces.items()}
    wal = Path(reused.wal) if reused.wal else None
    folders = Destination(into, _staying(spaces, moved), wal)
    _refuse_running_servers(folders)  # another server may use one of these folders since the last attempt
    return OldFolder(folders, marker.system_identifier)


def _staying(spaces: Mapping[int, Path], moved: Mapping[int, Path]) -> dict[int, Path]:
    """Return the old folders of the tablespaces for which ``moved`` names no other folder."""
    return {oid: folder for oid, folder in spaces.items() if moved.get(oid, folder).resolve() == folder.resolve()}


def _inspect(into: Path, moved: Mapping[int, Path]) -> OldFolder:
    """Identify the database in ``into`` and its other folders, and refuse to reuse them unless that is safe.

    Raises Refused if it is no data folder, is in use, belongs to another user, or shares a folder with another
    database.
    """
    pg_wal = into / "pg_wal"
    wal = into / pg_wal.readlink() if pg_wal.is_symlink() else None
    folders = Destination(into, _staying(links(into), moved), wal)
    major = major_of(into)
    control = _control(folders)
    if major is None or len(control) < _CONTROL.size:
        raise _refused(
            f"{into} is not a PostgreSQL data folder: its PG_VERSION or global/pg_control is missing or damaged",
            "name the stopped server's folder, or a new one",
        )
    _refuse_in_use(folders)
    for folder in (*folders.roots(), pg_wal):
        if not folder.is_dir():
            raise _refused(f"{folder} not found", "mount its disk, or create an empty folder if it is lost")
        if os.geteuid() not in {0, folder.stat().st_uid}:
            raise _refused(f"{folder} belongs to another user", "run this as that user, or as root")
    _refuse_shared(folders, major)
    _refuse_copies(folders)
    return OldFolder(folders, _CONTROL.unpack_from(control)[0], control)


def _control(folders: Destination) -> bytes:
    """Read the database's control file under its regular or its temporary name; return no bytes if it has none."""
    for path in (folders.into / "global" / "pg_control", folders.withheld_control):
        with suppress(FileNotFoundError, NotADirectoryError):
            return path.read_bytes()
    return b""


def _refuse_running_servers(folders: Destination) -> None:
    """Raise Refused if a PostgreSQL that runs on this machine uses one of these folders."""
    refuse_running(folders.into)
    for data_dir in running_folders():
        if shared := _shared(folders, data_dir):
            raise _refused(f"the PostgreSQL that is running in {data_dir} uses {min(shared)}", "name a new folder")


def _refuse_copies(folders: Destination) -> None:
    """Raise Refused if another data folder has links to the same tablespaces or WAL as this one.

    A copy of a data folder has the original's links. The search covers the neighbours of this folder, and the path at
    which its server last started.
    """
    into = folders.into.resolve()
    others: list[Path] = []
    with suppress(OSError):
        others += into.parent.iterdir()
    with suppress(OSError):
        others += map(Path, re.findall(r'"-D" "([^"]+)"', os.fsdecode((into / "postmaster.opts").read_bytes())))
    for other in others:
        if Path(os.path.realpath(other)) != into and (shared := _shared(folders, other)):
            raise _refused(
                f"the data folder {other} also uses {min(shared)}",
                "link each data folder to its own copy of it, or name a new folder",
            )


def _shared(folders: Destination, data_dir: Path) -> set[Path]:
    """Return those of these folders that the database in ``data_dir`` uses too."""
    with suppress(OSError):
        if (data_dir / "global").is_dir():
            used = (data_dir, data_dir / "pg_wal", *links(data_dir).values())
            return {root.resolve() for root in folders.roots()} & {each.resolve() for each in used}
    return set()


def _refuse_in_use(folders: Destination) -> None:
    """Raise Refused if a server uses these folders, or may be using them.

    A postmaster.pid alone counts too: this process cannot see a server in another container or on another host.
    """
    _refuse_running_servers(folders)
    if (lock := folders.into / "postmaster.pid").exists():
        raise _refused(
            f"{lock} exists, so a server may be running in another container or on another host",
            "stop that server; if it has crashed, delete this file",
        )


def _refuse_shared(folders: Destination, major: int) -> None:
    """Raise Refused if the restore would delete files of another folder or of another database.

    A restore deletes unknown files in the data folder, in pg_wal, and in each PG_* folder of a tablespace. So no
    tablespace may be inside the first two, and none may have the PG_* folder of another major version.
    """
    for outer in filter(None, (folders.into, folders.wal)):
        for inner in folders.roots():
            if inner is not outer and inner.resolve().is_relative_to(outer.resolve()):
                raise _refused(f"{inner} is inside {outer}", "move it out and correct its link, or name a new folder")
    for oid, folder in folders.tablespaces.items():
        for other in set(folder.glob("PG_*")) - set(folder.glob(f"PG_{major}_" + "[0-9]" * 9)):
            raise _refused(f"{other} is not part of this database", f"move it away, or add --tablespace {oid}=DIR")


def _refused(message: str, hint: str) -> Refused:
    """Build a refusal whose hint adds that nothing was changed."""
    return Refused(message, hint=f"{hint}; nothing was changed")


@dataclass(frozen=True, slots=True)
class _Mark:
    """A WAL record of the stopped server after which it has no commit; if the log has it, no commit is lost.

    ``wal`` is the record's bytes from the LSN ``start`` on. ``at`` is its time, if it is a commit or a PREPARE itself.
    """

    start: Lsn
    wal: bytes
    at: datetime | None = None


async def check_last_commit(into: Path, search: PointSearch, log: OpenLog, *, accept_loss: bool) -> None:
    """Check that the stores have the last commit of the stopped server in ``into``, before its database is replaced.

    Raises Refused if that cannot be shown; with ``accept_loss``, there is only a note. Raises Unavailable if the stores
    do not answer.
    """
    mark = await asyncio.to_thread(_last_mark, into / "pg_wal", log.extent.segment_size)
    if mark and await _is_stored(mark, search, log):
        return
    if mark and mark.at:
        problem = f"cannot find the last commit of {into}, from {iso(mark.at)}, in the log that can be recovered"
    else:
        problem = f"the WAL of {into} does not show that the stores have all of its saves"
    if not accept_loss:
        raise Refused(
            problem,
            hint="recover into a new folder, or add --accept-loss to destroy such saves; nothing was changed",
        )
    search.progress.note(f"{problem}; --accept-loss was given")


async def _is_stored(mark: _Mark, search: PointSearch, planned: OpenLog) -> bool:
    """Decide whether a part of the log that can be recovered has exactly the bytes of this WAL record.

    ``planned`` is the part that is open already.
    """
    end = mark.start + len(mark.wal)
    for part in sorted({each.part for each in search.snapshots}, reverse=True):
        with suppress(Damaged, NotFound):
            log = await search.open_part(planned, part)
            extent = log.extent
            # The log may lack the padding of its last record.
            if extent.start <= mark.start and end < extent.end + 8 and usable_snapshots(search.snapshots, extent):
                stored = [data async for _, _, data in log.read(mark.start, Lsn(min(end, extent.end)))]
                if mark.wal.startswith(b"".join(stored)):
                    return True
    return False


def _last_mark(pg_wal: Path, size: int) -> _Mark | None:
    """Find the WAL record that shows whether the log has all commits of the server with this ``pg_wal``.

    This is its last commit or PREPARE. If the segment with that record was recycled, it is the oldest record that is
    left. Returns None if there is no record.
    """
    oldest = None
    following = b""
    for start, data in _segments_backwards(pg_wal, size):
        wal = data + following if len(data) == size else data
        for each in timed_backwards(wal, start=start, segment_size=size):
            if each.kind in {TimedKind.COMMIT, TimedKind.PREPARE}:
                return _Mark(each.start, wal[each.start - start : each.end - start], each.at)
        first = first_boundary(wal, start=start)
        if first and (record := next(records(wal, start=start, at=first, segment_size=size), None)):
            oldest = _Mark(record.start, wal[record.start - start : record.end - start])
        following = wal[: first - start] if first else wal  # the rest of a record from the segment before
    return oldest


def _segments_backwards(pg_wal: Path, size: int) -> Iterator[tuple[Lsn, bytes]]:
    """Yield the start and the written pages of each segment file, from the newest one back to the first gap."""
    expected = None
    for path in sorted(pg_wal.glob("[0-9A-F]" * 24), reverse=True):
        number = parse_segment_name(path.name, size)[1]
        if expected in {None, number} and (data := _written_pages(path, number * size, size)):
            yield Lsn(number * size), data
            expected = number - 1


def _written_pages(path: Path, start: int, size: int) -> bytes:
    """Read those pages of a segment file that PostgreSQL has written for the segment at ``start``.

    The other pages are zeros, or have the addresses from before the file was recycled.
    """
    with path.open("rb") as file:

        def is_unused(offset: int) -> bool:
            """Decide whether the page at ``offset`` is still unwritten, which a wrong address in its header shows."""
            file.seek(offset + 8)  # xlp_pageaddr, access/xlog_internal.h
            return int.from_bytes(file.read(8), "little") != start + offset

        pages = bisect_left(range(0, size, PAGE_BYTES), True, key=is_unused)
        file.seek(0)
        return file.read(pages * PAGE_BYTES)
