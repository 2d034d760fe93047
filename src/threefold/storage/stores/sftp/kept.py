"""Asks a server with threefold-sftp (sftp_program.py) what it keeps, and reads the versions of its objects."""

from __future__ import annotations

import asyncio
import json
import shlex
import struct
from collections import defaultdict
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, replace
from datetime import UTC, datetime, timedelta
from functools import partial
from typing import Any, Final, NamedTuple

from threefold.kernel.clock import Clock
from threefold.kernel.errors import ThreefoldError, Unavailable
from threefold.storage.stores.address import StoreConfig, server_address
from threefold.storage.stores.bucket_versions import NoVersions
from threefold.storage.stores.keeping import Keeping
from threefold.storage.stores.object_version import History, ObjectVersion
from threefold.storage.stores.sftp import packets
from threefold.storage.stores.sftp.object_reader import read_range
from threefold.storage.stores.sftp.packets import CHUNK_BYTES, Status
from threefold.storage.stores.sftp.remote_folder import RemoteFolder, is_part_of_key
from threefold.storage.stores.sftp.sftp_failures import INVALID, SftpFailure, require
from threefold.storage.stores.sftp.sftp_program import VERSION
from threefold.storage.stores.sftp.sftp_session import Exchange
from threefold.storage.stores.sftp.ssh_connection import SshLink, acquire_link
from threefold.storage.stores.sftp.ssh_login import login_of

_INSTALL_HINT: Final = "install threefold-sftp on its server (docs/howto/survive-an-attack.md)"
_FLOOD_HINT: Final = "if an attacker has added them, give an earlier time with --as-of"
_PLAIN: Final = "is a plain SFTP server, which keeps nothing that its key deletes"
_OUTDATED: Final = "runs an earlier version of threefold-sftp, which needs an update"
_PRINT_PROGRAM: Final = "threefold storage sftp-program > threefold-sftp"
_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)
_MICROSECOND: Final = timedelta(microseconds=1)
_MAX_PARTS: Final = 16  # of a history, in one round trip
_MAX_VERSIONS: Final = 5_000_000  # of one listing, which is held in memory


@dataclass(frozen=True, slots=True, kw_only=True)
class SftpProgramStatus:
    """What threefold-sftp says about itself, with the times of its server's clock.

    The kept bytes and files are those of this store, as far as the server can count them in a second. The other fields
    cover all stores of the same user.
    """

    version: int
    period: timedelta
    is_held: bool  # a person has stopped the expiry
    is_forced: bool  # it runs as a forced command, so the key has no shell
    now: datetime
    clock_offset: timedelta  # by how much its clock is ahead of this machine's; negative if it is behind
    complete_since: datetime  # the later of the installation and the newest removal that has expired
    kept_bytes: int
    kept_files: int
    free_bytes: int
    free_inodes: int | None  # None if the disk has no limit
    removals: tuple[tuple[datetime, int], ...]  # the start of each hour with removed objects, and their number
    refusals: tuple[tuple[datetime, int], ...]  # each hour's first refused change of an object, and their number


class _Row(NamedTuple):
    """A version as the server lists it. The times are in nanoseconds."""

    key: str
    id: str
    size: int
    arrived: int
    removed: int | None


async def keeping_of_server(config: StoreConfig, clock: Clock) -> Keeping:
    """Ask an SFTP server whether it keeps what this key deletes. The store's folder needs no marker yet."""
    versions = KeptVersions(config, clock)
    try:
        status = await versions.status()
    except NoVersions:
        return Keeping(store=config.name, keeps=False, why=_PLAIN, hint=_INSTALL_HINT)
    except ThreefoldError as error:
        why = error.message.removeprefix(f"{config.name} ")
        return Keeping(store=config.name, keeps=None, answered=False, why=why, hint=error.hint or "")
    finally:
        await versions.close()
    if not status.is_forced:
        why = "runs threefold-sftp, but not as a forced command, so its key may have a shell"
        return Keeping(store=config.name, keeps=False, kept_bytes=status.kept_bytes, why=why, hint=_INSTALL_HINT)
    keeping = Keeping(
        store=config.name,
        keeps=True,
        period=status.period,
        expires=not status.is_held,
        complete_since=status.complete_since,
        kept_bytes=status.kept_bytes,
    )
    return keeping if status.version >= VERSION else replace(keeping, why=_OUTDATED, hint=_update_hint(config))


