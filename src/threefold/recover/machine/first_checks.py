"""Checks a recovery's folder, user and addresses before it reads from the stores."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from datetime import datetime
from pathlib import Path

from threefold.kernel.disk.file_lock import try_lock
from threefold.kernel.errors import BadInput, Refused
from threefold.kernel.lsn import Lsn
from threefold.postgres.binaries import Account, account
from threefold.postgres.wal.layout import parse_segment_name
from threefold.postgres.wal.timed_records import TimedKind, timed_records
from threefold.recover.folder.destination import Destination, existing_parent
from threefold.recover.folder.marker import read_marker, write_marker
from threefold.recover.folder.reservation import is_reserved
from threefold.recover.machine.addresses import check_addresses


@contextmanager
def sole_recovery(into: Path) -> Iterator[Callable[[], None]]:
    """Keep other recoveries out of the folder during the block, and raise Refused if one is running there.

    A second recovery would delete the WAL that the first has fetched. A folder that does not exist yet cannot be
    locked, so this yields a function that locks it later.
    """
    held: list[int] = []

    def lock() -> None:
        """Lock the folder if it exists, or raise Refused if another recovery has the lock."""
        with suppress(OSError):  # a new folder, or a file system without such locks
            if not held:
                held.append(os.open(into, os.O_RDONLY | os.O_DIRECTORY))
                stack.callback(os.close, held[0])
            if not try_lock(held[0]):
                raise Refused(f"another recovery is running in {into}", hint="wait for it, or stop it")

    with ExitStack() as stack:
        lock()
        yield lock


def check_first(
    into: Path, listening: Mapping[str, str] | None, run_as: str | None = None, *, checked: bool = False
) -> None:
    """Check the target folder, the user and the addresses of a recovery, before anything is read from the stores.

    ``listening`` has the port and the addresses of the server to start, or is None if none is started. ``checked`` says
    that the folder has a database that may be replaced. Raises BadInput or Refused.
    """
    if not checked and Destination(into.absolute(), {}, reusable=True).check() and was_used(into):
        raise Refused(
            f"a server has run on {into} since its recovery was interrupted, and may have newer changes",
            hint="use it as it is, or delete it and its tablespaces and recover again; nothing was changed",
        )
    if listening is None:
        return
    user = account(run_as)
    check_access(Destination(into.absolute(), {}), user)
    check_addresses(listening, user)


def check_access(destination: Destination, user: Account) -> None:
    """Raise BadInput if ``user``, which runs PostgreSQL, could not reach one of the destination's folders."""
    for root in destination.roots():
        if closed := inaccessible_parent(user, root):
            raise BadInput(
                f"the user {user.name}, which runs PostgreSQL, has no access to {closed}",
                hint=f"name another folder{' with --into' if root == destination.into else ''}, or allow access: "
                f"chmod o+x {closed}",
            )


def was_used(into: Path) -> bool:
    """Decide whether the server of an unfinished recovery has committed a transaction since its replay.

    That server outlives a killed `threefold recover`, and its folder must then not be restored again. The answer is
    also yes if the WAL at the end of the replay is gone.
    """
    if is_reserved(into):
        return False
    marker = read_marker(into)
    if marker.replay_end is None:  # Without this field, only the folder of an earlier release has a control file.
        started = (into / "global" / "pg_control").exists() and not (into / "backup_label").exists()
        return started and marker.wal is None and not (into / "recovery.signal").exists()
    end = marker.replay_end
    size = marker.segment_size
    starts = {path: parse_segment_name(path.name, size)[1] * size for path in (into / "pg_wal").glob("[0-9A-F]" * 24)}
    return all(start > end for start in starts.values()) or any(
        each.kind is TimedKind.COMMIT and each.start >= end
        for path, start in starts.items()
        if start + size > end
        for each in timed_records(path.read_bytes(), start=Lsn(start), segment_size=size)
    )


def keep_used_database(into: Path, target: str, now: datetime) -> None:
    """Mark an interrupted recovery as finished if its server has committed transactions since.

    The repeated command then keeps the database, and restores only the application's files. This applies only if the
    interrupted recovery had the same ``target``, and was to restore files.
    """
    with suppress(OSError):  # the recovery's own checks report the error
        marker = read_marker(into)
        files = marker.files_if_used
        if marker.is_unfinished and files and files.target == target and was_used(into):
            marker.files = files
            marker.files_if_used = None
            write_marker(into, marker.finished_copy(now))


def inaccessible_parent(user: Account, into: Path) -> Path | None:
    """Find the first parent folder of ``into`` that ``user`` may not traverse.

    Returns None if there is none, or if this process is not root.
    """
    if os.geteuid() != 0:
        return None
    above = existing_parent(into.absolute().parent).resolve()
    for folder in reversed((above, *above.parents)):
        found = folder.stat()
        bit = 0o100 if found.st_uid == user.uid else 0o010 if found.st_gid == user.gid else 0o001
        if not found.st_mode & bit:
            return folder
    return None
