"""The sets of files in `recover`, `eject` and `verify`, on memory stores."""

from __future__ import annotations

import json
import os
import re
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from tests.support.storage.files import write_files
from tests.support.storage.written_versions import BEGAN, FOLDER, MTIME_NS, Content, Link, WrittenSet, found_in
from threefold.cli.recover.arguments import continuing_command
from threefold.cli.recover.options import RecoverOptions
from threefold.cli.recover.recovered_files import files_lines, files_steps
from threefold.host.recovering.files_step import FilesOutcome
from threefold.host.recovering.repeated_recovery import RepeatedRecovery, check_continuation, reuse_hint
from threefold.kernel.errors import BadInput, ThreefoldError
from threefold.kernel.output.progress import NoProgress
from threefold.recover.eject.export_instructions import _files_section
from threefold.recover.eject.exported_sets import export_sets
from threefold.recover.files.files_request import FilesRequest, RecoveredSet, Reuse, only_files_remain
from threefold.recover.files.set_restore import recover_files
from threefold.recover.folder.marker import MARKER, editing_marker
from threefold.recover.plan.targets import Immediate, Latest
from threefold.recover.reuse.outdated import has_gone_on
from threefold.recover.verify_stored import VerifyReport, costs_recovery, store_of, verify_set
from threefold.storage.files.choice import Moment, moment_json
from threefold.storage.files.compaction import compact
from threefold.storage.files.set_stores import stored_sets

DOCS: dict[bytes, Content] = {b"": FOLDER, b"a": b"first", b"b": b"second"}