def _update_hint(config: StoreConfig) -> str:
    address = server_address(config.name, config.url)
    install = shlex.join(["sudo", "python3", "threefold-sftp", "install", address.user])
    return f"run `{_PRINT_PROGRAM}`, copy that file to {address.host}, and run `{install}` there"


async def seconds_ahead_of_server(config: StoreConfig, clock: Clock) -> float | None:
    """Return by how much ``clock`` is ahead of the server's, or None if that is plain or does not answer."""
    versions = KeptVersions(config, clock)
    try:
        return -(await versions.status()).clock_offset.total_seconds()
    except ThreefoldError:
        return None
    finally:
        await versions.close()


class KeptVersions:
    """The live and the kept objects of one store. Each method raises Unavailable, and for a plain server NoVersions."""

    def __init__(self, config: StoreConfig, clock: Clock) -> None:
        """Set up the reader without connecting."""
        self.name = config.name
        self._config = config
        self._clock = clock
        self._link: SshLink | None = None

    async def status(self) -> SftpProgramStatus:
        """Return the server's account of itself."""
        async with self._exchange(is_bulk=False) as (exchange, folder):
            asked = self._clock.now()  # the server reads its clock first, and then counts for up to a second
            reply = await exchange.ask(packets.kept_status(folder.root, _nanoseconds(asked)))
            return _status_from(json.loads(require(reply, "say what it keeps").value()), asked)

    async def histories(
        self,
        prefix: str = "",
        *,
        after: str = "",
        arrived_before: datetime | None = None,
        removed_after: datetime | None = None,
    ) -> list[History]:
        """Return the history of each object below the folder ``prefix`` whose key follows ``after``, sorted by key.

        The server omits the versions that have arrived at or after ``arrived_before``, and those that were removed
        before ``removed_after``. Beacons and probes have no history.
        """
        query: dict[str, str | int] = {"after": after, "now": _nanoseconds(self._clock.now())}
        if arrived_before:
            query["arrived_before"] = _nanoseconds(arrived_before)
        if removed_after:
            query["removed_after"] = _nanoseconds(removed_after)

        by_key: dict[str, list[_Row]] = defaultdict(list)
        async with self._exchange(is_bulk=True) as (exchange, folder):
            opened = await exchange.ask(packets.open_history(folder.root, prefix.strip("/"), json.dumps(query)))
            if opened.is_missing:
                raise folder.unmarked()
            async for row in _rows(exchange, require(opened, "list its versions").value()):
                if all(map(is_part_of_key, row.key.split("/"))):
                    by_key[row.key].append(row)
            return [_history_from(by_key[key]) for key in sorted(by_key)]

    async def read(self, version: ObjectVersion, *, start: int = 0, length: int | None = None) -> bytes:
        """Read a version, or up to ``length`` bytes from ``start``. It may have been removed since it was listed."""
        end = max(start, version.size if length is None else min(version.size, start + length))
        async with self._exchange(is_bulk=end - start > CHUNK_BYTES) as (exchange, folder):
            request = partial(packets.read_version, folder.path(version.key), version.id)
            body = await read_range(exchange, request, start, end)
            if start + len(body) != end:
                raise SftpFailure("sent an incomplete response")
            return body

    async def close(self) -> None:
        """Release the connection, which the stores of this process share."""
        link = self._link
        self._link = None
        if link and link.loop is asyncio.get_running_loop():
            await link.release()

    @asynccontextmanager
    async def _exchange(self, *, is_bulk: bool) -> AsyncIterator[tuple[Exchange, RemoteFolder]]:
        """Provide the means for one operation, and raise its failures as Unavailable."""
        if self._link is None or self._link.loop is not asyncio.get_running_loop():
            self._link = acquire_link(login_of(self._config), self._clock)
        try:
            session = await self._link.session(is_bulk=is_bulk)
            if packets.KEPT_STATUS not in session.extensions:
                raise NoVersions(f"{self.name} {_PLAIN}", hint=_INSTALL_HINT)
            async with session.places:
                with Exchange(session) as exchange:
                    yield exchange, RemoteFolder(server_address(self.name, self._config.url).folder)
        except SftpFailure as failure:
            answer = failure.answer(self.name)
            raise Unavailable(answer.reason, hint=answer.hint) from None
        except (struct.error, ValueError, TypeError, LookupError, AttributeError, OverflowError):
            raise Unavailable(f"{self.name} {INVALID}") from None


