"""What `threefold check` finds at the path of a set, and with its reference query."""

from __future__ import annotations

import os
from dataclasses import replace
from pathlib import Path

import pytest

from tests.support.postgres.cluster import cluster
from threefold.health.requirements import file_set_check, files_survey
from threefold.health.requirements.file_set_check import LocalSet, check_path, check_query, check_watches
from threefold.health.requirements.files_survey import FolderSurvey
from threefold.health.requirements.queries import query_primary
from threefold.kernel.clock import SystemClock
from threefold.protect.files.rows.references import ReferencedFolder
from threefold.protect.files.watching.watch_limit import WatchLimit
from threefold.protect.reports.files_beacon import SetStatus


@pytest.fixture
def media(tmp_path: Path) -> LocalSet:
    (tmp_path / "media/2026").mkdir(parents=True)
    (tmp_path / "media/2026/a.pdf").write_bytes(b"12345")
    return LocalSet("media", tmp_path / "media")


async def _found(local: LocalSet) -> list[str]:
    findings, _ = await check_path(local, SystemClock())
    return [f"{each.severity.value}: {each.text} -> {each.remedy}" for each in findings]


async def test_a_folder_and_a_single_file_are_counted_without_what_is_excluded(media: LocalSet) -> None:
    (media.root / "b.tmp").write_text("x")
    (media.root / "inside").symlink_to("2026")
    for local in (replace(media, exclude=("*.tmp",)), replace(media, root=media.root / "2026/a.pdf")):
        (found,) = await _found(local)
        assert found.startswith("ok: 1 file (5 B)")


async def test_a_path_that_is_absent_or_empty_is_only_a_warning(media: LocalSet) -> None:
    (found,) = await _found(replace(media, root=media.root / "none"))
    assert found.startswith("warning: ")
    assert "not found on this host" in found
    (found,) = await _found(replace(media, exclude=("2026",)))
    assert "has no files" in found


async def test_what_would_be_left_out_is_named_and_escaped(media: LocalSet, monkeypatch: pytest.MonkeyPatch) -> None:
    (media.root / os.fsdecode(b"odd\xff\n")).write_text("x")
    (media.root / "elsewhere").symlink_to(media.root.parent)
    monkeypatch.setattr(os, "access", lambda path, _: b"odd" not in path)  # root can read every file
    monkeypatch.setattr(file_set_check, "remote_file_system", lambda _: "nfs4")
    unreadable, link, remote = await _found(media)
    assert r"cannot read 1 path (odd\xff\n)" in unreadable
    assert "1 link (elsewhere)" in link
    assert "saves cannot wait for files on nfs4" in remote
    assert len(await _found(replace(media, waits=False))) == 2


async def test_a_link_out_is_followed_accepted_or_in_another_set(media: LocalSet, tmp_path: Path) -> None:
    (tmp_path / "disk").mkdir()
    (tmp_path / "disk/b.pdf").write_text("b")
    (media.root / "old").symlink_to(tmp_path / "disk")
    _, link = await _found(media)
    assert 'set follow = ["old"] in [[files]]; or add "link:media/old" to `accept`' in link
    (followed,) = await _found(replace(media, follow=("old",)))
    assert followed.startswith("ok: 2 files")
    assert len(await _found(replace(media, others=(tmp_path / "disk",)))) == 1
    assert (await _found(replace(media, accept=("link:media/*",))))[1].startswith("ok: accepted")
    folder = ReferencedFolder(media.root, follow=("old",))
    assert [folder.resolve(each) for each in (b"old/b.pdf", b"old/../2026/a.pdf")] == [b"old/b.pdf", None]
    assert ReferencedFolder(media.root).resolve(b"old/b.pdf") is None


async def test_a_server_folder_in_a_set_fails_unless_it_is_excluded(media: LocalSet) -> None:
    for name in ("db/pg/PG_VERSION", "db/pg/global", "db/pg/pg_wal", "S1/closed"):
        (media.root / name).mkdir(parents=True)
    local = replace(media, servers={media.root / "S1": "a store", media.root.parent / "S2": "a store"})
    failed = sorted(each.partition("-> ")[2] for each in await _found(local) if each.startswith("critical"))
    assert failed == ['add "/S1" to `exclude` in [[files]]', 'add "/db/pg" to `exclude` in [[files]]']
    assert len(await _found(replace(local, exclude=("/S1", "/db/pg")))) == 1


def test_too_few_watches_give_the_command(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(file_set_check, "watch_limit", lambda: WatchLimit(8192))
    assert [each.remedy for each in check_watches([(FolderSurvey(folders=100), None)])] == [""]
    assert "max_user_watches=16384" in next(check_watches([(FolderSurvey(folders=8000), None)])).remedy
    unfinished, agent = FolderSurvey(folders=100, complete=False), SetStatus("media", "/media", waits=True, watches=200)
    assert "not finished" in next(check_watches([(unfinished, None)])).text
    assert not next(check_watches([(unfinished, agent)])).remedy
    assert "=131072" in next(check_watches([(unfinished, replace(agent, watches=59_000))])).remedy
    assert "fanotify" in next(check_watches([(unfinished, replace(agent, has_fanotify=True))])).text


def test_a_survey_without_time_says_that_it_is_incomplete(media: LocalSet) -> None:
    assert not files_survey.survey(media.root, lambda _: False, lambda: False).complete


async def test_the_reference_query_and_a_known_application_on_a_real_primary(media: LocalSet) -> None:
    async with cluster(18) as primary:
        await primary.sql("CREATE ROLE threefold LOGIN REPLICATION PASSWORD 'x'")
        await primary.sql("CREATE TABLE django_migrations AS SELECT unnest(ARRAY['2026/a.pdf', 'gone']) AS path")
        own, query = primary.dsn(user="threefold", password="x"), "SELECT path FROM django_migrations"
        for text, dsn, database, root, level, said in (
            (f"{query} WHERE path LIKE '%.pdf'", primary.dsn(), "postgres", media.root, "ok", "all are present"),
            (query, primary.dsn(), "postgres", media.root, "warning", "gone (missing)"),
            (query, primary.dsn(), "postgres", None, "ok", "not looked for on this host"),
            (query, own, "postgres", media.root, "ok", "the role may not read its tables"),
            ("SELECT name FROM django_migrations", own, "postgres", None, "warning", '"name" does not exist'),
            (query, own, "other", None, "warning", "cannot open database other"),
        ):
            finding = await check_query("media", text, dsn, database, root)
            assert (finding.severity.value, said in finding.text) == (level, True), finding
        (database,) = (await query_primary(own, "threefold")).databases
        assert database.application is not None
        assert database.application.preset.name == "Django"
