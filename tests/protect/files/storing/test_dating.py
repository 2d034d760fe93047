"""The time of a change that the agent has not watched, and what a recovery says about it."""

from dataclasses import replace
from datetime import timedelta

import pytest

from tests.support.storage.files import doubts, keeping, memory_set, stored_contents, write_files
from tests.support.waiting import outlast
from threefold.kernel.parsing.time_text import read_moment
from threefold.protect.files.restoring import browse
from threefold.protect.files.sources.path_changes import Stamp
from threefold.protect.files.storing.batch import time_of_change
from threefold.storage.files.catalogue import open_catalogue
from threefold.storage.files.compaction import compact
from threefold.storage.files.file_version import Kind, Version

SECOND_US, SECOND_NS = 10**6, 10**9
SCAN = Stamp(0, 200 * SECOND_US, False, 100 * SECOND_US)  # the agent was down from second 100 to 200


@pytest.mark.parametrize(
    ("ctime", "folders", "expected"),
    [
        (150, [(160, 160)], 150),  # written in the interval; the folder got another file later
        (50, [(170, 50), (170, 170)], 170),  # its folder was moved in
        (150, [(170, 150)], 170),  # prepared in the interval, and moved in later
        (50, [(180, 180), (170, 170)], 170),  # the moved folder has changed again
        (50, [(50, 50)], 200),  # a volume was mounted
        (99, [], 100),  # the file system's clock is coarse
        (999, [], 210),
    ],
)
def test_the_estimate_lies_in_the_interval(ctime, folders, expected):
    version = Version(b"a/b", kind=Kind.FILE, ctime_ns=ctime * SECOND_NS)
    times = [(changed * SECOND_NS, modified * SECOND_NS) for changed, modified in folders]
    assert time_of_change(SCAN, version, None, times, ahead_us=0, now_us=210 * SECOND_US) == expected * SECOND_US


def test_two_versions_of_a_path_never_share_a_millisecond():
    previous = Version(b"a", changed_us=5000)
    assert time_of_change(Stamp(0, 5400), previous, previous, (), ahead_us=0, now_us=5500) == 6000


@pytest.mark.parametrize("stop", ["clean", "killed"])
async def test_a_folder_that_was_swapped_while_the_agent_was_down(tmp_path, stop):
    stores, root = memory_set(), tmp_path / "root"
    write_files(tmp_path, {"root/templates/invoice": b"old", "root/same": b"s", "prepared/invoice": b"new"})
    async with keeping(stores, root) as running:
        before = await running.commit()
        await outlast(0.3)  # the error of the clocks that a recovery allows for
        await running.commit()
        if stop == "clean":
            await running.keeper.record_stop()
    inside = replace(before, end=running.primary.position, committed=running.primary.position, at=stores.clock.now())
    assert bool((await doubts(stores)).notes) == (stop == "clean")
    await outlast(0.3)
    (root / "templates").rename(tmp_path / "retired")
    (tmp_path / "prepared").rename(root / "templates")
    async with keeping(stores, root, running.primary) as running:
        later = await running.commit()
    await compact(stores.another())

    found = [(await stored_contents(stores, each))["templates/invoice"] for each in (before, inside, later)]
    assert found == [b"old", b"old", b"new"]
    assert (await doubts(stores, inside)).files.first == [(b"templates/invoice", "changed")]
    assert not (await doubts(stores, inside, under=b"same")).files.count
    assert not (await doubts(stores, later)).notes
    assert stop == "killed" or not (await doubts(stores, before)).notes
    async with open_catalogue(stores) as catalogue:
        old, new = catalogue.versions(b"templates/invoice")
        assert browse.changed_after(catalogue, new) <= inside.at < browse.known_at(catalogue, new)
        times = [read_moment(browse.selecting_time(catalogue, each)) for each in (old, new)]
    assert times[1] - times[0] > timedelta(seconds=0.6)


async def test_a_commit_that_waited_for_the_agent_has_the_folder_that_was_moved_in_before_it(tmp_path):
    stores, root = memory_set(), tmp_path / "root"
    write_files(tmp_path, {"root/templates/invoice": b"old", "prepared/invoice": b"new"})
    async with keeping(stores, root) as running:
        moment = await running.commit()
        await running.keeper.record_stop()
    (root / "templates").rename(tmp_path / "retired")
    (tmp_path / "prepared").rename(root / "templates")
    running.primary.position += 100
    waited = replace(moment, end=running.primary.position, committed=running.primary.position, at=stores.clock.now())
    await outlast(0.3)
    async with keeping(stores, root, running.primary):
        assert await stored_contents(stores, waited) == {"templates/invoice": b"new"}