@pytest.fixture
async def written(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> WrittenSet:
    """The database is recovered into ``data``. The sets were the folder ``live`` and the file ``live/etc/key``."""
    monkeypatch.setattr("threefold.protect.files.restoring.files_restore.sync_file_system", lambda _: None)
    (tmp_path / "data").mkdir()
    pending = {"target": "latest", "moment": moment_json(Moment(0, 1))}
    marker = {"finished": True, "finished_at": "2200-01-01T00:00:00Z", "files": pending}
    (tmp_path / "data" / MARKER).write_text(json.dumps(marker))
    docs = WrittenSet(source=str(tmp_path / "live"))
    await docs.store(DOCS)
    await WrittenSet(docs.memory, "a-key", str(tmp_path / "live/etc/key")).store({b"": b"secret"})
    return docs


async def _recover(written: WrittenSet, tmp_path: Path, **options: Any) -> dict[str, RecoveredSet]:
    stores, request = written.stores, FilesRequest(tmp_path / "data", **options)
    names = await stored_sets(written.memory)
    sets = await recover_files(
        request, names, stores=written.memory, keyring=stores.keyring, clock=stores.clock, progress=NoProgress()
    )
    return {each.name: each for each in sets}


@pytest.mark.parametrize("named", [False, True])
async def test_sets_that_the_settings_lack_are_recovered(written: WrittenSet, tmp_path: Path, named: bool) -> None:
    folder = tmp_path / ("named" if named else "data.files")
    await _recover(written, tmp_path, **({"into": folder, "production": True} if named else {}))
    assert (found_in(folder / "docs"), (folder / "a-key").read_bytes()) == (DOCS, b"secret")
    assert not (tmp_path / "live").exists()
    assert not only_files_remain(tmp_path / "data", Latest())


async def test_production_takes_absent_and_empty_original_paths(written: WrittenSet, tmp_path: Path) -> None:
    (tmp_path / "live/lost+found").mkdir(parents=True)
    await _recover(written, tmp_path, production=True)
    assert found_in(tmp_path / "live") == DOCS | {b"lost+found": FOLDER, b"etc": FOLDER, b"etc/key": b"secret"}
    assert not (tmp_path / "data.files").exists()


@pytest.mark.parametrize("mode", [0o644, 0o640])
async def test_a_key_that_its_new_parent_folder_exposes_is_named(
    written: WrittenSet, tmp_path: Path, mode: int
) -> None:
    await WrittenSet(written.memory, "env", str(tmp_path / "home/.env")).store({b"": b"secret"}, mode=mode)
    sets = await _recover(written, tmp_path, production=True)
    assert any(f"{tmp_path}/home was missing" in note for note in sets["env"].notes) == (mode == 0o644)
    assert sets["a-key"].notes == sets["docs"].notes == []


async def test_reuse_keeps_equal_files_and_sets_the_others_aside(written: WrittenSet, tmp_path: Path) -> None:
    live = tmp_path / "live"
    write_files(live, {"a": b"first", "b": b"SECOND", "new/c": b"later", "cache/d": b"kept", "etc/key": b"newer"})
    os.utime(live / "b", ns=(MTIME_NS, MTIME_NS))
    inode, reuse = (live / "a").stat().st_ino, Reuse({"docs": ["cache"], "a-key": []}, tmp_path)
    sets = await _recover(written, tmp_path, production=True, reuse=reuse)
    assert found_in(live) == DOCS | {b"cache": FOLDER, b"cache/d": b"kept", b"etc": FOLDER, b"etc/key": b"secret"}
    assert ((live / "a").stat().st_ino, (live / "a").stat().st_mtime_ns) == (inode, MTIME_NS)
    (aside,) = tmp_path.glob("data.replaced/*/files")
    assert found_in(aside / "docs") == {b"": FOLDER, b"b": b"SECOND", b"new": FOLDER, b"new/c": b"later"}
    assert (aside / "a-key/key").read_bytes() == b"newer"
    assert sets["docs"].notes == [f"moved 2 later or different files to {aside}/docs"]


async def test_reuse_leaves_the_target_of_a_link_that_was_not_followed_then(
    written: WrittenSet, tmp_path: Path
) -> None:
    write_files(tmp_path, {"disk/contract": b"never stored", "live/a": b"first"})
    (tmp_path / "live/2026").symlink_to(tmp_path / "disk")
    await written.store({b"2026": Link(bytes(tmp_path / "disk"))})
    await _recover(written, tmp_path, production=True, reuse=Reuse({"docs": []}, tmp_path), follow={"docs": ["2026"]})
    assert (tmp_path / "live/2026/contract").read_bytes() == b"never stored"


@pytest.mark.parametrize("why", ["that the stores lack", "no [[files]] table", "or the settings"])
async def test_reuse_leaves_a_folder_that_it_cannot_replace(written: WrittenSet, tmp_path: Path, why: str) -> None:
    live = tmp_path / "live"
    write_files(live, {"c": b"later"})
    await written.store({}, pending=int("lack" in why))
    reuse = Reuse({} if "table" in why else {"docs": []}, live if "settings" in why else tmp_path)
    docs = (await _recover(written, tmp_path, production=True, reuse=reuse))["docs"]
    assert (docs.into, (live / "c").exists()) == (tmp_path / "data.files/docs", True)
    assert why in docs.notes[0]


async def test_a_continued_reuse_leaves_new_files_alone(written: WrittenSet, tmp_path: Path) -> None:
    options = {"production": True, "reuse": Reuse({"docs": []}, tmp_path)}
    write_files(tmp_path / "live", {"a": b"first"})
    await written.damage(b"second", *written.memory)
    assert not (await _recover(written, tmp_path, **options))["docs"].written
    write_files(tmp_path / "live", {"c": b"of the new server"})
    await _recover(written, tmp_path, **options)
    assert (tmp_path / "live/c").exists()


async def test_reuse_leaves_files_that_are_newer_than_the_database(written: WrittenSet, tmp_path: Path) -> None:
    """The first run ended before the set, and the application was started with its old files."""
    live, newer = tmp_path / "live", {"a": b"edited", "c": b"uploaded"}
    write_files(live, newer)
    finished = datetime.fromtimestamp((live / "a").stat().st_ctime - 1, UTC)
    with editing_marker(tmp_path / "data") as marker:
        marker.finished_at = finished.isoformat()
    docs = (await _recover(written, tmp_path, production=True, reuse=Reuse({"docs": []}, tmp_path)))["docs"]
    assert {name: (live / name).read_bytes() for name in "abc"} == newer | {"b": b"second"}
    assert not docs.complete


async def test_production_leaves_live_files_alone(written: WrittenSet, tmp_path: Path) -> None:
    (tmp_path / "live/etc").mkdir(parents=True)
    (tmp_path / "live/etc/key").write_bytes(b"newer")
    sets = await _recover(written, tmp_path, production=True)
    assert found_in(tmp_path / "live") == {b"": FOLDER, b"etc": FOLDER, b"etc/key": b"newer"}
    assert found_in(tmp_path / "data.files/docs") == DOCS
    assert sets["docs"].notes == [f"{tmp_path}/live is not empty, so the files are in {tmp_path}/data.files/docs"]


async def test_each_set_fails_alone_and_another_folder_can_be_named(written: WrittenSet, tmp_path: Path) -> None:
    (tmp_path / "data.files/docs/other").mkdir(parents=True)
    sets = await _recover(written, tmp_path, configured={"new": "/srv/new"})
    assert {name: each.error and each.error.message for name, each in sets.items()} == {
        "a-key": None,
        "docs": f"{tmp_path}/data.files/docs is not empty",
        "new": "the stores have no files of new",
    }
    assert only_files_remain(tmp_path / "data", Latest())
    assert not only_files_remain(tmp_path / "data", Immediate())
    assert not only_files_remain(tmp_path / "data", Latest(), stores_as_of="2027-01-04T02:10:07.412Z")
    assert all(each.complete for each in (await _recover(written, tmp_path, into=tmp_path / "other")).values())


async def test_a_second_run_adds_what_failed_and_keeps_the_applications_work(
    written: WrittenSet, tmp_path: Path
) -> None:
    await written.damage(b"second")
    assert not (await _recover(written, tmp_path, production=True))["docs"].complete
    (tmp_path / "live/a").write_bytes(b"overwritten")
    (tmp_path / "live/c").write_bytes(b"uploaded")
    await written.damage(b"second", "S1")  # the second change undoes the first
    sets = await _recover(written, tmp_path, production=True)
    assert (sets["docs"].complete, sets["a-key"].restored) == (True, None)
    assert [(tmp_path / "live" / name).read_bytes() for name in "abc"] == [b"overwritten", b"second", b"uploaded"]


async def test_files_that_the_agent_had_not_stored_are_reported(written: WrittenSet, tmp_path: Path) -> None:
    await written.store({b"c": b"third"}, pending=2)
    docs = (await _recover(written, tmp_path))["docs"]
    assert (docs.written, docs.complete) == (True, False)
    assert docs.incomplete == "2 changed files of docs had not been stored yet"


async def test_another_export_follows_deletions_and_keeps_the_deleted_files(
    written: WrittenSet, tmp_path: Path
) -> None:
    store, stores = written.memory["S2"], written.stores
    for changes in ({b"old/c": b"third"}, {b"old/c": None}):
        await written.store(changes)
        write_files(tmp_path, {"files/docs/own": b"not in this store"})
        (found,) = await export_sets(
            store, stores.keyring, stores.clock, ["docs"], Moment(0, 1), tmp_path, NoProgress()
        )
    assert found_in(tmp_path / "files/docs") == DOCS | {b"old": FOLDER, b"own": b"not in this store"}
    assert found_in(tmp_path / "deleted-files/docs") == {b"": FOLDER, b"old": FOLDER, b"old/c": b"third"}
    assert (found.files, found.deleted_files, found.problems) == (2, 1, [])


async def test_a_store_that_is_behind_only_adds_to_an_export(written: WrittenSet, tmp_path: Path) -> None:
    store, stores = written.memory["S2"], written.stores
    behind = dict(store.objects)
    await written.store({b"a": b"newer"})
    export = partial(export_sets, store, stores.keyring, stores.clock, ["docs"], Moment(0, 1), tmp_path, NoProgress())
    await export()
    (tmp_path / "files/docs/b").unlink()
    store.objects.clear()
    store.objects.update(behind)
    assert (await export())[0].problems == []
    assert found_in(tmp_path / "files/docs") == DOCS | {b"a": b"newer"}


def _steps(sets: dict[str, RecoveredSet], folder: Path, master: str = "env:KEY") -> str:
    settings: Any = SimpleNamespace(
        files=(), files_standbys=["threefold_files"], folder=folder,
        keys=SimpleNamespace(master=master), system=SimpleNamespace(name="shop", data_dir=None, as_of=None),
    )  # fmt: skip
    outcome = FilesOutcome(list(sets.values()))
    outcome.raise_failure()
    return "\n".join([*files_lines(outcome), *files_steps(outcome, settings)])


@pytest.mark.parametrize("with_settings", [False, True])
async def test_a_renamed_set_is_marked_and_never_sent_to_its_path(
    written: WrittenSet, tmp_path: Path, with_settings: bool
) -> None:
    live, store, stores = str(tmp_path / "live"), written.memory["S2"], written.stores
    uploads = WrittenSet(written.memory, "uploads", live)
    for changes in (DOCS, {b"a": b"newer"}):
        await uploads.store(changes)
    configured = {"uploads": live, "a-key": f"{live}/etc/key"} if with_settings else {}
    text = _steps(await _recover(written, tmp_path, production=True, configured=configured), tmp_path)
    assert (tmp_path / "live/a").read_bytes() == b"newer"
    assert re.search("docs is no longer protected .* last change was at 2026-11-22.10:00", text)
    assert "Put the files" not in text
    assert "for: a-key, uploads." in text
    sets = await export_sets(
        store, stores.keyring, stores.clock, ["docs", "uploads"], Moment(0, 1), tmp_path, NoProgress(), configured
    )
    assert "Do not copy `files/docs`: docs is no longer protected" in _files_section(sets)
    assert _files_section(sets).count(live) == 1


async def test_a_set_that_was_added_after_the_target_is_no_failure(written: WrittenSet, tmp_path: Path) -> None:
    moment = replace(Moment(0, 1), end=0, at=BEGAN - timedelta(hours=1))
    (tmp_path / "data" / MARKER).write_text(json.dumps({"files": {"target": "latest", "moment": moment_json(moment)}}))
    text = _steps(await _recover(written, tmp_path), tmp_path)
    assert "so it has no files for this moment" in text
    assert "threefold files restore docs --into DIR" in text
    assert not only_files_remain(tmp_path / "data", Latest())


async def test_a_set_that_was_never_stored_gets_no_hint_to_repeat(written: WrittenSet, tmp_path: Path) -> None:
    with pytest.raises(ThreefoldError, match="not all files of new") as raised:
        _steps(await _recover(written, tmp_path, configured={"new": "/srv/new"}), tmp_path)
    assert "same command" not in raised.value.hint


async def test_the_next_step_in_a_folder_of_init_is_up(written: WrittenSet, tmp_path: Path) -> None:
    (tmp_path / "threefold.toml").touch()
    sets = await _recover(written, tmp_path, production=True)
    assert "set synchronous_standby_names" in _steps(sets, tmp_path)
    text = _steps(sets, tmp_path, "file:keys/master.key")
    assert text.endswith(f"threefold up {tmp_path} --admin postgres")
    assert "files run" not in text


def test_a_folder_inside_the_database_is_refused(tmp_path: Path) -> None:
    with pytest.raises(BadInput, match="inside the database's folder"):
        FilesRequest(tmp_path, tmp_path / "files").check()


async def _verified(written: WrittenSet, *, deep: bool) -> list[tuple[str, bool, str]]:
    report = VerifyReport()
    await verify_set(written.stores, report, NoProgress(), deep=deep)
    return [(store_of(each), costs_recovery(each), each.text) for each in report.problems]


@pytest.mark.parametrize("compacted", [False, True])
async def test_verify_tells_bad_copies_from_lost_files(written: WrittenSet, compacted: bool) -> None:
    if compacted:
        await compact(written.stores)
    assert await _verified(written, deep=True) == []
    key = await written.damage(b"first", "S1")
    await written.damage(b"second", "S2")
    written.memory["S3"].objects[key] = written.memory["S3"].objects[key][:-200]
    missing = ("S3", False, "it is missing or incomplete")
    assert await _verified(written, deep=False) == [missing]
    copies = [("S1", False, "it is damaged"), ("S2", False, "it is damaged"), missing]
    del written.memory["S3"].objects[key]
    assert await _verified(written, deep=True) == copies
    await written.damage(b"second", "S1")
    assert await _verified(written, deep=True) == [
        *copies,
        ("", True, "no store has the content of a version of 1 file: b"),
    ]


async def test_verify_names_the_files_of_a_lost_pack_without_reading_content(written: WrittenSet) -> None:
    await compact(written.stores)
    key = await written.damage(b"first")
    for store in written.memory.values():
        del store.objects[key]
    assert (await _verified(written, deep=False))[-1][1:] == (
        True,
        "no store has the content of a version of 2 files: a, b",
    )


@pytest.mark.parametrize("stored", [b"first", b"newer"])
async def test_a_repeated_run_reports_newer_versions_and_keeps_changes(written, tmp_path: Path, stored: bytes) -> None:
    docs = tmp_path / "data.files/docs"
    (tmp_path / "data.files/a-key").mkdir(parents=True)
    assert (await _recover(written, tmp_path))["a-key"].error
    await written.store({b"a": stored})
    (docs / "a").write_bytes(b"edited")
    (docs / "b").unlink()
    found = (await _recover(written, tmp_path))["docs"]
    assert found_in(docs) == {b"": FOLDER, b"a": b"edited"}
    assert found.superseded == (stored == b"newer")
    assert bool(RepeatedRecovery(reuse_hint="--reuse").advice_to_replace([found])) == found.superseded
    assert not RepeatedRecovery().advice_to_replace([found])


@pytest.mark.parametrize(("part", "timeline", "expected"), [(0, 3, False), (1, 1, False), (1, 2, False), (2, 1, True)])
async def test_a_log_that_is_behind_has_not_gone_on(part: int, timeline: int, expected: bool) -> None:
    log: Any = SimpleNamespace(extent=SimpleNamespace(part=part, timeline=timeline, end=100, history_files={}))
    assert await has_gone_on(log, Moment(1, 2, end=100)) == expected


async def test_an_unreadable_log_is_no_reason_to_replace_the_database(written: WrittenSet, tmp_path: Path) -> None:
    parts: Any = SimpleNamespace(stores=written.memory, keyring=written.stores.keyring, clock=written.stores.clock)
    order: Any = SimpleNamespace(folder=tmp_path / "data", database=SimpleNamespace(only=None), is_latest=True)
    found = await check_continuation(order, parts, pytest.fail)
    assert found.problem
    assert "keep this database" in str(found.problem.hint)
    assert not found.advice_to_replace()


def test_the_printed_commands_keep_the_choices_but_accept_no_loss() -> None:
    hint = reuse_hint(["recover", "--wal-dir=/wal", "--accept-loss", "--set", "a=*"], Path("/data"))
    assert hint.endswith("threefold recover --set 'a=*' --into /data --reuse")
    assert "--snapshot old" in continuing_command(RecoverOptions(snapshot="old"), Path("/data"))
