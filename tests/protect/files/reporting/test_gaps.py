"""Links out of a set and busy files: the agent's state and a recovery name them alike."""

import os
import re
import threading
import tomllib
from dataclasses import replace

import pytest

from tests.support.storage.files import doubts, keeping, memory_set, stored_contents, write_files
from threefold.kernel.parsing.time_text import read_moment
from threefold.protect.files.reporting import set_observations
from threefold.protect.files.reporting.gaps import exclusion_of
from threefold.protect.files.sources import folder_source
from threefold.protect.files.sources.file_source import excluding
from threefold.protect.files.sources.folder_source import FolderSource
from threefold.protect.files.watching import observer
from threefold.storage.files.choice import Moment
from threefold.storage.files.set_objects import SetNotice, add_notices

LOG = os.urandom(300_000)


@pytest.fixture
def stores():
    return memory_set()


@pytest.fixture
def root(tmp_path):
    write_files(tmp_path, {"root/first": b"1", "disk/2026/contract": b"signed"})
    return tmp_path / "root"


def setting_in(hint, name):
    """The value of a line that a hint gives for the settings."""
    return tomllib.loads(re.search(rf'{name} = \[".*?"\]', hint)[0])[name]


async def test_files_are_doubted_until_an_agent_has_run_after_another_history(stores, root):
    async with keeping(stores, root) as clone:
        await clone.commit()
    taken_over = Moment(1, 1, diverged=True)
    (note,) = (await doubts(stores, taken_over)).notes
    assert "such as a clone's" in note
    assert not (await doubts(stores, Moment(1, 1))).notes

    async with keeping(stores, root, replace(clone.primary, part=1)) as production:
        await production.commit()
    assert not (await doubts(stores, taken_over)).notes


async def test_a_link_out_of_the_set_is_a_problem_until_it_is_followed(stores, root, tmp_path):
    async with keeping(stores, root) as running:
        before = await running.commit()
        running.primary.ahead_us += 5_000_000
        (root / "2026").symlink_to(tmp_path / "disk/2026")
        await running.commit()
        (problem,) = running.keeper.status().problems
    assert (await doubts(stores)).notes == [f"at this moment: {problem.cause}"]
    assert not (await doubts(stores, before)).notes

    source = FolderSource(root, follow=setting_in(problem.remedy, "follow"))
    async with keeping(stores, root, running.primary, source=source) as running:
        write_files(tmp_path, {"disk/2026/12/offer": b"o"})
        await running.commit()
        assert not running.problems
    assert await stored_contents(stores) == {"first": b"1", "2026/contract": b"signed", "2026/12/offer": b"o"}
    assert not (await doubts(stores)).notes


async def test_a_link_that_is_no_longer_followed_is_no_absent_volume(stores, root, tmp_path):
    for name in ("2026", "again"):
        (root / name).symlink_to(tmp_path / "disk/2026")
    async with keeping(stores, root, source=FolderSource(root, follow=["2026"])) as running:
        await running.commit()
    async with keeping(stores, root, running.primary) as running:
        (problem,) = running.keeper.status().problems
    assert (problem.kind, setting_in(problem.remedy, "follow")) == ("link-out", ["2026", "again"])


def test_a_side_file_of_sqlite_is_only_excluded_with_its_database():
    patterns, condition = exclusion_of(b"index.db-wal")
    assert "the database index.db needs this file" in condition
    assert all(map(excluding(patterns), (b"index.db", b"index.db-wal", b"index.db-shm")))


async def test_an_accepted_link_is_still_named_and_hides_no_other(stores, root, tmp_path):
    for name in "ab":
        (root / name).symlink_to(tmp_path / "disk")
    async with keeping(stores, root, accept=["link:attachments/a"]) as running:
        assert running.key_of("link-out") == "link:attachments/b"
        (root / "b").unlink()
        await running.commit()
        assert not running.problems
        assert "the link a leads out" in running.keeper.status().accepted[0]
    assert "the link a leads out" in (await doubts(stores)).notes[0]


