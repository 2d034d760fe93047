"""WAL that cannot be streamed is written from the log to the standby's pg_wal, even if processes are killed."""

from __future__ import annotations

import asyncio
import os
import shutil
import signal
import struct
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.postgres.cluster import BOTH, cluster, folder
from tests.support.sites.protect_process import Process, Site, site, until
from tests.support.sites.warm_standby import (
    fence_log,
    flushed_lsn,
    query_standby,
    running_standby,
    standby_manager,
    wait_for_replay,
)
from threefold.features.standby.log_feeder import ForeignCopy, PgWal, WalWriter
from threefold.features.standby.standby_tablespaces import NewTablespaces, place_tablespaces
from threefold.features.standby.warm_standby import Standby
from threefold.kernel.lsn import Lsn
from threefold.postgres.binaries import account
from threefold.postgres.server.data_folders import links, set_writable
from threefold.postgres.wal.layout import PAGE_BYTES, first_boundary, records, segment_name
from threefold.postgres.wal.record_search import WholeRecord, find_records
from threefold.postgres.wal.tablespace_records import CREATE_TABLESPACE, tablespace_oid
from threefold.postgres.wal.timeline import History

pytestmark = pytest.mark.slow

MB = 2**20
# The primary removes its WAL as soon as the log has it.
WITHOUT_WAL_KEEPING = {"wal_keep_size": "0", "max_wal_size": "32MB", "min_wal_size": "32MB"}
FILL = "INSERT INTO t SELECT g, repeat(md5(g::text), 30) FROM generate_series(1, 12000) g"

# An agent that kills itself after it has read a number of parts of the log.
_DIES = """
import asyncio, os, signal, sys
from pathlib import Path
from tests.support.sites.protect_process import Site
from tests.support.sites.warm_standby import standby_manager
from threefold.protect.components import open_parts
from threefold.recover.plan.recovery_log import open_quorum_log
from threefold.settings.sections.sections import load
config, data, port, login, doing, after = sys.argv[1:]

async def main():
    left = int(after)
    async def opens(*parts):
        log = await open_quorum_log(*parts)
        read = log.read
        async def dying(start, end):
            nonlocal left
            async for part in read(start, end):
                yield part
                left -= 1
                if left <= 0:
                    os.kill(os.getpid(), signal.SIGKILL)
        log.read = dying
        return log
    class Here:
        class primary:
            @staticmethod
            def dsn():
                return login
    async with open_parts(load(Path(config))) as parts:
        standby = standby_manager(parts, Here, Path(data), int(port), open_log=opens)
        await standby.prepare()
        if doing == "feed":
            await standby.runner.start(None)
            await standby.feeder.feed()
asyncio.run(main())
"""


async def run_killed_agent(env: Site, data: Path, port: int, doing: str, after: int) -> None:
    arguments: list[str | Path] = ["-c", _DIES, env.config, data, str(port), env.primary.dsn(), doing, str(after)]
    process = Process(arguments, env.home / f"dies-{doing}-{after}.log", env.environment())
    env.processes.append(process)
    assert await process.ended() == -signal.SIGKILL, process.output


async def recycle_wal(env: Site) -> None:
    """Make the primary recycle all WAL that the log has."""
    for _ in range(3):
        await env.primary.sql("SELECT pg_switch_wal()")
        await env.primary.sql("INSERT INTO t VALUES (0, 'a record in this segment')")
        await env.primary.sql("CHECKPOINT")