async def _rows(exchange: Exchange, handle: bytes) -> AsyncIterator[_Row]:
    """Read an open history to its end."""
    count = 2
    listed = 0
    while True:
        for reply in await exchange.in_order(*[packets.next_versions(handle)] * count):
            if reply.status == Status.EOF:
                return
            for fields in json.loads(require(reply, "list its versions").value()):
                listed += 1
                if listed > _MAX_VERSIONS:
                    raise SftpFailure(f"lists more than {_MAX_VERSIONS:,} versions", _FLOOD_HINT)
                yield _Row(*fields)
        count = min(2 * count, _MAX_PARTS)


def _history_from(rows: list[_Row]) -> History:
    """Order the versions of one key, and put a marker after each removed one.

    A version is listed twice if it was removed during the listing, or if a power cut has interrupted its removal. Its
    last removal counts, and none if it is live.
    """
    by_arrival: dict[int, _Row] = {}
    last_removal: dict[int, int] = {}
    for row in sorted(rows, key=lambda row: (row.removed is None, row.removed)):
        by_arrival[row.arrived] = row
        if row.removed is not None:
            last_removal[row.arrived] = row.removed
    ordered = sorted(by_arrival.values(), key=lambda row: row.arrived)

    history = []
    for row in ordered:
        is_last = row is ordered[-1]
        is_live = row.removed is None and (is_last or row.arrived not in last_removal)
        history.append(ObjectVersion(row.key, row.id, _time(row.arrived), row.size, is_current=is_live and is_last))
        if not is_live:
            at = _time(max(row.arrived, last_removal[row.arrived]))
            history.append(ObjectVersion(row.key, f"{row.id}/removed", at, is_marker=True, is_current=is_last))
    return tuple(history)


def _status_from(fields: dict[str, Any], asked: datetime) -> SftpProgramStatus:
    hours = sorted((int(start), counts) for start, counts in fields["hours"].items())
    return SftpProgramStatus(
        version=fields["version"],
        period=fields["period"] // 1000 * _MICROSECOND,
        is_held=fields["held"],
        is_forced=fields["forced"],
        now=_time(fields["now"]),
        clock_offset=_time(fields["now"]) - asked,
        complete_since=_time(fields["complete_since"]),
        kept_bytes=fields["kept_bytes"],
        kept_files=fields["kept_files"],
        free_bytes=fields["free_bytes"],
        free_inodes=fields["free_inodes"],
        removals=tuple((_time(start), counts["removed"]) for start, counts in hours if counts["removed"]),
        refusals=tuple((_time(counts["first_refusal"]), counts["refused"]) for _, counts in hours if counts["refused"]),
    )


def _time(nanoseconds: int) -> datetime:
    return _EPOCH + nanoseconds // 1000 * _MICROSECOND


def _nanoseconds(at: datetime) -> int:
    return (at - _EPOCH) // _MICROSECOND * 1000
