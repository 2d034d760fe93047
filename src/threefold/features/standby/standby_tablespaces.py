"""Keeps a standby's tablespaces in its own folders, also those that the primary creates while it streams.

PostgreSQL replays streamed WAL before this process can rewrite it (wal/tablespace_records.py). So ``pg_tblspc``
is read-only until the promotion. The replay of CREATE TABLESPACE then fails at the link, before any table is written,
and PostgreSQL ends. Before each start, the records in ``pg_wal`` are rewritten and get their links.

``pg_tblspc`` is writable only while no server runs, or after the promotion.
"""

from __future__ import annotations

import os
import shutil
from collections.abc import Collection, Iterator
from contextlib import suppress
from itertools import count
from pathlib import Path
from typing import Final

from threefold.kernel.disk.atomic_file import sync_folder
from threefold.kernel.lsn import Lsn
from threefold.postgres.binaries import ServerAccount
from threefold.postgres.server.data_folders import links, running_folders, set_writable
from threefold.postgres.wal.layout import PAGE_BYTES, parse_segment_name
from threefold.postgres.wal.record_search import RecordType, WholeRecord, find_records, patches
from threefold.postgres.wal.tablespace_records import CREATE_TABLESPACE, DROP_TABLESPACE, location, tablespace_oid

_WINDOW_BYTES: Final = 16 * 1024 * 1024
_OVERLAP_BYTES: Final = 2 * PAGE_BYTES  # a record has a path of at most 1 kB
_PATH_AT: Final = 4  # in the main data, after the OID


def own_folder(data_dir: Path) -> Path:
    """Return the folder next to the data folder in which the standby creates the folders for its tablespaces."""
    return data_dir.with_name(f"{data_dir.name}-tablespaces")


def _new_folder(data_dir: Path, oid: int) -> Path:
    """Choose an absent or empty folder for a tablespace: ``<oid>`` in `own_folder`, or else ``<oid>-2``, and so on.

    A folder with files may belong to another server, such as an earlier standby whose data folder was renamed.
    """
    folders = (own_folder(data_dir) / (f"{oid}-{number}" if number > 1 else str(oid)) for number in count(1))
    return next(each for each in folders if not each.exists() or (each.is_dir() and not any(each.iterdir())))


def folders_for(data_dir: Path, oids: Collection[int]) -> dict[int, Path]:
    """Choose a folder for each tablespace of the snapshot that is restored into ``data_dir``, by OID.

    A folder of the existing database is used again if it is writable, and no running server uses it.
    """
    existing = links(data_dir)
    taken = _of_running_servers() if existing else set()
    usable = {
        oid: folder
        for oid, folder in existing.items()
        if os.access(folder, os.W_OK | os.X_OK) and folder.resolve() not in taken
    }
    return {oid: usable.get(oid) or _new_folder(data_dir, oid) for oid in oids}


def delete_unused(data_dir: Path, used: Collection[Path]) -> None:
    """Before a rebuild, delete the tablespace folders that the standby has created and the snapshot does not need."""
    unused = {folder for folder in links(data_dir).values() if folder.parent == own_folder(data_dir)} - set(used)
    for folder in unused - _of_running_servers() if unused else ():
        shutil.rmtree(folder, ignore_errors=True)


def _of_running_servers() -> set[Path]:
    """Return the tablespace folders of all PostgreSQL servers that are running on this machine."""
    return {folder.resolve() for data_dir in running_folders() for folder in links(data_dir).values()}


def without_files(data_dir: Path) -> dict[int, Path]:
    """Return the linked tablespace folders that have no files of PostgreSQL, by OID.

    Such a tablespace is dropped, not created yet, or on a disk that is not mounted.
    """
    return {oid: folder for oid, folder in links(data_dir).items() if not any(folder.glob("PG_*"))}


def remove_links(data_dir: Path, oids: Collection[int]) -> None:
    """Remove the links of these dropped tablespaces, which the replay could not remove from the read-only folder.

    An empty folder that the standby has created for one is removed too. ``pg_tblspc`` is writable afterwards.
    """
    set_writable(data_dir, writable=True)
    for oid, folder in links(data_dir).items():
        if oid in oids:
            (data_dir / "pg_tblspc" / str(oid)).unlink()
            if folder.parent == own_folder(data_dir):
                with suppress(OSError):
                    folder.rmdir()


def place_tablespaces(data_dir: Path, segment_size: int, owner: ServerAccount) -> tuple[Lsn, bool]:
    """Give each tablespace that the WAL in ``pg_wal`` creates a folder of the standby, and rewrite its record.

    No server may run. Returns the start of the last CREATE TABLESPACE, or 0, and whether anything was changed. A record
    that drops a tablespace needs a link, too: a snapshot that was taken meanwhile may lack the folder that earlier
    records use.
    """
    newest, changed = Lsn(0), False
    set_writable(data_dir, writable=True)
    try:
        for found, files in records_in(data_dir / "pg_wal", segment_size, (CREATE_TABLESPACE, DROP_TABLESPACE)):
            changed |= _link(data_dir, tablespace_oid(found), owner)
            if found.type == CREATE_TABLESPACE:
                newest = max(newest, found.record.start)
                changed |= _rewrite(found, files, segment_size)
    finally:
        set_writable(data_dir, writable=False)
    return newest, changed


