"""The files that a recovery writes: the destination, the restored files, the settings and the WAL segments."""

from __future__ import annotations

import errno
import json
import os
import shutil
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import pytest

from tests.support.sites.recovery import RecordedProgress
from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.errors import BadInput, Damaged, Refused, Unavailable
from threefold.kernel.lsn import Lsn
from threefold.kernel.output.progress import NoProgress
from threefold.recover.conf_overrides import SEVERED, appended
from threefold.recover.folder.destination import Destination
from threefold.recover.folder.durable_writes import disk_errors
from threefold.recover.folder.marker import MARKER, Marker, write_marker
from threefold.recover.server_settings.configure import _localize as localize
from threefold.recover.server_settings.configure import configure
from threefold.recover.snapshot.chunk_comparison import compare
from threefold.recover.snapshot.file_writer import create_files
from threefold.recover.snapshot.snapshot_restore import restore
from threefold.recover.wal.pg_wal import WalFiles
from threefold.storage.vault.chunker import ChunkNamer
from threefold.storage.vault.manifest import File, Tablespace
from threefold.storage.vault.pack import ChunkLocation

MB = 2**20
SPACES = (Tablespace(16400, "/srv/fast"), Tablespace(16401, "pg_tblspc/16401"))


def names(folder: Path) -> list[str]:
    return sorted(path.name for path in folder.iterdir())


def test_files_are_mapped_to_the_data_folder_and_tablespaces(tmp_path: Path) -> None:
    destination = Destination.of(tmp_path / "data", SPACES, {})
    assert destination.path("base/1/2") == tmp_path / "data/base/1/2"
    assert destination.path("pg_tblspc/16400/PG_18/1/2") == tmp_path / "data-tablespaces/16400/PG_18/1/2"
    assert (
        destination.path("pg_tblspc/16401/PG_18/1/2") == tmp_path / "data/pg_tblspc/16401/PG_18/1/2"
    )  # inside the data folder
    assert destination.path("tablespace_map") is None
    assert destination.path(MARKER) is None
    mapped = Destination.of(tmp_path / "data", SPACES, {16400: tmp_path / "fast"})
    assert mapped.path("pg_tblspc/16400/PG_18/1/2") == tmp_path / "fast/PG_18/1/2"
    with pytest.raises(BadInput, match="no tablespace 5"):
        Destination.of(tmp_path / "data", SPACES, {5: tmp_path / "fast"})
    latin = b"/srv/caf\xe9".decode(errors="surrogateescape")
    with pytest.raises(BadInput) as caught:
        Destination.of(tmp_path / "data", (Tablespace(16400, latin),), {5: tmp_path / "fast"})
    assert caught.value.hint == r"they have 16400 (/srv/caf\xe9)"  # the hint can be printed


def test_only_empty_and_unfinished_folders_are_used(tmp_path: Path) -> None:
    destination = Destination.of(tmp_path / "data", SPACES, {})
    assert destination.claim(Marker(snapshot="s")) is False
    assert destination.claim(Marker(snapshot="s")) is True
    mapped = Destination.of(tmp_path / "data", SPACES, {16400: tmp_path / "fast"})
    (tmp_path / "fast").mkdir()
    (tmp_path / "fast" / "precious").write_text("mine")
    with pytest.raises(Refused, match="not empty"):  # only the data folder is ours
        mapped.claim(Marker())
    assert names(tmp_path / "fast") == ["precious"]
    write_marker(destination.into, Marker(finished=True))
    with pytest.raises(Refused, match="not empty"):
        destination.claim(Marker())
    (tmp_path / "data" / MARKER).write_text("{}")
    with pytest.raises(Refused, match="not empty"):
        destination.claim(Marker())
    (tmp_path / "data" / MARKER).write_text("not json")
    with pytest.raises(Refused, match="not empty"):
        destination.claim(Marker())
    (tmp_path / "file").write_text("")
    with pytest.raises(Refused, match="not a folder"):
        Destination.of(tmp_path / "file", (), {}).claim(Marker())