async def test_only_a_link_to_unprotected_content_is_a_problem(stores, root, tmp_path):
    targets = {"inside": "first", "other set": tmp_path / "disk/2026", "log": "/dev/stdout", "early": tmp_path / "late"}
    for name, target in targets.items():
        (root / name).symlink_to(target)
    async with keeping(stores, root, source=FolderSource(root, others=[tmp_path / "disk"])) as running:
        assert not running.problems
        write_files(tmp_path, {"late/file": b"l"})
        await running.until(lambda: running.problems, "the target")
        assert running.key_of("link-out") == "link:attachments/early"


async def test_a_followed_link_may_appear_later_and_may_lead_to_a_file_but_not_around_the_set(stores, root, tmp_path):
    (root / "up").symlink_to(tmp_path)
    async with keeping(stores, root, source=FolderSource(root, follow=["key", "up"])) as running:
        (root / "key").symlink_to(tmp_path / "disk/2026/contract")
        await running.commit()
        write_files(tmp_path, {"disk/2026/contract": b"changed"})
        await running.commit()
        assert running.key_of("link-out") == "link:attachments/up"
    assert await stored_contents(stores) == {"first": b"1", "key": b"changed"}


async def test_a_second_link_into_a_followed_target_leads_out_unless_a_recovery_keeps_it_working(
    stores, root, tmp_path
):
    (root / "2026").symlink_to(tmp_path / "disk/2026")
    (root / "through the set").symlink_to("2026/contract")
    (root / "2026/relative").symlink_to("contract")
    (root / "direct").symlink_to(tmp_path / "disk/2026")
    async with keeping(stores, root, source=(source := FolderSource(root, follow=["2026"]))):
        assert list(source.links.found) == [b"direct"]


async def test_a_target_that_does_not_answer_does_not_stop_commits(stores, root, tmp_path, monkeypatch):
    answers = threading.Event()
    monkeypatch.setattr(folder_source, "_ANSWER_S", 0.01)
    monkeypatch.setattr(folder_source, "_resolved", lambda _: answers.wait())
    async with keeping(stores, root) as running:
        (root / "archive").symlink_to(tmp_path / "disk")
        await running.commit()
        assert "link-out" in running.problems
    answers.set()


async def test_a_recovery_says_how_to_get_the_files_of_a_folder_that_became_a_link(stores, root, tmp_path):
    write_files(root, {"2025/offer": b"o"})
    async with keeping(stores, root) as running:
        running.primary.ahead_us += 1_000_000
        (root / "2025").rename(tmp_path / "disk/2025")
        (root / "2025").symlink_to(tmp_path / "disk/2025")
        await running.commit()
    at = read_moment(re.search(r"restore attachments/2025 --at '(.*)'", (await doubts(stores)).notes[0])[1])
    assert (await stored_contents(stores, Moment(0, 1, at=at)))["2025/offer"] == b"o"


async def test_temporary_files_are_no_mass_change_unless_many_go_together(stores, root):
    async with keeping(stores, root) as running:
        for together, problems in ((1, set()), (25, {"mass-change"})):
            for first in range(0, 25, together):
                files = {f"tmp/{together}-{n}": b"%d %d" % (together, n) for n in range(first, first + together)}
                write_files(root, files)
                await running.commit()
                for name in files:
                    (root / name).unlink()
                await running.commit()
            assert set(running.problems) == problems


@pytest.mark.parametrize("size", [300_000, 2**20 + 9])
@pytest.mark.parametrize("how", ["replaced", "replaced and longer", "in place", "in place at its end"])
async def test_each_commit_has_its_version_of_a_document_that_is_saved_often(stores, root, monkeypatch, how, size):
    monkeypatch.setattr(set_observations, "_DEFERRED_READ_BYTES", 0)
    monkeypatch.setattr(set_observations, "_DEFERRED_APPENDS", 2)
    document, content = root / "offer", os.urandom(size)
    written = root.parent / "draft" if how.startswith("replaced") else document
    async with keeping(stores, root) as running:
        for _ in range(5):
            kept = {"replaced and longer": len(content), "in place at its end": len(content) - 8}.get(how, 0)
            content = content[:kept] + os.urandom(len(content) - kept + 10)
            written.write_bytes(content)
            written.rename(document)
            await running.commit()
            assert (await stored_contents(stores))["offer"] == content
        assert not running.problems