@pytest.mark.parametrize("major", BOTH)
async def test_recycled_wal_is_read_from_the_log(major: int) -> None:
    async with site(major, settings=WITHOUT_WAL_KEEPING) as env, running_standby(env) as standby:
        await env.protect()
        await env.primary.sql("CREATE TABLE t (x int, y text)")
        await env.done("snapshot")
        # Kill the agent while it restores the first WAL, then let it finish.
        await run_killed_agent(env, standby.data_dir, standby.runner.place.port, "prepare", 1)
        assert (await standby.prepare()).how == "restored"
        await standby.runner.start(env.primary.dsn())
        await wait_for_replay(standby, await flushed_lsn(env))
        await standby.runner.stop()

        for _ in range(3):
            await env.primary.sql(FILL)
        await recycle_wal(env)
        oldest = min(path.name for path in (env.primary.server.data_dir / "pg_wal").glob("0000*"))
        await standby.runner.start(env.primary.dsn())
        behind = await standby.runner.position()
        assert oldest > segment_name(1, behind.replayed // (16 * MB), 16 * MB), "the primary still has it all"
        await until(lambda: "has already been removed" in standby.server.log_file.read_text(), "a refusal")
        await standby.runner.follow(None)
        for after in (1, 3):
            await run_killed_agent(env, standby.data_dir, standby.runner.place.port, "feed", after)
        standby.server.kill()  # PostgreSQL is killed, too

        async with env.parts() as parts:
            again = standby_manager(parts, env, standby.data_dir, standby.runner.place.port)
            assert (await again.prepare()).how == "kept"
            await again.runner.start(env.primary.dsn())
            fed = await again.feeder.feed()
            assert fed.written > 10 * MB
            await wait_for_replay(again, await flushed_lsn(env))
            await until(lambda: _streams(again), "streaming")
            assert (await again.feeder.feed()).written == 0
            assert await query_standby(again, "SELECT count(*) FROM t") == await env.primary.sql(
                "SELECT count(*) FROM t"
            )
            await again.runner.close()


async def _streams(standby: Standby) -> bool:
    return (await standby.runner.position()).streaming


async def test_standby_without_streaming_receives_the_last_commit_from_the_log() -> None:
    """The standby was down the whole time, so it reads everything up to the log's last byte from the log."""
    async with site(18) as env, running_standby(env) as standby:
        await env.protect()
        await env.primary.sql("CREATE TABLE t (x int, y text)")
        await env.done("snapshot")
        await standby.prepare()
        await env.primary.sql(FILL)
        await env.primary.sql("INSERT INTO t VALUES (-1, 'the last one')")
        env.primary.server.kill()
        end, timeline = await fence_log(env)
        assert end % (16 * MB)
        await standby.promotion.complete(end, timeline)  # also starts the standby
        await standby.promotion.promote(settings={"synchronous_standby_names": ""})
        assert await query_standby(standby, "SELECT count(*) FROM t") == [(12001,)]


@pytest.fixture(scope="module")
def wal() -> Iterator[Path]:
    """Segments of real WAL, 1 MB each, with many small records."""
    home = folder("tf-wal-")

    async def make() -> None:
        async with cluster(18, wal_segment_size=MB, settings={"wal_keep_size": "100MB"}) as primary:
            await primary.sql("SELECT pg_switch_wal()")
            await primary.sql("CREATE TABLE t (x int)")
            await primary.sql("INSERT INTO t SELECT generate_series(1, 60000)")
            await primary.sql("SELECT pg_switch_wal()")
            await primary.server.stop()
            for path in sorted((primary.server.data_dir / "pg_wal").glob("0000*")):
                shutil.copy(path, home / path.name)

    asyncio.run(make())
    yield home
    shutil.rmtree(home)


def _write_log(pg_wal: Path, *, replayed: Lsn, start: Lsn, log: bytes) -> int:
    files = PgWal(pg_wal, MB, History(1), account())
    writer = WalWriter(files, replayed=replayed, end=Lsn(start + len(log)))
    for at in range(0, len(log), 300_000):
        writer.put(Lsn(start + at), log[at : at + 300_000])
    writer.finish()
    return writer.written


def _start(name: str) -> Lsn:
    return Lsn(int(name[8:16], 16) * 2**32 + int(name[16:], 16) * MB)


def _records_in(path: Path) -> int:
    data, start = path.read_bytes(), _start(path.name)
    at = first_boundary(data, start=start)
    return 0 if at is None else sum(1 for _ in records(data, start=start, at=at, segment_size=MB))


def test_replayed_wal_is_never_overwritten(wal: Path, tmp_path: Path) -> None:
    names = sorted(path.name for path in wal.iterdir())
    at = next(n for n in range(2, len(names)) if all(_records_in(wal / names[n + more]) > 1000 for more in (0, 1)))
    names = names[at - 2 :]
    first, second = (wal / names[2]).read_bytes(), (wal / names[3]).read_bytes()
    start = _start(names[2])
    log = first + second
    begin = first_boundary(log, start=start)
    assert begin is not None
    ends = [record.end for record in records(log, start=start, at=begin, segment_size=MB)]
    assert len(ends) > 1000
    replayed, received = ends[200], ends[300]
    cut = received + 11 - start  # in the middle of a record

    def copy(rest: bytes) -> Path:
        made = tmp_path / f"{len(list(tmp_path.iterdir()))}"
        made.mkdir()
        (made / names[2]).write_bytes((first[:cut] + rest)[:MB])
        return made / names[2]

    # After the received WAL are zeros or the old content of a recycled file. The log overwrites them.
    for rest in (bytes(MB), second[cut:] + bytes(cut)):
        path = copy(rest)
        assert _write_log(path.parent, replayed=replayed, start=start, log=log[: MB + 5000]) > MB - cut
        assert path.read_bytes() == first
        assert (path.parent / names[3]).read_bytes() == second[:5000] + bytes(MB - 5000)
        assert (
            _write_log(path.parent, replayed=replayed, start=start, log=log[: MB + 5000]) == 0
        )  # a second run writes nothing
    # Even a valid old record at the next position is overwritten: its link to the previous record is wrong.
    after = Lsn(start + MB)
    old = next(
        record
        for record in records(second, start=after, at=first_boundary(second, start=after) or after, segment_size=MB)
        if record.length < 100 and record.start // 8192 == (record.end - 1) // 8192
    )
    end = next(end for end in ends[250:] if end % 8192 + 100 < 8192 and end % 8192)
    path = copy(b"")
    body = second[old.start - after :][: old.length]
    path.write_bytes((first[: end - start] + body + bytes(MB))[:MB])
    assert _write_log(path.parent, replayed=replayed, start=start, log=log) > MB // 2
    assert path.read_bytes() == first
    # If the standby has more than the log, its WAL is kept.
    path = copy(bytes(MB))
    before = path.read_bytes()
    assert _write_log(path.parent, replayed=replayed, start=start, log=first[: ends[250] + 3 - start]) == 0
    assert path.read_bytes() == before
    # WAL of another history that was replayed, or is about to be, is refused and not changed.
    for at in (ends[100], ends[250]):
        path = copy(bytes(MB))
        before = path.read_bytes()
        other = bytearray(log)
        other[at - start + 30] ^= 1
        with pytest.raises(ForeignCopy, match="differs from the log"):
            _write_log(path.parent, replayed=replayed, start=start, log=bytes(other))
        assert path.read_bytes() == before
    # After the last complete record, nothing was replayed, so other WAL is overwritten.
    path = copy(bytes(MB))
    other = bytearray(log)
    other[received + 5 - start] ^= 1
    _write_log(path.parent, replayed=replayed, start=start, log=bytes(other))
    assert path.read_bytes() == other[:MB]


async def test_create_tablespace_is_rewritten_also_across_two_segments(tmp_path: Path) -> None:
    async with cluster(18, wal_segment_size=MB, settings={"wal_keep_size": "100MB"}) as primary:
        place, owner, data_dir = primary.folder / "volume", primary.server.account, tmp_path / "data"
        place.mkdir()
        os.chown(place, owner.uid, owner.gid)
        await primary.sql(f"CREATE TABLESPACE fast LOCATION '{place}'")
        await primary.server.stop()
        (segment,) = (
            each for each in (primary.server.data_dir / "pg_wal").glob("0*") if b"/volume" in each.read_bytes()
        )
        real, start = segment.read_bytes(), _start(segment.name)
    (create,) = find_records(real, [CREATE_TABLESPACE], start=start, segment_size=MB)
    # The record again, with its header at the end of one segment and its path in the next one.
    filler, page = create.raw[:16] + bytes(8), 2 * MB - PAGE_BYTES
    filler = (PAGE_BYTES - 48).to_bytes(4, "little") + filler[4:] + bytes(PAGE_BYTES - 72)
    filler = WholeRecord(create.record, filler).without_effect()
    first = real[:2] + struct.pack("<HIQI4x", 0, 1, page, 0) + filler + create.raw[:24]
    second = real[:2] + struct.pack("<HIQI20x", 3, 1, 2 * MB, len(create.raw) - 24) + create.raw[24:]
    log = (bytes(MB - PAGE_BYTES) + first + second).ljust(2 * MB, b"\0")
    for name in ("pg_wal", "pg_tblspc"):
        (data_dir / name).mkdir(parents=True)
    for number in (1, 2):
        (data_dir / "pg_wal" / segment_name(1, number, MB)).write_bytes(log[(number - 1) * MB : number * MB])
    foreign = tmp_path / "data-tablespaces" / str(tablespace_oid(create)) / "PG_18"
    foreign.mkdir(parents=True)

    watch = NewTablespaces(0, MB)
    assert [watch.completed_by(MB + at, log[at : at + MB]) for at in (0, MB)] == [False, True]
    assert place_tablespaces(data_dir, MB, owner) == (2 * MB - 24, True)
    assert place_tablespaces(data_dir, MB, owner) == (2 * MB - 24, False)
    assert [each.name for each in links(data_dir).values()] == [f"{foreign.parent.name}-2"]
    files = PgWal(data_dir / "pg_wal", MB, History(1), owner)
    assert b"/volume" in files.read(Lsn(MB), Lsn(3 * MB)) != log
    assert files.read_original(Lsn(2 * MB), Lsn(3 * MB)) == log[MB:]
    assert _write_log(files.folder, replayed=Lsn(2 * MB + 1000), start=Lsn(2 * MB), log=log[MB:]) == 0
    set_writable(data_dir, writable=True)
