"""Helpers for the tests of snapshots and recovery: stores with faults, a log that reads from a folder, and recovery."""

from __future__ import annotations

import os
import shutil
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import psycopg

from tests.support.ports import free_port
from tests.support.postgres.cluster import SUPERUSER, Cluster, folder
from tests.support.storage.memory import MemoryStore
from tests.support.waiting import delay
from threefold.kernel.clock import Clock, SystemClock
from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.lsn import Lsn
from threefold.kernel.output.progress import NoProgress
from threefold.postgres.binaries import find_binaries
from threefold.postgres.replication.connection import ReplicationLink
from threefold.postgres.wal.layout import segment_name
from threefold.postgres.wal.timeline import parse_history
from threefold.protect.snapshot.parent import Incremental
from threefold.protect.snapshot.server_configuration import record_server
from threefold.protect.snapshot.take_snapshot import SnapshotInfo, take_snapshot
from threefold.recover.plan.recovery_log import LogOpener, OpenLog
from threefold.recover.plan.targets import Target
from threefold.recover.recovery import recover
from threefold.recover.request import RecoveryRequest, RecoveryResult, StartOptions
from threefold.storage.quorum.history import EarlierPart
from threefold.storage.stores.store import ABSENT, CreateResult, Gone, ListedObject, ObjectStore, Page, Unknown
from threefold.storage.vault.chunk_store import Vault
from threefold.storage.vault.presence import Presence

CLOCK = SystemClock()
KEYRING = Keyring(bytes(range(32)))


class RecordedProgress(NoProgress):
    def __init__(self) -> None:
        self.output: list[str] = []

    def note(self, text: str) -> None:
        self.output.append(text)


class FaultyStore(MemoryStore):
    """A store that is unavailable, slow, or fails after a number of reads. It then returns Unknown, like a real one."""

    def __init__(self, name: str) -> None:
        super().__init__(name)
        self.down = False
        self.refused = 0  # calls of `create`
        self.delay = 0.0
        self.reads_left: int | None = None

    async def create(self, key: str, body: bytes) -> CreateResult | Unknown:
        await delay(self.delay)
        self.refused += self.down
        return Unknown("down") if self.down else await super().create(key, body)

    async def read(self, key: str, *, start: int = 0, length: int | None = None) -> bytes | Gone | Unknown:
        await delay(self.delay)
        if self.reads_left is not None:
            self.reads_left -= 1
            self.down = self.down or self.reads_left < 0
        return Unknown("down") if self.down else await super().read(key, start=start, length=length)

    async def list(self, prefix: str, *, after: str = "", limit: int = 1000) -> Page | Unknown:
        return Unknown("down") if self.down else await super().list(prefix, after=after, limit=limit)


class FolderStore:
    """Stores objects as files, so that another process can continue after a kill. It has a delay, but no retries."""

    def __init__(self, folder: Path, delay: float = 0.0) -> None:
        self.folder = folder
        self.name = folder.name
        self.delay = delay

    async def create(self, key: str, body: bytes) -> CreateResult | Unknown:
        path = self.folder / key
        path.parent.mkdir(parents=True, exist_ok=True)
        try:
            with path.open("xb") as file:
                file.write(body)
        except FileExistsError:
            return CreateResult.EXISTS
        return CreateResult.CREATED

    async def write(self, key: str, body: bytes) -> None | Unknown:
        raise NotImplementedError

    async def read(self, key: str, *, start: int = 0, length: int | None = None) -> bytes | Gone | Unknown:
        await delay(self.delay)
        try:
            with (self.folder / key).open("rb") as file:
                file.seek(start)
                return file.read(-1 if length is None else length)
        except FileNotFoundError:
            return ABSENT

    async def list(self, prefix: str, *, after: str = "", limit: int = 1000) -> Page | Unknown:
        keys = sorted(str(path.relative_to(self.folder)) for path in (self.folder / prefix).glob("*"))
        keys = [key for key in keys if key > after]
        return Page(tuple(ListedObject(key, (self.folder / key).stat().st_size) for key in keys), last=True)

    async def delete(self, keys: Sequence[str]) -> None | Unknown:
        raise NotImplementedError

    async def close(self) -> None:
        return


def three_stores() -> dict[str, FaultyStore]:
    return {name: FaultyStore(name) for name in ("S1", "S2", "S3")}


