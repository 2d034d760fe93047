"""The scan of the log finds and rewrites the same records however the log is cut into pieces."""

from __future__ import annotations

import random
import struct

from tests.support.postgres.wal_pages import BASE, MB, PAGE, Log
from threefold.kernel.lsn import Lsn
from threefold.postgres.wal.layout import records
from threefold.postgres.wal.record_search import find_records
from threefold.postgres.wal.tablespace_records import CREATE_TABLESPACE, same_but_for_tablespaces
from threefold.recover.wal.uncommitted import move_warnings
from threefold.recover.wal.wal_scan import WalScan, created_tablespaces, limits


def _create(log, oid, path):
    data = struct.pack("<I", oid) + path + b"\0"
    log.record(bytes([255, len(data)]) + data, manager=5)


def _log(seed, path):
    log, chance = Log(), random.Random(seed)
    for oid in range(600):
        log.record(bytes(chance.randrange(PAGE)))
        _create(log, oid, path)
    return log


def _scanned(wal, chance):
    scan, pieces, at = WalScan(Lsn(BASE), MB), [], 0
    while at < len(wal):
        count = chance.choice([1, 100, PAGE, 70_000])
        if scan.add(1 + (at > MB), wal[at : at + count]) or chance.random() < 0.3:
            pieces += scan.take(last=False)
        at += count
    return scan, pieces + scan.take(last=True)


def test_each_record_is_found_once_and_rewritten_across_pages_segments_and_pieces() -> None:
    for seed in range(3):
        scan, pieces = _scanned(bytes(_log(seed, b"/srv/fast").data), random.Random(seed))
        assert b"".join(data for _, _, data in pieces) == _log(seed, b"\0srv/fast").data
        assert [start + len(data) for _, start, data in pieces[:-1]] == [start for _, start, _ in pieces[1:]]
        assert [timeline for timeline, _, _ in pieces] == sorted(timeline for timeline, _, _ in pieces)
        assert [(each.oid, each.location) for each in created_tablespaces(scan.found)] == [
            (oid, "/srv/fast") for oid in range(600)
        ]


def test_a_record_inside_the_data_of_a_table_is_not_one() -> None:
    inner, log = Log(), Log()
    _create(inner, 7, b"/srv/fast")
    log.record(bytes(8) + inner.data[40:])
    scan, pieces = _scanned(bytes(log.data), random.Random(1))
    assert (scan.found, b"".join(data for _, _, data in pieces)) == ([], log.data)


def test_a_skipped_record_is_valid_and_has_the_same_length() -> None:
    log = Log()
    _create(log, 7, b"")
    (found,) = find_records(log.data, [CREATE_TABLESPACE], start=BASE, segment_size=MB)
    wal = bytes(log.data[:40]) + found.without_effect()
    (record,) = records(wal, start=Lsn(BASE), at=Lsn(BASE), segment_size=MB)
    assert (record.resource_manager, record.info, record.end) == (0, 0x20, found.record.end)


def test_a_rewritten_record_is_no_other_history() -> None:
    original, rewritten, other = (bytes(_log(1, path).data) for path in (b"/srv/fast", b"\0srv/fast", b"/srv/slow"))
    for begin in range(len(original) - 256 * 1024, len(original) - 64 * 1024, 4104):
        where = {"start": BASE + begin, "segment_size": MB}
        assert same_but_for_tablespaces(original[begin:], rewritten[begin:], **where)
        assert not same_but_for_tablespaces(original[begin:], other[begin:], **where)


def test_the_replay_needs_the_highest_limits_and_the_server_keeps_the_last() -> None:
    log = Log()
    for connections in (300, 200):
        log.record(b"\xff\x1c" + struct.pack("<7i", connections, 8, 10, 0, 64, 1, 0), manager=0, info=0x60)
    found = _scanned(bytes(log.data), random.Random(1))[0].found
    for since, last in ((log.at, "200"), (BASE, "100")):
        highest, lowest = limits((100, 8, 10, 5, 64), found, since)
        assert (highest["max_connections"], lowest["max_connections"]) == ("300", last)
        assert (highest["max_prepared_transactions"], lowest["max_prepared_transactions"]) == ("5", "0")


def test_only_a_move_during_the_snapshot_makes_the_database_suspect() -> None:
    log = Log()
    for source in (1, 16384):  # CREATE DATABASE from a template, then a move
        log.record(b"\xff\x10" + struct.pack("<4I", 16384, 16400, source, 1663), manager=4, info=0x01)
    found = _scanned(bytes(log.data), random.Random(1))[0].found
    assert ["may be incomplete" in each for each in move_warnings(found, Lsn(log.at))] == [True]
    assert ["may be incomplete" in each for each in move_warnings(found, Lsn(BASE))] == [False]
