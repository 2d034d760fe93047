"""The readers of WAL, page images and pg_control meet damaged copies of what a real PostgreSQL has written."""

from __future__ import annotations

import asyncio
import re
import struct
import subprocess
from dataclasses import dataclass
from pathlib import Path
from random import Random

import google_crc32c
import pytest
import zstandard
from hypothesis import given

from tests.support.damaged_input import SEEDS, damaged, outcome
from tests.support.postgres.cluster import WITH_NEWEST, binaries, cluster
from tests.support.postgres.heap_work import WORK
from tests.support.postgres.wal_log import KEEP_WAL, begin_log, wal_log
from tests.support.postgres.wal_pages import BASE, MB, PAGE, Log
from threefold.kernel.errors import Damaged
from threefold.kernel.lsn import Lsn
from threefold.kernel.postgres_versions import FORMATS, MAJORS, UnknownVersion
from threefold.postgres.replication.stream_messages import decode_backup, decode_stream
from threefold.postgres.server.control import LIMITS, parse_control, read_control, read_limits
from threefold.postgres.wal import heap, heap_counts
from threefold.postgres.wal import layout as wal
from threefold.postgres.wal import readers as wal_readers
from threefold.postgres.wal.database_records import UPDATE_IN_PLACE, invalid_mark
from threefold.postgres.wal.page_images import decompress_image
from threefold.postgres.wal.pg_class import class_rows
from threefold.postgres.wal.record_search import find_records, record_bytes
from threefold.postgres.wal.tablespace_records import keep_tablespaces_inside
from threefold.postgres.wal.timed_records import timed_records
from threefold.recover.replay.completion import for_replay

WHERE = {"start": Lsn(BASE), "segment_size": MB}
PGLZ, LZ4, ZSTD = 0x04, 0x08, 0x10


@dataclass
class Written:
    major: int
    records: list[list[bytes]]  # by type
    images: list[bytes]  # compressed with pglz
    control: bytes
    controldata: str

    def _repr_pretty_(self, printer, _) -> None:
        """Hypothesis would print all records."""
        printer.text(f"PostgreSQL {self.major}")


@pytest.fixture(scope="module", params=WITH_NEWEST)
def written(request: pytest.FixtureRequest) -> Written:
    return asyncio.run(_write(request.param))


async def _write(major: int) -> Written:
    settings = {**KEEP_WAL, "wal_compression": "pglz", "wal_level": "logical", "allow_in_place_tablespaces": "on"}
    async with cluster(major, wal_segment_size=MB, settings=settings) as primary:
        start = await begin_log(primary)
        administration = ("CREATE TABLESPACE s LOCATION ''", "CREATE DATABASE d TEMPLATE postgres STRATEGY file_copy")
        for statement in (
            *WORK,
            *administration,
            "DROP DATABASE d",
            "SELECT pg_create_restore_point('p')",
            "CHECKPOINT",
        ):
            await primary.sql(statement)
        log = await wal_log(primary, start)
        data = b"".join([piece async for _, _, piece in log.read(start, log.extent.end)])
        await primary.server.stop()
        control = (primary.server.data_dir / "global" / "pg_control").read_bytes()
        controldata = primary.run("pg_controldata", primary.server.data_dir).stdout
    by_type: dict[tuple[int, int], list[bytes]] = {}
    for record in wal.records(data, start=start, at=wal.first_boundary(data, start=start), segment_size=MB):
        if record.length < 3 * PAGE and (record.resource_manager, record.info) != (0, 0x40):
            raw = record_bytes(data, record, start=start, segment_size=MB)
            by_type.setdefault((record.resource_manager, record.info), []).append(raw)
    counter = heap_counts.ChangeCounter(0)
    counter.seek(start, MB)
    counter.feed(data)
    images = [image for _, compression, image in counter.take().pg_class if compression]
    return Written(major, list(by_type.values()), images, control, controldata)


def _wal(written: Written, pick: Random) -> bytes:
    """Some records. Either one is damaged and has a valid CRC, or the pages are damaged."""
    log, victim = Log(), pick.randrange(8)
    for number in range(6):
        raw = pick.choice(pick.choice(written.records))
        body = damaged(raw[24:], pick) if number == victim else raw[24:]
        log.record(body, info=raw[16], manager=raw[17])
        if number == 2 and pick.random() < 0.3:
            log.record(bytes(PAGE - 100), manager=21)  # the next record begins near the end of a page
    data = bytearray(log.data)
    for page in range(0, len(data), PAGE):
        struct.pack_into("<H", data, page, FORMATS[written.major].wal_magic)
    return bytes(data) if victim < 6 else damaged(data, pick)


def _fed(reader, data: bytes, size: int):
    reader.seek(BASE, MB)
    for at in range(0, len(data), size):
        reader.feed(data[at : at + size])
    return reader


def _events(module, data: bytes, size: int) -> object:
    return _fed(module.EventReader(), data, size).take()


def _positions(module, data: bytes, size: int) -> object:
    finder = _fed(module.PositionFinder(), data, size)
    return heap.to_datetime(finder.first_time), finder.first_later_commit, finder.newest_xid, finder.marks


def _counts(module, data: bytes, size: int) -> object:
    batch = _fed((heap_counts if module is heap else module).ChangeCounter(0), data, size).take()
    return batch.pg_class + [
        (each.xid, each.microseconds, file.number, counts.inserted, counts.updated, counts.deleted, counts.moved)
        for each in batch.undecided
        for file, counts in each.files.items()
    ]


def test_the_compiled_readers_are_under_test() -> None:
    if not wal_readers.COMPILED:
        pytest.skip("the WAL readers are not compiled; run `make compile`")