def test_the_folder_of_a_running_server_is_refused(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    destination = Destination.of(tmp_path / "data", (), {})
    destination.claim(Marker())
    monkeypatch.chdir(tmp_path / "data")  # a postmaster's working directory is its data folder
    (tmp_path / "data" / "postmaster.pid").write_text(f"{os.getpid()}\n")
    with pytest.raises(Refused, match="PostgreSQL is running"):
        destination.claim(Marker())


def test_too_little_disk_space_is_reported_before_the_download(tmp_path: Path) -> None:
    destination = Destination.of(tmp_path / "data", SPACES, {})
    destination.claim(Marker())
    destination.check_room({tmp_path / "data": 1000})
    with pytest.raises(BadInput, match="bytes free"):
        destination.check_room({tmp_path / "data": 2**60})
    assert json.loads((tmp_path / "data" / MARKER).read_text())["finished"] is False
    with (
        pytest.raises(Unavailable, match="is full"),
        disk_errors(tmp_path),
        Path("/dev/full").open("wb", buffering=0) as full,
    ):
        full.write(b"x")


def test_the_settings_are_synced_before_postgresql_starts(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """After a power failure, a data folder without recovery.signal would start as a crashed primary, and diverge."""
    synced: list[int] = []
    real = os.fsync

    def recording(descriptor: int) -> None:
        synced.append(os.fstat(descriptor).st_ino)
        real(descriptor)

    destination = Destination.of(tmp_path / "data", (), {})
    destination.claim(Marker())
    (destination.into / "postgresql.auto.conf").write_bytes(b"cluster_name = '\xff'\n")
    monkeypatch.setattr(os, "fsync", recording)
    configure(destination.into, lambda before: appended(before, SEVERED), NoProgress(), signal="recovery.signal")
    for name in ("postgresql.conf", "pg_hba.conf", "pg_ident.conf", "postgresql.auto.conf", "recovery.signal"):
        assert (destination.into / name).stat().st_ino in synced, name
        assert (destination.into / name).stat().st_mode & 0o777 == 0o600
    assert synced[-2:] == [(destination.into / "recovery.signal").stat().st_ino, destination.into.stat().st_ino]
    assert (destination.into / "postgresql.auto.conf").read_bytes().startswith(b"cluster_name = '\xff'\n")


@pytest.mark.parametrize("error", [errno.EOPNOTSUPP, errno.EINVAL, errno.EBADF])
def test_a_file_system_without_preallocation_is_supported(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, error: int
) -> None:
    monkeypatch.setattr(os, "posix_fallocate", _failing(error))
    create_files([(File("big", 0o600, 3 * MB + 1, 0, 0, ()), tmp_path / "big")])
    assert (tmp_path / "big").stat().st_size == 3 * MB + 1


def test_disk_space_for_restored_files_is_preallocated(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Chunks arrive in the order of the packs. Without preallocation, the file would be fragmented."""
    file = File("big", 0o600, 3 * MB + 1, 0, 0, ())
    create_files([(file, tmp_path / "big")])
    assert (tmp_path / "big").stat().st_blocks * 512 >= 3 * MB
    monkeypatch.setattr(os, "posix_fallocate", _failing(errno.ENOSPC))
    with pytest.raises(Unavailable, match="is full"), disk_errors(tmp_path):
        create_files([(file, tmp_path / "big")])


async def test_an_interrupted_recovery_does_not_need_its_disk_space_twice(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The first run has already allocated the files."""
    chunks = 96
    namer = ChunkNamer(Keyring(bytes(32)))
    plain = [bytes([number]) * MB for number in range(chunks)]
    file = File("big", 0o600, chunks * MB, 0, 0, tuple(range(chunks)))
    places = [ChunkLocation("p", number * MB, MB, MB) for number in range(chunks)]
    manifest = SimpleNamespace(
        summary=SimpleNamespace(damaged_pages=()),
        files=[file],
        directories=[],
        places=places,
        names=[namer.name(each) for each in plain],
    )
    destination = Destination.of(tmp_path / "data", (), {})
    destination.claim(Marker())

    def usage(folder: Path) -> Any:
        taken = sum(path.stat().st_blocks * 512 for path in folder.rglob("*") if path.is_file())
        return SimpleNamespace(free=(chunks + 80) * MB - taken)  # 64 MiB must stay free, and 16 more are free

    monkeypatch.setattr(shutil, "disk_usage", usage)
    fetched: list[int] = []

    class FailingVault:
        keyring = Keyring(bytes(32))

        def __init__(self, max_chunks: int) -> None:
            self.max_chunks = max_chunks

        def expand(self, _name: bytes, _place: ChunkLocation, data: bytes, buffer: memoryview) -> memoryview:
            buffer[:] = data
            return buffer

        async def compressed_chunks(self, wanted: list[tuple[bytes, ChunkLocation]]) -> list[bytes]:
            if len(fetched) >= self.max_chunks:
                raise Unavailable("the stores are unavailable")
            numbers = [place.offset // MB for _, place in wanted]
            fetched.extend(numbers)
            return [plain[number] for number in numbers]

    async def run(vault: FailingVault, *, resumed: bool) -> None:
        await restore(
            cast("Any", vault), cast("Any", manifest), destination, NoProgress(), resumed=resumed, wal_bytes=0
        )

    with pytest.raises(Unavailable, match="are unavailable"):
        await run(FailingVault(8), resumed=False)
    await run(FailingVault(1000), resumed=True)
    assert set(fetched) == set(range(chunks))
    assert len(fetched) <= chunks + 8  # chunks that were in transit when the first run ended may be fetched again
    assert (destination.into / "big").read_bytes() == b"".join(plain)


def _failing(error: int) -> Any:
    def fail(*_: int) -> None:
        raise OSError(error, os.strerror(error))

    return fail


def test_settings_files_outside_the_folder_are_not_included(tmp_path: Path) -> None:
    notes = RecordedProgress()
    outside = tmp_path / "outside.conf"
    outside.write_text("port = 1\n")
    into = tmp_path / "data"
    (into / "conf.d").mkdir(parents=True)
    main, more, auto = into / "postgresql.conf", into / "conf.d/more.conf", into / "postgresql.auto.conf"
    main.write_text(f"include_dir 'conf.d'\ninclude '{outside}'\ninclude '../outside.conf'\ninclude 'gone'\n")
    more.write_text("include '../postgresql.conf'\ndata_directory = '/srv/of-the-primary'\n")
    auto.write_text("hba_file = '/etc/hba'\n")
    localize(into, [main, auto], notes)
    assert main.read_text().splitlines()[0] == "include_dir 'conf.d'"
    assert [line[0] for line in main.read_text().splitlines()] == ["i", "#", "#", "#"]
    assert [line[0] for line in more.read_text().splitlines()] == ["#", "#"]
    assert auto.read_text().startswith("#")
    assert len(notes.output) == 6
    assert any(note.startswith("conf.d/more.conf had data_directory = '/srv/of-the-primary'") for note in notes.output)


def test_segments_are_complete_and_named_after_their_newest_timeline(tmp_path: Path) -> None:
    files = WalFiles(tmp_path, MB, Lsn(3 * MB))
    log = bytes(range(256)) * (3 * MB // 256)
    files.write(1, Lsn(3 * MB), log[: MB + 1000])
    files.write(2, Lsn(4 * MB + 1000), log[MB + 1000 : 2 * MB + 300])
    files.finish(Lsn(5 * MB + 300))
    assert names(tmp_path) == [f"{'00000001'}{0:08X}{3:08X}", f"{2:08X}{0:08X}{4:08X}", f"{2:08X}{0:08X}{5:08X}"]
    one, two, three = (path.read_bytes() for path in sorted(tmp_path.iterdir()))
    assert one + two == log[: 2 * MB]
    assert three == log[2 * MB : 2 * MB + 300] + bytes(MB - 300)


def test_a_log_that_ends_at_a_boundary_has_no_empty_segment(tmp_path: Path) -> None:
    files = WalFiles(tmp_path, MB, Lsn(3 * MB))
    files.write(1, Lsn(3 * MB), b"x" * MB)
    files.finish(Lsn(4 * MB))
    assert len(names(tmp_path)) == 1


def test_a_gap_or_an_incomplete_log_is_refused(tmp_path: Path) -> None:
    with pytest.raises(Damaged, match="not the start of a segment"):
        WalFiles(tmp_path, MB, Lsn(3 * MB + 8))
    files = WalFiles(tmp_path, MB, Lsn(3 * MB))
    files.write(1, Lsn(3 * MB), b"x" * 10)
    with pytest.raises(Damaged, match="gap from 0/30000A"):
        files.write(1, Lsn(3 * MB + 20), b"x")
    with pytest.raises(Damaged, match="ends at 0/30000A"):
        files.finish(Lsn(3 * MB + 20))


@pytest.mark.skipif(not hasattr(os, "posix_fadvise"), reason="what the page cache holds cannot be dropped here")
async def test_files_are_compared_with_the_disk_and_not_with_the_page_cache(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """After a write error, the page cache may have the file intact although the disk does not."""
    path, complete = tmp_path / "1259", b"what the snapshot has"
    path.write_bytes(complete)
    namer = ChunkNamer(Keyring(bytes(32)))
    manifest: Any = SimpleNamespace(
        names=[namer.name(complete)], places=[ChunkLocation("pack", 0, len(complete), len(complete))]
    )
    file = File("1259", 0o600, len(complete), 0, 0, (0,))
    assert await compare(manifest, [(file, path)], namer, NoProgress()) == {path: {0}}
    # From here on, the disk has only zeros once the page cache is dropped.
    monkeypatch.setattr(os, "posix_fadvise", lambda *_: path.write_bytes(bytes(len(complete))))
    assert await compare(manifest, [(file, path)], namer, NoProgress()) == {path: set()}


@pytest.mark.parametrize("changed", [False, True])
async def test_a_chunk_after_a_short_one_is_compared_at_its_own_position(tmp_path: Path, changed: bool) -> None:
    """A file that has grown keeps the parent's short last chunk. A patch fills the rest of that MiB."""
    chunks, path, namer = [b"a" * 8192, bytes(MB), b"c" * MB], tmp_path / "77", ChunkNamer(Keyring(bytes(32)))
    manifest: Any = SimpleNamespace(
        names=[*map(namer.name, chunks)], places=[ChunkLocation("pack", 0, 0, len(chunk)) for chunk in chunks]
    )
    path.write_bytes(chunks[0].ljust(2 * MB - 1, b"\0") + bytes([changed]) + chunks[2])
    file = File("77", 0o600, 3 * MB, 0, None, (0, 1, 2))
    assert await compare(manifest, [(file, path)], namer, NoProgress()) == {
        path: {0, 2 * MB} if changed else {0, MB, 2 * MB}
    }


def test_the_needed_disk_space_is_computed_for_each_folder(tmp_path: Path) -> None:
    destination = Destination.of(tmp_path / "data", SPACES, {16400: tmp_path / "fast"})
    files = [("base/1/2", 5), ("pg_tblspc/16400/PG_18/1", 7), ("pg_tblspc/16401/PG_18/1", 11), ("tablespace_map", 13)]
    manifest = SimpleNamespace(files=[SimpleNamespace(path=path, size=size) for path, size in files])
    assert destination.space_needed(cast("Any", manifest), 100) == {tmp_path / "data": 116, tmp_path / "fast": 7}


def test_all_folders_are_checked_before_any_write(tmp_path: Path) -> None:
    space = Tablespace(1, "/old/space")
    for second, kind, message in (
        (tmp_path / "data" / "space", BadInput, "is named for two parts"),
        (tmp_path / "full", Refused, "it contains mine"),
    ):
        (tmp_path / "full").mkdir(exist_ok=True)
        (tmp_path / "full" / "mine").touch()
        with pytest.raises(kind, match=message):
            Destination.of(tmp_path / "data", (space,), {1: second}).claim(Marker())
    disk = tmp_path / "disk"
    (disk / "lost+found").mkdir(parents=True)
    with pytest.raises(Refused) as refused:
        Destination.of(disk, (), {}).check()
    assert "a new folder inside it" in refused.value.hint
    assert not (tmp_path / "data").exists()