def records_in(pg_wal: Path, size: int, types: Collection[RecordType]) -> Iterator[tuple[WholeRecord, dict[int, Path]]]:
    """Search all segment files in ``pg_wal`` for WAL records of these types.

    Each record is yielded with the files that may hold its bytes: those of its segment and of the next one, by number.
    """
    names = {parse_segment_name(path.name, size): path for path in sorted(pg_wal.glob("[0-9A-F]" * 24))}
    newest = {number: path for (_, number), path in names.items()}
    for (timeline, number), path in names.items():
        following = names.get((timeline, number + 1)) or newest.get(number + 1)
        files = {number: path} | ({number + 1: following} if following else {})
        for offset in range(0, size, _WINDOW_BYTES):
            wal, start = _read(path, offset, _WINDOW_BYTES + _OVERLAP_BYTES), number * size + offset
            if following and offset + len(wal) == size:
                wal += _read(following, 0, _OVERLAP_BYTES)
            for found in find_records(wal, types, start=start, segment_size=size):
                if found.record.start < start + min(_WINDOW_BYTES, size):
                    yield found, files


def _read(path: Path, offset: int, length: int) -> bytes:
    """Read up to ``length`` bytes of a file, from ``offset`` on."""
    with path.open("rb") as file:
        file.seek(offset)
        return file.read(length)


def _link(data_dir: Path, oid: int, owner: ServerAccount) -> bool:
    """Create a folder for a tablespace and its link in ``pg_tblspc``; return False if the link exists already."""
    link, parent = data_dir / "pg_tblspc" / str(oid), own_folder(data_dir)
    if os.path.lexists(link):
        return False
    folder = _new_folder(data_dir, oid)
    if not parent.exists():
        parent.mkdir()
        parent.chmod(0o755)
    folder.mkdir(mode=0o700, exist_ok=True)
    if os.geteuid() == 0:
        os.chown(folder, owner.uid, owner.gid)
    link.symlink_to(folder)
    for changed in (parent.parent, parent, link.parent):
        sync_folder(changed)
    return True


def _rewrite(create: WholeRecord, files: dict[int, Path], size: int) -> bool:
    """Empty the path of a CREATE TABLESPACE record in its segment files, so that the replay uses the standby's link.

    Returns False if the record is rewritten already, or has no path.
    """
    if is_rewritten(create) or not location(create):
        return False
    for at, data in patches(create.record, _other_form(create), size):
        with files[at // size].open("r+b", buffering=0) as file:
            os.pwrite(file.fileno(), data, at % size)
            os.fsync(file.fileno())
    return True


def is_rewritten(create: WholeRecord) -> bool:
    """Decide whether a CREATE TABLESPACE record was rewritten, which a zero as the first byte of its path shows."""
    return bool(location(create)) and create.data[_PATH_AT] == 0


def _other_form(create: WholeRecord) -> bytes:
    """Return the bytes of a CREATE TABLESPACE record as rewritten if it is the original, and the reverse."""
    data = create.data
    return create.with_data(data[:_PATH_AT] + (b"/" if is_rewritten(create) else b"\0") + data[_PATH_AT + 1 :])


def with_forms(data: bytes, at: int, creates: Collection[WholeRecord], size: int, *, original: bool = False) -> bytes:
    """Return WAL in which each of these CREATE TABLESPACE records has the same form as in ``creates``.

    Such a record has two forms: the primary's original, and the rewritten one. With ``original``, each gets the
    primary's form instead. ``data`` is the WAL from ``at`` on, and may have only a part of a record. Bytes that match
    neither form stay as they are.
    """
    result = bytearray(data)
    for create in filter(location, creates):
        wanted, other = create.raw, _other_form(create)
        if original and is_rewritten(create):
            wanted, other = other, wanted
        for (start, new), (_, old) in zip(*(patches(create.record, raw, size) for raw in (wanted, other)), strict=True):
            low, high = max(start, at), min(start + len(new), at + len(data))
            if low < high and result[low - at : high - at] == old[low - start : high - start]:
                result[low - at : high - at] = new[low - start : high - start]
    return bytes(result)


class NewTablespaces:
    """Watches consecutive pieces of the log for a CREATE TABLESPACE that begins after the position ``after``."""

    def __init__(self, after: int, segment_size: int) -> None:
        self._after = after
        self._size = segment_size
        self._tail = b""

    def completed_by(self, at: int, data: bytes) -> bool:
        """Take the next piece of the log, at the LSN ``at``; return whether it completes a new CREATE TABLESPACE."""
        if at + len(data) + PAGE_BYTES < self._after:
            return False
        wal = (self._tail or bytes(at % PAGE_BYTES)) + data
        start = at + len(data) - len(wal)
        self._tail = wal[max(len(wal) // PAGE_BYTES - 1, 0) * PAGE_BYTES :]
        found = find_records(wal, (CREATE_TABLESPACE,), start=start, segment_size=self._size)
        return any(each.record.start > self._after for each in found)