@given(seed=SEEDS)
def test_heap_readers_agree_compiled_or_not_and_in_pieces_of_any_size(written: Written, seed: int) -> None:
    pick = Random(seed)
    for _ in range(40):
        data = _wal(written, pick)
        for read in (_events, _positions, _counts):
            assert outcome(read, wal_readers, data, pick.choice([61, 1000, MB])) == outcome(read, heap, data, MB)


@given(seed=SEEDS)
def test_record_parsers_give_a_result_or_a_named_error(written: Written, seed: int) -> None:
    pick = Random(seed)
    for _ in range(30):
        data = _wal(written, pick)
        at = Lsn(BASE + pick.randrange(0, len(data) + 16, 8))
        for parse in (
            lambda data, _: wal.last_whole_record_end(data, **WHERE),
            lambda data, at: wal.first_whole_record_after(data, at=at, **WHERE),
            lambda data, _: list(timed_records(data, **WHERE)),
            lambda data, _: keep_tablespaces_inside(bytearray(data), **WHERE),
            lambda data, _: [invalid_mark(each.raw, 0) for each in find_records(data, [UPDATE_IN_PLACE], **WHERE)],
            lambda data, _: list(class_rows(data, FORMATS[written.major].wal_magic)),
        ):
            outcome(parse, data, at)


def test_many_records_in_a_row_that_crashes_cut_off() -> None:
    log = Log()
    for _ in range(1100):
        log._header(0x8)
        log.data += struct.pack("<I", 2 * PAGE).ljust(PAGE - log.at % PAGE, b"x")
    log.record(b"whole", header_info=0x8)
    assert wal.last_whole_record_end(bytes(log.data), **WHERE) == log.at


@pytest.mark.parametrize("module", [heap, wal_readers])
def test_wal_of_an_unknown_version_is_refused(module) -> None:
    log = Log()
    log.record(b"", manager=21)
    data = struct.pack("<H", FORMATS[MAJORS[-1]].wal_magic + 1) + log.data[2:]
    assert outcome(_events, module, data, MB) is UnknownVersion
    assert outcome(lambda: list(timed_records(data, **WHERE)) or wal.first_boundary(data, start=BASE)) is UnknownVersion


@given(seed=SEEDS)
def test_a_page_image_is_at_most_a_page(written: Written, seed: int) -> None:
    pick = Random(seed)
    pglz = pick.choice(written.images)
    lz4 = b"\x4fabcd\x04\x00" + b"\xff" * pick.randrange(40) + b"\x07\x50abcde"
    zstd = zstandard.compress(decompress_image(PGLZ, pglz))
    huge = b"\x28\xb5\x2f\xfd\xa0" + struct.pack("<I", 2**30) + b"\x01\0\0"  # an empty frame that announces 1 GB
    for compression, image in ((PGLZ, pglz), (PGLZ, pglz[:40]), (LZ4, lz4), (ZSTD, zstd), (ZSTD, huge)):
        page = outcome(decompress_image, compression, damaged(image, pick) if image is not huge else image)
        assert page is Damaged or len(page) <= PAGE


@given(seed=SEEDS)
def test_replication_messages_are_decoded_or_damaged(seed: int) -> None:
    pick = Random(seed)
    for message in (b"w" + bytes(30), b"k" + bytes(17), b"nbase.tar\0/a\0", b"m", b"p" + bytes(8), b"data"):
        outcome(decode_stream, damaged(message, pick))
        outcome(lambda data: decode_backup(data, in_manifest=False), damaged(message, pick))


def _data_folder(home: Path, control: bytes) -> Path:
    (home / "global").mkdir(exist_ok=True)
    (home / "global" / "pg_control").write_bytes(control)
    return home


@given(seed=SEEDS)
def test_a_control_file_gives_its_own_values_or_is_damaged(written: Written, tmp_path_factory, seed: int) -> None:
    pick, home = Random(seed), tmp_path_factory.mktemp("control")
    intact = parse_control(written.controldata)
    assert read_limits(_data_folder(home, written.control)) == intact.limits
    for _ in range(20):
        _data_folder(home, damaged(written.control[:320], pick) + written.control[320:] * pick.randrange(2))
        assert outcome(read_limits, home) in (intact.limits, Damaged, UnknownVersion)
        outcome(parse_control, damaged(written.controldata.encode(), pick).decode(errors="replace"))
    found = outcome(asyncio.run, read_control(binaries(written.major), home))
    assert found in (intact, Damaged, UnknownVersion)


def test_a_control_file_gets_the_limits_and_the_timeline_of_a_replay(written: Written, tmp_path: Path) -> None:
    limits = {name: str(number) for number, name in enumerate(LIMITS, 301)}
    _data_folder(tmp_path, for_replay(written.control, timeline=7, limits=limits))
    shown = subprocess.check_output([binaries(written.major).program("pg_controldata"), tmp_path], text=True, env={})
    assert parse_control(shown).limits == read_limits(tmp_path) == limits
    assert re.search(r"ending location: +0/0+\nMin recovery ending loc's timeline: +7\n", shown)


async def test_a_control_file_of_another_version_is_not_misread(written: Written, tmp_path: Path) -> None:
    def with_version(version: int, crc_at: int) -> Path:
        content = written.control[:8] + struct.pack("=I", version) + written.control[12:crc_at]
        return _data_folder(tmp_path, (content + struct.pack("=I", google_crc32c.value(content))).ljust(PAGE, b"\0"))

    with pytest.raises(UnknownVersion):
        read_limits(with_version(1902, 308))
    with pytest.raises(Damaged):
        await read_control(
            binaries(written.major), with_version(*((1300, 288) if written.major == 18 else (1800, 292)))
        )
