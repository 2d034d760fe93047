"""Checks the room on the disk of Threefold's folder, and on those of the primary if it runs on this machine."""

from __future__ import annotations

import asyncio
import os
import socket
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Final

from threefold.health.checks.context import Context
from threefold.health.checks.store_room import REMEDY, check_stores
from threefold.kernel import local_files
from threefold.kernel.output.finding import Finding, Severity, Trait
from threefold.kernel.output.words import size
from threefold.kernel.process.daemon_thread import in_own_thread
from threefold.postgres.sql import read_only_session
from threefold.settings.opened_stores import config_of

OWN: Final = "own-disk"
PRIMARY: Final = "primary-disk"
_LOW_SHARE: Final = 0.1
_OWN_BYTES: Final = 2**30
_FULL_BYTES: Final = 20 * 10**6  # PostgreSQL needs 16 MB for a file of WAL
_MIN_INODES: Final = 1000
_FOLDERS: Final = """
SELECT CASE WHEN pg_has_role('pg_read_all_settings', 'USAGE') THEN current_setting('data_directory') END AS data,
       array(SELECT pg_tablespace_location(oid) FROM pg_tablespace) AS tablespaces,
       inet_server_addr() IS NOT DISTINCT FROM inet_client_addr() AS is_local,
       pg_size_bytes(current_setting('max_wal_size')) AS max_wal_bytes
"""


async def check_own(context: Context) -> list[Finding]:
    """Warn if the disk with the settings, or the one with the guard's records, is almost full."""
    settings = context.settings
    found = await _first_shortage(OWN, [settings.folder, settings.path(settings.system.guard_dir)], _OWN_BYTES)
    consequence = "on a full disk, Threefold can write no logs, and drills and undo fail"
    return [replace(found, remedy="free room there, or enlarge the disk", consequence=consequence)] if found else []


async def check_primary(context: Context) -> list[Finding]:
    """Warn if a disk of the primary is almost full. That can be known only on the primary's machine."""
    async with read_only_session(context.primary().dsn, timeout_s=context.timeout_s) as sql:
        (row,) = await sql.rows(_FOLDERS)
    if not (row["is_local"] and row["data"]):
        return []
    data = Path(row["data"])
    folders = [data, data / "pg_wal", *(data / each for each in row["tablespaces"] if each)]
    found = await _first_shortage(PRIMARY, folders, 2 * row["max_wal_bytes"], context.settings.folder)
    remedy = "free room there, or enlarge the disk; never delete files in pg_wal"
    return [replace(found, remedy=remedy, consequence="PostgreSQL stops when it is full")] if found else []


async def check_store_room(context: Context) -> list[Finding]:
    """Warn of each store that lacks room, and say if it is a local one on the disk of Threefold's folder."""
    own = context.settings.folder
    stores = {store.name: store for store in context.settings.store}
    findings = []
    for each in await check_stores(context.parts.stores, may_ask=not context.in_leader):
        store = stores[each.id.partition("/")[2]]
        if each.is_fault and await _is_same_disk(own / local_files.STORAGE / store.name, own):
            findings.append(on_own_disk(each))
        elif each.remedy == REMEDY and store.kind.has_keeper:
            config = config_of(context.settings, store)
            findings.append(await context.kept_on_servers.with_remedy(each, config, context.parts.clock))
        else:
            findings.append(each)
    return findings


def on_own_disk(finding: Finding) -> Finding:
    """Say that a finding is about the disk of Threefold's folder. Its cause is then that of the finding own-disk."""
    shared = finding.within(after=" (Threefold's folder is on that disk too)")
    return replace(shared, traits=(*finding.traits, Trait.ON_OWN_DISK))


async def _is_same_disk(one: Path, other: Path) -> bool:
    try:
        return await asyncio.wrap_future(in_own_thread(lambda: one.stat().st_dev == other.stat().st_dev))
    except OSError:
        return False


def shortage(disk: os.statvfs_result, wanted_bytes: int) -> str:
    """Say what a disk is short of, or return "". A small disk needs only a tenth of its size free."""
    free = disk.f_bavail * disk.f_frsize
    if free < min(wanted_bytes, _LOW_SHARE * disk.f_blocks * disk.f_frsize):
        return f"has only {size(free)} free"
    if disk.f_favail < min(_MIN_INODES, _LOW_SHARE * disk.f_files):
        return f"has room for only {disk.f_favail} more files"
    return ""


async def _first_shortage(kind: str, folders: list[Path], wanted_bytes: int, own: Path | None = None) -> Finding | None:
    """Describe the first disk that lacks room, and say if it is also that of Threefold's folder ``own``."""
    for folder in folders:
        try:  # a network disk can hang, and must not take a thread that the protection needs
            disk = await asyncio.wrap_future(in_own_thread(partial(os.statvfs, folder)))
        except OSError:  # absent, or inside a folder that only PostgreSQL may enter
            continue
        if lack := shortage(disk, wanted_bytes):
            is_full = disk.f_bavail * disk.f_frsize < _FULL_BYTES or (disk.f_files > 0 and disk.f_favail == 0)
            cause = f"the disk of {folder} on {socket.gethostname()} {lack}"
            found = Finding(kind, Severity.WARNING, cause, traits=(Trait.DISK_FULL,) if is_full else ())
            return on_own_disk(found) if own and await _is_same_disk(folder, own) else found
    return None
