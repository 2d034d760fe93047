"""The list of a folder, read in pages."""

from __future__ import annotations

from itertools import islice

from tests.support.storage.written_versions import FOLDER, WrittenSet
from threefold.protect.files.restoring import browse
from threefold.storage.files.catalogue import open_catalogue


async def test_pages_give_each_entry_once_and_a_large_folder_is_not_read_to_its_end() -> None:
    written, large = WrittenSet(), {b"a/%02d" % number: b"x" for number in range(20)}
    await written.store(
        {b"": FOLDER, b"a": FOLDER, **large, b"a\x01": b"1", b"a.b": b"2", b"b/c/d": b"3", b"\xff": b""}
    )
    await written.store({b"a/03": None, b"a.b": None, b"\xff": None})
    async with open_catalogue(written.stores) as catalogue:
        whole, paged = list(browse.entries(catalogue, b"", None)), []
        start = b""
        while start is not None:
            page = list(islice(browse.entries(catalogue, b"", None, start=start, max_paths=5), 3))
            paged, start = paged + page[:2], page[2].path if page[2:] else None
        assert [each.name for each in whole] == ["a", "a\\x01", "a.b", "b", "\\xff"]
        assert paged[1:] == whole[1:]
        assert [(each.files, each.counted) for each in (whole[0], paged[0])] == [(19, True), (3, False)]
        assert [each.path for each in browse.deleted_entries(catalogue, b"", None, start=b"a/04")] == [b"a.b", b"\xff"]
        assert [browse.summary(catalogue, None, limit)[1] for limit in (5, 100)] == [False, True]
