"""The files of a recovery on real mounts: small disks, mount points and mounted files."""

from __future__ import annotations

import ctypes
import json
import os
import random
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from tests.support.storage.files import memory_set, store_folder, write_files
from tests.support.storage.written_versions import FOLDER, WrittenSet, found_in
from threefold.cli.recover.recovered_files import files_lines
from threefold.host.recovering.files_step import FilesOutcome, _with_settings
from threefold.kernel.errors import ThreefoldError
from threefold.kernel.output.progress import NoProgress
from threefold.protect.files.restoring import restore_room, sweep
from threefold.protect.files.restoring import target_disk as restore_disk
from threefold.protect.files.restoring.hold import RestoreHold, check_hold, restored_to, write_hold
from threefold.recover.files import set_restore
from threefold.recover.files.files_request import FilesRequest, RecoveredSet
from threefold.recover.files.set_restore import recover_files
from threefold.recover.folder.marker import MARKER
from threefold.storage.files.choice import Moment, moment_json
from threefold.storage.files.set_stores import SetStores

MIB = 2**20
Mount = Callable[..., None]


@pytest.fixture
def mount(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Mount]:
    """Mounts at a place with the given options. The database is recovered into ``data``."""
    monkeypatch.setattr("threefold.protect.files.restoring.files_restore.sync_file_system", lambda _: None)
    monkeypatch.setattr(set_restore, "ends_with_container", lambda _: False)
    pending = {"target": "latest", "moment": moment_json(Moment(0, 1))}
    marker = {"finished": True, "finished_at": "2200-01-01T00:00:00Z", "files": pending}
    write_files(tmp_path, {f"data/{MARKER}": json.dumps(marker).encode()})
    (tmp_path / "live").mkdir()
    places: list[Path] = []

    def run(place: Path, *options: Any) -> None:
        if subprocess.run(["mount", *options, place], capture_output=True, check=False).returncode:
            pytest.skip("a small file system needs the right to mount")
        places.extend({place} - {*places})

    yield run
    for place in reversed(places):
        subprocess.run(["umount", "-l", place], check=True)


def _disk(megabytes: int) -> tuple[str, ...]:
    return "-t", "tmpfs", "-o", f"size={megabytes}m", "disk"


async def _recover(stores: SetStores, tmp_path: Path, **options: Any) -> RecoveredSet:
    request = FilesRequest(tmp_path / "data", production=True, **options)
    (found,) = await recover_files(
        request, [stores.name], stores=stores.stores, keyring=stores.keyring, clock=stores.clock, progress=NoProgress()
    )
    return found


@pytest.mark.parametrize("in_container", [False, True])
async def test_files_go_into_a_mount_point_and_nothing_there_is_lost(
    tmp_path: Path, mount: Mount, monkeypatch: pytest.MonkeyPatch, in_container: bool
) -> None:
    monkeypatch.setattr(set_restore, "ends_with_container", lambda _: in_container)
    written = WrittenSet(source=str(live := tmp_path / "live"))
    await written.store({b"": FOLDER, b"key": b"old", b"same": b"1", b"a": b"2"})
    mount(live, *_disk(1))
    write_files(live, {".htaccess": b"deny", "key": b"new", "same": b"1", "lost+found/1": b"3"})
    found = await _recover(written.stores, tmp_path)
    assert (found.into, found.complete) == (live, True)
    kept = [(live / name).read_bytes() for name in ("key", "a", ".htaccess", "lost+found/1")]
    assert kept == [b"old", b"2", b"deny", b"3"]
    aside = Path(found.notes[0].removeprefix("moved 1 different file to "))
    assert (found_in(aside), aside.is_relative_to(live)) == ({b"": FOLDER, b"key": b"new"}, in_container)


@pytest.mark.parametrize(("present", "size"), [(b"", 3), (b"fresh", 3), (b"fresh", 2 * MIB + 1), (b"fresh", 0)])
async def test_a_mounted_file_in_a_read_only_folder_is_written_in_place(
    tmp_path: Path, mount: Mount, present: bytes, size: int
) -> None:
    written, content = WrittenSet(source=str(key := tmp_path / "live/key")), os.urandom(size)
    await written.store({b"": content})
    write_files(tmp_path, {"on the host": present, "live/key": b""})
    mount(key.parent, "--bind", "-o", "ro", key.parent)
    mount(key, "--bind", tmp_path / "on the host")
    assert (await _recover(written.stores, tmp_path)).complete
    assert ((tmp_path / "on the host").read_bytes(), key.stat().st_mode & 0o777) == (content, 0o640)
    assert [each.read_bytes() for each in tmp_path.glob("data.replaced/*/files/docs/key")] == [present]


