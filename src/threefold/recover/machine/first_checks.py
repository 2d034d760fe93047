"""Checks a recovery's folder, user and addresses before it reads from the stores.

The addresses and sockets are bound once, to prove that PostgreSQL will be able to listen.
"""

from __future__ import annotations

import errno
import os
import socket
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from datetime import datetime
from pathlib import Path
from typing import Final

from threefold.kernel.disk.file_lock import try_lock
from threefold.kernel.errors import BadInput, Refused
from threefold.kernel.lsn import Lsn
from threefold.kernel.output.sql_text import setting_list
from threefold.postgres.binaries import ServerAccount, account
from threefold.postgres.wal.layout import parse_segment_name
from threefold.postgres.wal.timed_records import TimedKind, timed_records
from threefold.recover.folder.destination import Destination, existing_parent
from threefold.recover.folder.marker import read_marker, write_marker
from threefold.recover.folder.reservation import is_reserved
from threefold.recover.machine.clusters import cluster_on

_WILDCARDS: Final = {"*": ("0.0.0.0", "::")}  # noqa: S104 - as in PostgreSQL's setting
_UNPRIVILEGED_PORT_FILE: Final = Path("/proc/sys/net/ipv4/ip_unprivileged_port_start")


def check_addresses(settings: Mapping[str, str], account: ServerAccount) -> None:
    """Raise BadInput if a PostgreSQL that runs as ``account`` could not listen as its settings say.

    ``settings`` has port, listen_addresses and unix_socket_directories, written as in PostgreSQL. It is enough if this
    machine has one of the addresses.
    """
    port = settings["port"]
    if not (port.isascii() and port.isdecimal() and 1 <= int(port) <= 65535):
        raise BadInput(f"not a port: {port}", hint="choose one from 1024 to 65535 with --port")
    addresses = setting_list(settings.get("listen_addresses", ""))
    if addresses and int(port) < _first_unprivileged() and account.uid != 0:
        raise BadInput(
            f"port {port} is reserved: the user {account.name}, which runs PostgreSQL, may not listen there",
            hint=f"choose a port from {_first_unprivileged()} on with --port",
        )
    missing = [each for each in addresses if not _can_listen(each, int(port))]
    if addresses and len(missing) == len(addresses):
        raise BadInput(
            f"this machine does not have the address {', '.join(missing)}",
            hint="name one that it has with --set listen_addresses=",
            option="--set",
        )
    for folder in setting_list(settings.get("unix_socket_directories", "")):
        _check_socket(Path(folder), port)


def _port_hint(port: str) -> str:
    """Return the hint for a port that is in use; if a cluster of Debian has it, with the command that stops it."""
    if cluster := cluster_on(port):
        return (
            f"{cluster} has this port. Choose another one with --port, or stop that cluster and keep it from starting "
            f"at boot, which deletes nothing:  {cluster.retire_command}"
        )
    return "choose another one with --port, or stop the program that uses it"


def _first_unprivileged() -> int:
    """Return the lowest port on which a user other than root may listen."""
    try:
        return int(_UNPRIVILEGED_PORT_FILE.read_text())
    except (OSError, ValueError):
        return 1024


def _can_listen(address: str, port: int) -> bool:
    """Decide whether a server can listen on this entry of listen_addresses, by binding the port there briefly.

    Returns False if this machine does not have the address. Raises BadInput if another program listens there.
    """
    found = False
    for each in _WILDCARDS.get(address, (address,)):
        try:
            places = socket.getaddrinfo(each, port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE)
        except OSError:
            continue
        for family, kind, protocol, _, place in places:
            found = _bind(family, kind, protocol, place, port) or found
    return found


def _bind(family: int, kind: int, protocol: int, place: tuple[str | int, ...] | tuple[int, bytes], port: int) -> bool:
    """Try to bind one resolved address as PostgreSQL would, and return whether that works.

    Raises BadInput if the port is in use there.
    """
    try:
        with socket.socket(family, kind, protocol) as probe:
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)  # as PostgreSQL does
            if family == socket.AF_INET6:
                probe.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
            probe.bind(place)
    except OSError as error:
        if error.errno == errno.EADDRINUSE:
            raise BadInput(f"port {port} is in use on {place[0]!s}", hint=_port_hint(str(port))) from None
        return False
    return True


def _check_socket(folder: Path, port: str) -> None:
    """Raise BadInput if a server listens on PostgreSQL's Unix socket for this port in the folder.

    A stale socket file is no obstacle, because PostgreSQL replaces it by itself.
    """
    path = folder / f".s.PGSQL.{port}"
    with socket.socket(socket.AF_UNIX) as probe:
        probe.settimeout(1)
        try:
            probe.connect(str(path))
        except TimeoutError:
            pass  # a server with a full queue
        except OSError:
            return
    raise BadInput(f"port {port} is in use: a PostgreSQL server listens on {path}", hint=_port_hint(port))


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


def check_access(destination: Destination, user: ServerAccount) -> None:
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


def inaccessible_parent(user: ServerAccount, into: Path) -> Path | None:
    """Find the first parent folder of ``into`` that ``user`` may not traverse.

    Returns None if there is none, or if this process has the same rights as that user.
    """
    if not user.popen():
        return None
    above = existing_parent(into.absolute().parent).resolve()
    for folder in reversed((above, *above.parents)):
        found = folder.stat()
        bit = 0o100 if found.st_uid == user.uid else 0o010 if found.st_gid == user.gid else 0o001
        if not found.st_mode & bit:
            return folder
    return None