@dataclass
class FileLog:
    """A log that reads from the pg_wal folders of clusters, with the interface of quorum/recovery_reader.py."""

    folders: tuple[Path, ...]
    system_identifier: int
    timeline: int
    start: Lsn
    end: Lsn
    segment_size: int = 16 * 2**20
    notes: Sequence[str] = ()
    part: int = 0
    earlier: Sequence[EarlierPart] = ()

    @property
    def extent(self) -> FileLog:
        return self

    @property
    def history_files(self) -> Mapping[int, bytes]:
        return {int(path.stem, 16): path.read_bytes() for each in self.folders for path in each.glob("*.history")}

    async def read(self, start: Lsn, end: Lsn, *, may_stop: bool = False) -> AsyncIterator[tuple[int, Lsn, bytes]]:
        history = parse_history(self.timeline, self.history_files.get(self.timeline))
        at = int(start)
        while at < end:
            switch = next((each for each in history.switches if at < each.at), None)
            timeline = switch.timeline if switch else self.timeline
            stop = min(
                end, at - at % self.segment_size + self.segment_size, switch.at if switch else end, at + 3_000_000
            )
            segment = at // self.segment_size
            names = [segment_name(tl, segment, self.segment_size) for tl in range(self.timeline, timeline - 1, -1)]
            path = next(each / name for name in names for each in self.folders if (each / name).exists())
            with path.open("rb") as file:
                file.seek(at % self.segment_size)
                yield timeline, Lsn(at), file.read(stop - at)
            at = stop

    def opens(self) -> LogOpener:
        async def open_log(
            stores: Mapping[str, ObjectStore],
            keyring: Keyring,
            clock: Clock,
            note: Callable[[str], None],
            *,
            part: int | None = None,
        ) -> OpenLog:
            return self

        return open_log


async def read_file_log(primary: Cluster, *, segment_size: int = 16 * 2**20) -> FileLog:
    ((end, timeline, system),) = await primary.sql(
        "SELECT pg_current_wal_flush_lsn()::text, (SELECT timeline_id FROM pg_control_checkpoint()),"
        " (SELECT system_identifier FROM pg_control_system())"
    )
    return FileLog((primary.server.data_dir / "pg_wal",), system, timeline, Lsn(0), Lsn.parse(end), segment_size)


class WholeLog:
    """A complete `FileLog`, which is never pruned."""

    def needs(self, key: str) -> bool:
        return False

    async def presence(self, *, enough: int) -> Mapping[str, Presence]:
        return {}


async def whole_log(start: Lsn, stop: Lsn) -> WholeLog:
    return WholeLog()


async def snapshot(
    primary: Cluster,
    stores: Mapping[str, ObjectStore],
    *,
    clock: Clock = CLOCK,
    part: int = 0,
    keyring: Keyring = KEYRING,
) -> SnapshotInfo:
    async def settled(lsn: Lsn) -> int:
        return part

    vault = Vault(stores, keyring, CLOCK)
    async with await ReplicationLink.connect(primary.dsn(), application_name="snapshot") as link:
        return await take_snapshot(
            link,
            vault,
            settled=settled,
            needed_log=whole_log,
            clock=clock,
            progress=NoProgress(),
            server=partial(record_server, primary.dsn()),
            incremental=Incremental(primary.dsn(), part),
            dsn=primary.dsn(),
        )


@asynccontextmanager
async def recover_server(
    stores: Mapping[str, ObjectStore],
    log: FileLog,
    target: Target,
    *,
    into: Path | None = None,
    major: int = 18,
    progress: NoProgress | None = None,
    **more: object,
) -> AsyncIterator[tuple[RecoveryResult, Callable[..., object]]]:
    home = folder("tf-recover-")
    serving = StartOptions(find_binaries, free_port(), settings={"fsync": "off", "shared_buffers": "16MB"})
    recovery = None
    try:
        request = RecoveryRequest(target, into or home / "data", start=serving, **more)
        recovery = await recover(
            request,
            stores=stores,
            keyring=KEYRING,
            clock=CLOCK,
            progress=progress or NoProgress(),
            open_log=log.opens(),
        )

        async def sql(query: str, dbname: str = "postgres") -> list[tuple[object, ...]]:
            dsn = f"host=127.0.0.1 port={serving.port} user={SUPERUSER} password=s3cret-of-tests dbname={dbname}"
            async with await psycopg.AsyncConnection.connect(dsn, autocommit=True) as connection:
                cursor = await connection.execute(query)
                return await cursor.fetchall() if cursor.description else []

        yield recovery, sql
    finally:
        if recovery and recovery.server:
            await recovery.server.stop("immediate")
        shutil.rmtree(home, ignore_errors=True)


async def fill_table(primary: Cluster, rows: int = 2000) -> None:
    await primary.sql("CREATE TABLE IF NOT EXISTS customer (id serial PRIMARY KEY, name text, note text)")
    await primary.sql(
        f"INSERT INTO customer (name, note) SELECT 'c' || i, repeat(md5(i::text), 8) FROM generate_series(1, {rows}) i"
    )


COUNT = "SELECT count(*), sum(hashtext(name || note)) FROM customer"


async def new_tablespace(primary: Cluster, name: str) -> int:
    """Creates a tablespace in the cluster's folder, with the table in_NAME of 100 rows. Returns its OID."""
    volume, owner = primary.folder / name, primary.server.account
    volume.mkdir(mode=0o700)
    os.chown(volume, owner.uid, owner.gid)
    await primary.sql(f"CREATE TABLESPACE {name} LOCATION '{volume}'")
    await primary.sql(f"CREATE TABLE in_{name} TABLESPACE {name} AS SELECT generate_series(1, 100) AS id")
    return (await primary.sql("SELECT oid FROM pg_tablespace WHERE spcname = %s", [name]))[0][0]