async def test_a_mounted_file_with_other_content_fails_each_run_until_it_is_emptied(
    tmp_path: Path, mount: Mount, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(set_restore, "ends_with_container", lambda _: True)
    written = WrittenSet(source=str(key := tmp_path / "live/key"))
    await written.store({b"": b"stored"})
    write_files(tmp_path, {"on the host": b"fresh", "live/key": b""})
    mount(key, "--bind", tmp_path / "on the host")
    for _ in range(2):
        assert ((await _recover(written.stores, tmp_path)).complete, key.read_bytes()) == (False, b"fresh")
    os.truncate(key, 0)
    assert ((await _recover(written.stores, tmp_path)).complete, key.read_bytes()) == (True, b"stored")


async def test_a_file_that_is_written_while_it_is_set_aside_stays(
    tmp_path: Path, mount: Mount, monkeypatch: pytest.MonkeyPatch
) -> None:
    written = WrittenSet(source=str(live := tmp_path / "live"))
    await written.store({b"": FOLDER, b"a": b"stored"})
    mount(live, *_disk(1))
    write_files(live, {"a": b"1"})
    monkeypatch.setattr(sweep, "sync_file_system", lambda _: write_files(live, {"a": b"written since"}))
    assert not (await _recover(written.stores, tmp_path)).complete
    assert (live / "a").read_bytes() == b"written since"


async def test_a_disk_inside_the_set_takes_its_files_and_is_synced(
    tmp_path: Path, mount: Mount, monkeypatch: pytest.MonkeyPatch
) -> None:
    written, content = WrittenSet(source=str(live := tmp_path / "live")), os.urandom(2 * MIB)
    await written.store({b"": FOLDER, b"uploads": FOLDER, b"uploads/a": content})
    mount(live, *_disk(1))
    (live / "uploads").mkdir()
    mount(live / "uploads", *_disk(3))
    assert (await _recover(written.stores, tmp_path)).complete
    assert (live / "uploads/a").read_bytes() == content
    synced: list[int] = []
    library = SimpleNamespace(syncfs=lambda descriptor: synced.append(os.fstat(descriptor).st_dev))
    monkeypatch.setattr(ctypes, "CDLL", lambda *_, **__: library)
    restore_disk.sync_file_system(live)
    assert set(synced) == {live.stat().st_dev, (live / "uploads").stat().st_dev}


@pytest.mark.usefixtures("mount")
@pytest.mark.parametrize("others", [{}, {"passwd": b"of this machine"}])
async def test_a_folder_with_the_settings_is_written_only_if_it_has_nothing_else(
    tmp_path: Path, others: dict[str, bytes]
) -> None:
    written = WrittenSet(source=str(live := tmp_path / "live"))
    await written.store({b"": FOLDER, b"passwd": b"stored"})
    write_files(live, {"dr/threefold.toml": b"", **others})
    found = await _recover(written.stores, tmp_path, settings=live / "dr")
    assert (live / "passwd").read_bytes() == others.get("passwd", b"stored")
    if others:
        hold = RestoreHold("docs", str(live), 1, str(tmp_path / "data"), aside=str(found.into))
        assert "then: cp -aT" in hold.refusal(live / "dr/hold").hint, "the command moves the settings away"


@pytest.mark.skipif(os.geteuid() != 0, reason="needs root")
@pytest.mark.usefixtures("mount")
async def test_the_settings_of_this_machine_decide_the_owners(tmp_path: Path) -> None:
    written = WrittenSet(source=str(live := tmp_path / "live"))
    await written.store({b"": FOLDER, b"a": b"1"}, user=b"root", uid=4242)
    table = SimpleNamespace(name="docs", path=str(live), is_bucket=False, owners="number", follow=())
    system = SimpleNamespace(as_of=None, accept=())
    settings: Any = SimpleNamespace(files=[table], folder=tmp_path / "dr", path=Path, system=system)
    owners = _with_settings(FilesRequest(tmp_path / "data"), settings).configured_owners
    await _recover(written.stores, tmp_path, configured_owners=owners)
    assert (live / "a").stat().st_uid == 4242


async def test_a_read_only_mount_is_left_alone(tmp_path: Path, mount: Mount) -> None:
    written = WrittenSet(source=str(live := tmp_path / "live"))
    await written.store({b"": FOLDER, b"a": b"2"})
    write_files(live, {"a": b"1"})
    mount(live, "--bind", "-o", "ro", live)
    assert (await _recover(written.stores, tmp_path)).into == tmp_path / "data.files/docs"


@pytest.mark.parametrize("name", ["live", "key", "missing/parent", "used"])
def test_the_printed_command_works(tmp_path: Path, mount: Mount, name: str) -> None:
    mount(tmp_path / "live", *_disk(1))
    write_files(tmp_path, {"live/a": b"new", "key": b"", "host": b"new", "used/a": b"new", "used.replaced/a": b"1"})
    mount(tmp_path / "key", "--bind", tmp_path / "host")
    write_files(tmp_path, {"aside" if name == "key" else "aside/a": b"recovered"})
    write_hold(tmp_path / "hold", hold := RestoreHold("docs", str(tmp_path / name), 1, str(tmp_path / "data")))
    refusal = restored_to(tmp_path / "hold", hold, tmp_path / "aside")
    assert refusal is not None
    subprocess.run(["sh", "-c", refusal.hint.partition("then: ")[2].partition(" (")[0]], check=True)
    check_hold(tmp_path / "hold", tmp_path / name, 2)
    kept = [content for path, content in found_in(tmp_path).items() if path != b"host"]
    assert kept.count(b"new") == 3


async def test_a_sparse_file_fits_the_disk_that_it_came_from(tmp_path: Path, mount: Mount) -> None:
    stores, live = memory_set(), tmp_path / "live"
    with (live / "image").open("wb") as image:
        for at in (*range(5000, 20 * MIB, MIB), 5000 * MIB):
            os.pwrite(image.fileno(), os.urandom(100), at)
        image.truncate(6000 * MIB + 7)
    (live / "blank").touch()
    os.truncate(live / "blank", 3 * MIB)
    await store_folder(stores, live)
    with (live / "image").open("rb") as image:
        mount(live, *_disk(1))
        assert (await _recover(stores, tmp_path)).complete
        with (live / "image").open("rb") as copy:
            assert all(
                os.pread(copy.fileno(), MIB, n * MIB) == os.pread(image.fileno(), MIB, n * MIB) for n in (0, 19, 5000)
            )
    assert [(live / name).stat().st_size for name in ("image", "blank")] == [6000 * MIB + 7, 3 * MIB]


@pytest.mark.parametrize("case", ["random", "compressible", "quota"])
async def test_a_file_that_does_not_fit_holds_back_no_other_and_the_same_command_continues(
    tmp_path: Path, mount: Mount, monkeypatch: pytest.MonkeyPatch, case: str
) -> None:
    generator = random.Random(1)
    large = b"".join(bytes([n]) * MIB for n in range(1, 7)) if case == "compressible" else generator.randbytes(6 * MIB)
    others = {b"medium": generator.randbytes(MIB + 1)} | {b"z%d" % n: generator.randbytes(9000) for n in range(50)}
    written = WrittenSet(source=str(live := tmp_path / "live"))
    await written.store({b"": FOLDER, b"a large one": large, b"n" * 300: b"1", **others})
    mount(live, *_disk(4))
    if case == "quota":  # which the free space does not show
        monkeypatch.setattr(restore_room, "free_bytes", lambda _: None)
    found = await _recover(written.stores, tmp_path)
    assert found_in(live) == {b"": FOLDER, **others}
    lines = "\n".join(files_lines(FilesOutcome([found])))
    assert ("a large one: " in lines, "nnn: cannot write it: File name too long" in lines) == (True, True)
    with pytest.raises(ThreefoldError, match="not all files of docs") as raised:
        FilesOutcome([found]).raise_failure()
    assert raised.value.hint.startswith("free disk space and run the same command again")
    mount(live, "-o", "remount,size=9m")
    await _recover(written.stores, tmp_path)
    assert (live / "a large one").read_bytes() == large
