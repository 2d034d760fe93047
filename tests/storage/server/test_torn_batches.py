"""Opens journals whose last batch is torn at every byte and in every subset of its sectors, or damaged at any byte.

All earlier, acknowledged batches must be complete. Of the last batch, which was not acknowledged, a prefix of its
records counts, and a record that was cut off never returns. Damage to acknowledged batches is either an error of the
object, or the server refuses to start and reports the position.

The last batches have each kind of record, and also lie across two files and within a compaction. Every byte is cut,
flipped and zeroed. The checks also hold after a second crash.
"""

from __future__ import annotations

import tempfile
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest

from tests.support.storage import torn_journals as journals
from tests.support.storage.engines import crash, open_engine, put
from tests.support.storage.torn_journals import ALONE, TOGETHER, Contents, TornJournal, after_each, put_operation, read
from threefold.kernel.errors import Damaged

# The slow cases try every image, the others a sample of each kind.
EVERY = pytest.mark.parametrize("every", [29, pytest.param(1, marks=pytest.mark.slow)])
ALL = [*ALONE, "together", "closed", "first of two files", "second of two files", "moved", "done with"]


@pytest.fixture
def folder() -> Iterator[Path]:
    """In memory: the tests read thousands of images. Other tests check that data reaches the disk."""
    memory = "/dev/shm" if Path("/dev/shm").is_dir() else None
    with tempfile.TemporaryDirectory(dir=memory) as name:
        yield Path(name)


async def build_journal(name: str, folder: Path, patch: pytest.MonkeyPatch) -> TornJournal:
    whole = folder / "whole"
    match name:
        case "together":
            return await journals.one_batch(whole, TOGETHER, patch)
        case "closed":
            return await journals.closed_journal(whole)
        case "first of two files" | "second of two files":
            return (await journals.batch_over_two_files(whole, patch))[name.startswith("second")]
        case "moved" | "done with":
            return (await journals.compacted_journals(whole))[name == "done with"]
    return await journals.one_batch(whole, ALONE[name], patch)


def torn(journal: TornJournal) -> Iterator[tuple[str, bytes]]:
    """All images of the torn file that are tested."""
    whole, start, end = journal.whole, journal.start, journal.end
    for at in range(start, end + 1):
        yield f"cut at {at}", whole[:at] + bytes(end - at) + whole[end:]
        yield f"garbage from {at}", whole[:at] + b"\xa5" * (end - at) + whole[end:]
        yield f"zeros up to {at}", whole[:start] + bytes(at - start) + whole[at:]
    for at in range(start, end):
        yield f"flipped at {at}", whole[:at] + bytes([whole[at] ^ 0x40]) + whole[at + 1 :]
        yield f"zero at {at}", whole[:at] + b"\0" + whole[at + 1 :]
    for chosen in range(1 << len(journal.sectors())):
        yield f"sectors {chosen:b}", journal.with_sectors(chosen)


@pytest.mark.parametrize("name", ALL)
@EVERY
async def test_torn_batch_keeps_a_prefix_of_its_records(
    name: str, every: int, folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    journal = await build_journal(name, folder, monkeypatch)
    seen: list[Contents] = []
    for description, image in list(torn(journal))[::every]:
        journal.write(folder / "torn", image)
        contents = read(folder / "torn")
        assert contents in journal.states, description
        assert contents == journal.states[-1] or image != journal.whole, description
        assert read(folder / "torn") == contents, description
        seen += [contents] if contents not in seen else []
    assert journal.states[0] in seen
    assert journal.states[-1] in seen
    assert every > 1 or all(state in seen for state in journal.states)


@pytest.mark.parametrize("name", ALL)
@pytest.mark.parametrize("every", [290, pytest.param(1, marks=pytest.mark.slow)])
async def test_truncated_records_do_not_return_after_the_next_write(
    name: str, every: int, folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    journal, place = await build_journal(name, folder, monkeypatch), folder / "torn"
    size = journal.end - journal.start
    step = every if every > 1 or size < 100 else 7 if size < 400 else 23  # each image opens an engine twice
    for description, image in list(torn(journal))[::step]:
        journal.write(place, image)
        contents = read(place)
        for bytes_following in (1, 90):
            following = put_operation("following", b"f" * bytes_following)
            contents = after_each(contents, [following])[-1]
            if bytes_following == 1:
                journal.write(place, image)  # because `read` has repaired the file
            engine = await open_engine(place)
            await put(engine, "following", following.body)
            await crash(engine)
            assert read(place) == contents, description


@pytest.mark.slow
@pytest.mark.parametrize(
    "name",
    [
        "second of two files",
        "first of two files",
        "together",
    ],
)
async def test_crash_during_the_repair_of_a_torn_batch_changes_nothing(
    name: str, folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The sectors of the repair, too, reach the disk in any order."""
    journal, place = await build_journal(name, folder, monkeypatch), folder / "torn"
    sectors = journal.sectors()
    for chosen in range(1 << len(sectors)):
        image = journal.with_sectors(chosen)
        journal.write(place, image)
        contents = read(place)
        wiped = (place / "journal" / journal.torn).read_bytes()
        differ = [first for first in sectors if image[first : first + 512] != wiped[first : first + 512]]
        for done in range(1 << len(differ)):
            half = bytearray(image)
            for bit, first in enumerate(differ):
                if done >> bit & 1:
                    half[first : first + 512] = wiped[first : first + 512]
            journal.write(place, bytes(half))
            assert read(place) == contents, (chosen, done)


@pytest.mark.parametrize("name", ["together", "delete", "first of two files", "second of two files", "moved", "closed"])
@EVERY
async def test_damage_before_the_last_batch_is_reported(
    name: str, every: int, folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    journal, place = await build_journal(name, folder, monkeypatch), folder / "torn"
    expected, stop = journal.states[-1], journal.start
    if name == "second of two files":  # then damage the complete first file, including its end
        first_file = min(journal.files)
        stop = journals.records(journal.files[first_file])[-1].end
        journal = replace(journal, torn=first_file)
    refused = damaged = 0
    for at in range(journals.records(journal.whole)[0].position, stop, every):
        for byte in {journal.whole[at] ^ 0x40, 0} - {journal.whole[at]}:
            image = journal.whole[:at] + bytes([byte]) + journal.whole[at + 1 :]
            journal.write(place, image)
            try:
                contents, message = read(place), ""
            except Damaged as error:
                contents, message = {}, str(error)
            if message:
                assert "is damaged at byte" in message
                assert (place / "journal" / journal.torn).read_bytes() == image
                refused += 1
                continue
            damaged_keys = {
                (bucket, key)
                for bucket, objects in expected.items()
                for key, value in objects.items()
                if contents[bucket][key] != value
            }
            assert {name: objects.keys() for name, objects in contents.items()} == {
                name: objects.keys() for name, objects in expected.items()
            }
            assert len(damaged_keys) <= 1, at
            assert all(contents[bucket][key] == (None, expected[bucket][key][1]) for bucket, key in damaged_keys), at
            damaged += len(damaged_keys)
    assert refused > 100 / every
    assert damaged > 10 / every
