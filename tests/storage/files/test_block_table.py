"""The table with blocks gives the same answers as the table of rows."""

import random
from contextlib import closing

import pytest

from threefold.kernel.errors import Damaged
from threefold.storage.files import version_table
from threefold.storage.files.file_version import Kind, Version, encode, sort_key, split, split_all
from threefold.storage.files.version_table import BlockTable, VersionTable

PATHS = sorted([b"", b"a", b"a-", b"\xff", *(b"%c/%d" % (c, n) for c in b"abc" for n in range(40))], key=sort_key)


def _entry(numbers: random.Random) -> bytes:
    """Neighbours in tree order, or scattered paths in any order, some of them twice."""
    first = numbers.randrange(len(PATHS))
    neighbours = PATHS[first : first + numbers.randrange(40)]
    paths = numbers.choice([neighbours, neighbours * 2, numbers.choices(PATHS, k=numbers.randrange(12))])
    kinds = Kind.FILE, Kind.FILE, Kind.DELETED
    return b"".join(
        encode(Version(path, kind=numbers.choice(kinds), size=numbers.getrandbits(40), inode=numbers.randrange(9)))
        for path in paths
    )


@pytest.mark.parametrize("seed", range(20))
def test_blocks_and_rows_give_the_same_versions(seed, monkeypatch):
    monkeypatch.setattr(version_table, "_BLOCK_VERSIONS", 8)
    monkeypatch.setattr(version_table, "_PAGE", 3)
    numbers = random.Random(seed)
    with closing(BlockTable()) as blocks, closing(VersionTable()) as rows:
        for entry in [_entry(numbers) for _ in range(12)]:
            blocks.add(entry)
            rows.add(entry)
        assert blocks.query("SELECT 1 FROM blocks")
        for under, start in [
            (b"", b""),
            *((numbers.choice([b"", b"a", b"b", b"c/7"]), sort_key(p)) for p in PATHS[::9]),
        ]:
            assert list(blocks.walk(under, start)) == list(rows.walk(under, start))
        assert list(map(blocks.records, PATHS)) == list(map(rows.records, PATHS))
        assert (blocks.deletions(), set(blocks.paths_with_inode(3))) == (
            rows.deletions(),
            set(rows.paths_with_inode(3)),
        )
        blocks.replace(entry := _entry(numbers))
        rows.replace(entry)
        assert [(key, each[-1]) for key, each in blocks.walk()] == [(key, each[-1]) for key, each in rows.walk()]


def test_a_first_copy_becomes_blocks_although_its_first_entry_spans_the_set():
    records = [encode(Version(b"%05d" % number, kind=Kind.FILE)) for number in range(5120)]
    with closing(BlockTable()) as table:
        table.add(b"".join(records[::40]))
        table.add(b"".join(records))
        assert table.query("SELECT count(*) FROM versions") == [(128,)]


def test_a_reader_never_finds_an_older_version_while_a_path_is_replaced(monkeypatch):
    monkeypatch.setattr(version_table, "_BLOCK_VERSIONS", 4)
    oldest, current, new = (encode(Version(b"a", kind=Kind.FILE, size=size)) for size in range(3))
    with closing(BlockTable()) as table:
        table.add(oldest)
        table.replace(current)
        write, seen = table.write, []
        monkeypatch.setattr(table, "write", lambda *given: (write(*given), seen.append(table.records(b"a")[-1])))
        table.replace(new)
        assert seen == [new]


def test_both_ways_to_split_records_agree_and_refuse_a_truncated_list():
    entry = b"".join(encode(Version(path, b"user", b"group", b"/data")) for path in PATHS)
    assert list(zip(*split_all(entry), strict=True)) == list(split(entry))
    with pytest.raises(Damaged):
        split_all(entry[:-1])
