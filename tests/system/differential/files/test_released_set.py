"""A set that the agent of a released build has written keeps its meaning, and both builds can go on with it."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

import pytest

from tests.system.differential.files.administrator import Administrator
from tests.system.differential.files.history import Agent, History, Kind, Step
from tests.system.differential.files.oracle import FILE, Mark, Tree, differing
from tests.system.differential.files.site import RELEASED, SET, FilesSite, files_site, released_program

BY_RELEASED = (Step(Kind.WRITE), Step(Kind.WRITE, Agent.STOPPED), Step(Kind.PRUNE), Step(Kind.WRITE, Agent.KILLED))
BY_PRESENT = (Step(Kind.WRITE, Agent.STOPPED), Step(Kind.PRUNE), Step(Kind.RENAME))


async def restored_trees(site: FilesSite, marks: Sequence[Mark]) -> list[Tree]:
    return [(await site.restore(mark.at)).tree for mark in marks]


async def listed_contents(site: FilesSite, path: str) -> set[str]:
    """Restore each version of a file that `threefold files list` shows, and return the contents."""
    contents = set()
    for each in (await site.result("files", "list", f"{SET}/{path}"))["versions"]:
        if each["kind"] == "file":
            options = ("--version", each["version"], "--into", site.new_target())
            done = await site.result("files", "restore", f"{SET}/{path}", *options)
            contents.add(FILE + Path(done["into"]).read_text())
    return contents


async def check_versions(site: FilesSite, marks: Sequence[Mark]) -> None:
    """Check that each changed file has the versions that the marks have seen, and that all can be restored."""
    changed = {path for mark in marks for path in differing(mark, marks[0].tree)}
    for path in sorted(changed):
        if seen := {mark.tree[path] for mark in marks if mark.tree.get(path, "").startswith(FILE)}:
            assert seen <= await listed_contents(site, path), path


@pytest.mark.slow
async def test_both_builds_give_the_same_files_before_and_after_the_upgrade(tmp_path: Path) -> None:
    released = released_program(RELEASED, tmp_path)
    async with files_site(History(1, BY_RELEASED), released) as site:
        administrator = Administrator(site)
        await administrator.mark("the start")
        for number, step in enumerate(BY_RELEASED):
            await administrator.perform(number, step)
        assert site.has_stored_manifest()
        old_marks = list(administrator.marks)
        old_trees = await restored_trees(site, old_marks)

        site.use(None)
        assert await restored_trees(site, old_marks) == old_trees
        await check_versions(site, old_marks)

        for number, step in enumerate(BY_PRESENT, len(BY_RELEASED)):  # the first one starts the present agent
            await administrator.perform(number, step)
        new_marks = [mark for mark in administrator.marks[len(old_marks) :] if mark.protected]
        assert len(new_marks) == len(BY_PRESENT)
        for program in (None, released):
            site.use(program)
            assert await restored_trees(site, old_marks) == old_trees
            assert await restored_trees(site, new_marks) == [mark.tree for mark in new_marks]