@pytest.mark.parametrize("size", [300_000, 2**20 - 10])
async def test_commits_do_not_wait_for_a_large_log(stores, root, monkeypatch, size):
    monkeypatch.setattr(set_observations, "_DEFERRED_APPENDS", 5)
    monkeypatch.setattr(set_observations, "_DEFERRED_READ_BYTES", 0)
    monkeypatch.setattr(observer, "OPEN_S", 3600)
    log = root / "[app].log"
    log.write_bytes(os.urandom(size))

    def request():
        with log.open("ab") as file:
            file.write(b"line\n")

    async with keeping(stores, root) as running:
        for _ in range(5):
            request()
            await running.commit()
        (problem,) = running.keeper.status().problems
        assert excluding(setting_in(problem.remedy, "exclude"))(b"[app].log")
        request()
        assert running.send_wal() == running.keeper.confirmed
        assert (await doubts(stores)).notes == [f"at this moment: {problem.cause}"]
        monkeypatch.setattr(observer, "OPEN_S", 0)
        await running.until(lambda: not running.keeper._observer._deferred and running.keeper.idle, "the log")
        assert (await stored_contents(stores))["[app].log"] == log.read_bytes()

        monkeypatch.setattr(observer, "OPEN_S", 3600)
        request()
        running.keeper.received()
        running.keeper.pause()  # as at a planned switch
        await running.idle()
        assert (await stored_contents(stores))["[app].log"] == log.read_bytes()
        running.keeper.resume()
        request()
        running.keeper.received()
        running.primary.ahead_us += 601_000_000
        await running.until(lambda: not running.keeper._observer._deferred, "the end of the quiet time")
        await running.idle()
        assert (await stored_contents(stores))["[app].log"] == log.read_bytes()
        await running.until(lambda: not running.problems, "the end of the gap")


@pytest.mark.parametrize(("case", "step"), [("a small log", 9), ("an upload in parts", 100_000), ("its own set", 9)])
async def test_commits_keep_waiting_for_other_files_that_change_often(stores, root, monkeypatch, case, step):
    monkeypatch.setattr(set_observations, "_DEFERRED_READ_BYTES", 0)
    monkeypatch.setattr(set_observations, "_DEFERRED_APPENDS", 5)
    monkeypatch.setattr(set_observations, "_NAMED_CHANGES", 6)
    path = root / "file"
    path.write_bytes(b"" if case == "a small log" else LOG)
    async with keeping(stores, path if case == "its own set" else root) as running:
        for _ in range(8):
            with path.open("ab") as file:
                file.write(os.urandom(step))
            await running.commit()
        assert path.read_bytes() in (await stored_contents(stores)).values()
        assert not running.problems
        busy = running.keeper.status().busy_files
    assert [each.exclude for each in busy] == [("/file",)] * (case == "a small log")


async def test_a_large_database_is_named_sooner_than_a_small_one_and_new_uploads_never(stores, root, monkeypatch):
    monkeypatch.setattr(set_observations, "_NAMED_READ_BYTES", 10 * len(LOG))
    async with keeping(stores, root) as running:
        for request in range(20):
            write_files(root, {"large.db": os.urandom(8) + LOG, "small.db": os.urandom(8), f"upload-{request}": LOG})
            await running.commit()
            if request == 10:
                assert not running.keeper.status().busy_files
        (busy,) = running.keeper.status().busy_files
        assert (busy.path, busy.bytes) == ("large.db", len(LOG) + 8)
        running.primary.ahead_us += 601_000_000
        await running.until(lambda: not running.keeper.status().busy_files, "the end of the quiet time")


def test_the_notices_of_a_set_are_limited_and_lasting_ones_stay():
    known = {}
    add_notices(known, [SetNotice("link", "a", 1, 1, 0, 1), SetNotice("missing", "", 1, 1, 2, 1)])
    add_notices(known, (SetNotice("open", "upload", 1, n, n + 1, 1) for n in range(3, 5000)))
    assert len(known) <= 2000
    assert {each.kind for each in known.values()} == {"link", "missing", "open"}
