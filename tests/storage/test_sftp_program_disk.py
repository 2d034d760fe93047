"""What threefold-sftp keeps lasts for its period: with a wrong clock, on a full disk, and after a power cut."""

from __future__ import annotations

import fcntl
import itertools
import json
import os
import random
import shutil
import stat
import struct
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from datetime import UTC, datetime
from pathlib import Path

import pytest

from tests.support.full_disk import fill
from tests.support.storage.sftp_program import DAY_S, Client, ServerClock, served_store
from tests.support.storage.sftp_servers import can_mount, system_program
from tests.support.waiting import HANG_S
from threefold.storage.stores import object_version
from threefold.storage.stores.sftp import packets, sftp_program
from threefold.storage.stores.sftp.packets import Status

BOTH = {("log/1", b"small"), ("packs/1", b"a larger one")}


@pytest.fixture(autouse=True)
def small_limit(monkeypatch) -> None:
    monkeypatch.setattr(sftp_program, "MAX_JOINED_BYTES", 8)


@pytest.fixture
def clock(monkeypatch) -> ServerClock:
    monkeypatch.setattr(sftp_program, "time", clock := ServerClock())
    return clock


@pytest.fixture
def client(tmp_path: Path, clock) -> Iterator[Client]:
    with Client(served_store(tmp_path)) as client:
        _create_and_remove(client)
        yield client


def _create_and_remove(client: Client) -> None:
    for key, body in BOTH:
        assert client.must(packets.create("store", key, body)).value() == b"created"
        client.must(packets.remove(f"store/{key}"))


def _after_expiry(client: Client) -> set[tuple[str, bytes]]:
    client.kept.expire()
    return client.contents()


@contextmanager
def _mounted(folder: Path, *arguments: str | Path) -> Iterator[Path]:
    folder.mkdir(exist_ok=True)
    if not can_mount() or subprocess.run(["mount", *arguments, folder], check=False).returncode:
        pytest.skip("needs the right to mount a small file system")
    try:
        yield folder
    finally:
        subprocess.run(["umount", folder], check=True)


def _make_ext4(*arguments: str | Path) -> None:
    subprocess.run([system_program("mkfs.ext4"), "-q", *arguments], check=True, capture_output=True)


def test_objects_expire_after_the_period_and_the_history_then_begins_later(client: Client, clock) -> None:
    removed = max(row[4] for row in client.versions("store"))
    clock.advance(14 * DAY_S)
    assert _after_expiry(client) == BOTH
    assert client.status()["complete_since"] < removed
    clock.advance(3600)
    assert _after_expiry(client) == set()
    assert (client.status()["complete_since"], client.status()["kept_files"]) == (removed, 0)


@pytest.mark.parametrize("jumping", ["wall", "running"])
def test_a_clock_that_jumps_ahead_does_not_end_the_period(jumping: str, client: Client, clock) -> None:
    jump = 400 * DAY_S * 10**9
    setattr(clock, jumping, getattr(clock, jumping) + jump)
    clock.advance(13 * DAY_S)
    assert _after_expiry(client) == BOTH
    setattr(clock, jumping, getattr(clock, jumping) - jump)
    assert _after_expiry(client) == BOTH
    clock.advance(2 * DAY_S)
    assert _after_expiry(client) == set()


def _shown(client: Client, at: int, now: int = 0) -> set[str]:
    """The keys that the server has as of a time, which it must be able to show."""
    assert client.status(now=now)["complete_since"] <= at
    return {row[0] for row in client.versions("store", arrived_before=at, removed_after=at, now=now)}


@pytest.mark.parametrize("days", [-400, -1, 1, 3, 30, 40_000])
def test_a_clock_that_was_wrong_for_a_moment_costs_no_history_and_no_object(days: int, client: Client, clock) -> None:
    early = {"format", "log/early"}
    for key in early:
        client.must(packets.create("store", key, b"x"))
    before = clock.time_ns()
    clock.advance(600)
    clock.wall += days * DAY_S * 10**9
    client.must(packets.create("store", "wal/1", b"x"))
    client.must(packets.remove("store/log/early"))
    assert _shown(client, before, now=before + 600 * 10**9) >= early
    clock.wall -= days * DAY_S * 10**9
    client.kept.expire()
    clock.advance(600)

    good = [clock.time_ns()]
    assert _shown(client, before) >= early
    for day in range(1, 35):
        clock.advance(DAY_S)
        client.must(packets.create("store", f"packs/day-{day}", b"x"))
        client.kept.expire()
        good.append(clock.time_ns())
        oldest = max(0, day - 13)
        assert _shown(client, good[oldest]) == {"format", "wal/1", *(f"packs/day-{n + 1}" for n in range(oldest))}
    assert client.status()["complete_since"] > before


def test_a_clock_that_is_behind_claims_nothing_that_has_expired(client: Client, clock) -> None:
    removed = max(row[4] for row in client.versions("store"))
    clock.advance(15 * DAY_S)
    assert _after_expiry(client) == set()
    now = clock.time_ns()
    clock.wall -= 400 * DAY_S * 10**9
    assert client.status(now=now)["complete_since"] == removed


def test_a_history_that_version_1_has_disowned_comes_back(client: Client, clock) -> None:
    clock.advance(2 * 3600)
    good = clock.time_ns()
    clock.advance(60)
    _create_and_remove(client)
    clock.advance(14 * DAY_S - 3600)
    client.kept.expire()
    with client.kept.lock() as state:
        of_version_1 = {name: state[name] for name in state.keys() - {"begins", "set_backs", "has_jumped"}}
        client.kept.save({**of_version_1, "since": state["now"]})
    assert good - 60 * 10**9 < client.status()["complete_since"] <= good + 10**6


def test_free_spares_what_a_clock_has_dated_ahead(client: Client, clock) -> None:
    clock.wall += 30 * DAY_S * 10**9
    early = {"wal/live": b"x", "wal/small": b"x", "wal/large": bytes(100)}
    for key, body in early.items():
        client.must(packets.create("store", key, body))
    clock.wall -= 30 * DAY_S * 10**9
    client.kept.expire()
    clock.advance(3600)
    attack = datetime.fromtimestamp(clock.wall / 1e9, UTC).isoformat()
    clock.advance(1)
    client.must(packets.create("store", "wal/junk", b"x"))
    client.must(packets.remove("store/wal/junk"))
    client.together(packets.remove("store/wal/small"), packets.remove("store/wal/large"))
    given = sftp_program.parser().parse_args(["free", "dr", "--arrived-after", attack, "--yes"])
    sftp_program.free_later(client.kept, given)
    assert client.contents() == {*BOTH, *early.items()}


def test_only_the_time_since_the_boot_counts_after_a_restart_with_a_wrong_clock(client: Client, clock) -> None:
    with client.kept.lock() as state:
        client.kept.save({**state, "boot": "an earlier one"})
    clock.wall += 400 * DAY_S * 10**9
    clock.running = 13 * DAY_S * 10**9
    assert _after_expiry(client) == BOTH
    clock.advance(2 * DAY_S)
    assert _after_expiry(client) == set()


def test_a_lost_state_begins_the_period_anew(client: Client, clock, tmp_path: Path) -> None:
    clock.advance(13 * DAY_S)
    for path in tmp_path.glob(".kept/state-*"):
        path.write_bytes(b"damaged")
    assert _after_expiry(client) == BOTH
    clock.advance(13 * DAY_S)
    assert _after_expiry(client) == BOTH


@pytest.mark.parametrize("is_held", [False, True])
def test_a_session_expires_objects_by_itself_unless_they_are_held(is_held: bool, tmp_path: Path) -> None:
    with Client(served_store(tmp_path)) as client:
        _create_and_remove(client)
        with client.kept.lock() as state:
            client.kept.save({**state, "held": is_held, "elapsed": 15 * DAY_S * 10**9})
        command = [sys.executable, "-IS", sftp_program.__file__, "serve", "--folder", tmp_path]
        subprocess.run(command, input=b"", check=True, timeout=HANG_S)
        assert client.contents() == (BOTH if is_held else set())


def test_a_history_fails_if_it_is_overtaken_by_the_expiry(client: Client, clock) -> None:
    client.must(packets.create("store", "format", b"x"))
    listing = client.kept.history(("store",), ("store",), {})
    next(listing)
    clock.advance(15 * DAY_S)
    client.kept.expire()
    with pytest.raises(OSError, match="expired during the listing"):
        list(listing)


def test_the_program_spares_the_packs_that_a_view_shows() -> None:
    assert sftp_program.PACK_PREFIXES == object_version._PACK_PREFIXES
    assert object_version.DELETION_MARGIN.total_seconds() <= sftp_program.LATE_PACKS / sftp_program.SECOND


def test_a_narrow_history_reads_no_index_of_the_kept_log(client: Client, clock, monkeypatch) -> None:
    monkeypatch.setattr(sftp_program.Joined, "index", None)
    assert client.versions("store", "wal") == []
    assert client.versions("store", removed_after=clock.time_ns()) == []
    assert client.versions("store", arrived_before=1) == []


def test_a_history_gives_a_sign_of_life_for_each_folder_and_skipped_frame(client: Client, tmp_path: Path) -> None:
    def signs() -> int:
        return list(client.kept.history(("store",), ("store",), {"arrived_before": 1})).count(None)

    before = signs()
    for top in ("store", ".kept/0/store"):
        (tmp_path / top / "empty").mkdir()
    _create_and_remove(client)
    assert signs() == before + 5  # two folders, two frames and a large file


def test_a_status_counts_only_for_a_while(client: Client, clock, monkeypatch) -> None:
    whole = client.status()["kept_files"]
    monkeypatch.setattr(clock, "monotonic_ns", itertools.count(clock.running, sftp_program.SECOND // 2).__next__)
    assert client.status()["kept_files"] == 2 < whole
    assert client.kept.status(())["kept_files"] == whole


@pytest.mark.parametrize("kind", ["tmpfs", "ext4"])
def test_late_objects_are_freed_from_a_joined_file_on_a_full_disk(kind: str, tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr(sftp_program, "MAX_JOINED_BYTES", 100_000)
    arguments: list[str | Path] = ["-t", "tmpfs", "-o", "size=4m", "tmpfs"]
    if kind == "ext4":
        _make_ext4("-m0", tmp_path / "image", "8M")
        arguments = ["-o", "loop", tmp_path / "image"]

    with _mounted(tmp_path / "disk", *arguments) as disk, Client(served_store(disk)) as client:
        early = {f"log/{number}": os.urandom(90_000) for number in range(3)}
        late = {f"log/late-{number}": bytes(3000) for number in range(400)}
        for key, body in early.items():
            client.must(packets.create("store", key, body))
        mount_point = Path(client.kept.tree.root, "unmounted")
        mount_point.mkdir()
        attack = datetime.now(UTC).isoformat()
        client.together(*(packets.create("store", *each) for each in late.items()))
        junk = list(late)
        # The late objects are in a frame with early ones, in frames between two such frames, and at the end.
        alone = [[each] for each in junk[200:]]
        for keys in (["log/0", *junk[:200], "log/1"], *alone[:100], ["log/2"], *alone[100:]):
            client.together(*(packets.remove(f"store/{key}") for key in keys))
        listed = [row for row in client.versions("store") if row[0] in early]
        with suppress(OSError), (disk / "filler").open("wb", buffering=0) as filler:
            while filler.write(bytes(1024)):
                pass

        given = sftp_program.parser().parse_args(["free", "dr", "--arrived-after", attack, "--yes"])
        for _ in range(2):
            sftp_program.free_later(client.kept, given)
            assert client.versions("store") == listed
            for key, version, *_ in listed:
                assert client.must(packets.read_version(f"store/{key}", version, 0, 100_000)).value() == early[key]
            assert client.status()["kept_bytes"] < 330_000
        assert mount_point.is_dir()
        _create_and_remove(client)
        assert client.contents() > BOTH


def test_a_file_that_cannot_be_read_or_linked_is_moved(client: Client, monkeypatch) -> None:
    def denied(*_: object) -> None:
        raise PermissionError

    client.must(packets.create("store", "packs/2", b"belongs to root"))
    monkeypatch.setattr(os, "link", denied)
    client.must(packets.remove("store/packs/2"))
    assert client.contents() == {*BOTH, ("packs/2", b"belongs to root")}


def test_a_full_or_read_only_disk_is_read_and_drops_nothing(tmp_path: Path, clock) -> None:
    with _mounted(tmp_path / "disk", "-t", "tmpfs", "-o", "size=1m", "tmpfs") as disk:
        with Client(served_store(disk)) as client:
            _create_and_remove(client)
            client.must(packets.create("store", "wal/1", b"live"))
            client.must(packets.create("store", "probe/reserve/0", bytes(50_000)))
            fill(disk)
            assert client.must(packets.create("store", "log/2", b"x")).value() == b"not done"
            assert client.ask(packets.remove("store/wal/1")).status == Status.FAILURE
            assert not client.ask(packets.open_for_writing("store/wal/1")).ok
            assert _after_expiry(client) == {*BOTH, ("wal/1", b"live")}
            assert [(each["removed"], each["refused"]) for each in client.status()["hours"].values()] == [(2, 1)]
            client.must(packets.remove("store/probe/reserve/0"))
            assert client.must(packets.create("store", "prune/1", b"x")).value() == b"created"

        subprocess.run(["mount", "-o", "remount,ro", disk], check=True)
        command = [sys.executable, "-IS", sftp_program.__file__, "serve", "--folder", disk]
        done = subprocess.run(command, input=packets.kept_status("").encode(1), check=True, capture_output=True)
        assert (json.loads(done.stdout[13:])["kept_bytes"] > 0, done.stderr) == (True, b"")
        with Client(client.kept) as reader:
            assert reader.contents() > BOTH

        subprocess.run(["mount", "-o", "remount,rw", disk], check=True)
        (disk / "filler").rename(disk / "first-filler")
        fill(disk)
        clock.advance(15 * DAY_S)
        client.kept.expire()
        assert shutil.disk_usage(disk).free > 0


class SyncedOnly:
    """Records what each fsync covers. `restore` builds the folder that a power cut leaves in the worst case."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self.synced: dict[int, bytes | dict[str, tuple[int, bool]]] = {}
        self.pinned: list[int] = []  # so that no inode is used again
        for path in (root, *root.rglob("*")):
            with sftp_program.opened(str(path)) as fd:
                self.fsync(fd)

    def fsync(self, fd: int) -> None:
        self.pinned.append(os.dup(fd))
        path = Path(f"/proc/self/fd/{fd}")
        if stat.S_ISDIR(os.fstat(fd).st_mode):
            self.synced[os.fstat(fd).st_ino] = {
                each.name: (each.stat().st_ino, each.is_dir()) for each in path.iterdir()
            }
        else:
            self.synced[os.fstat(fd).st_ino] = path.read_bytes()

    def restore(self, target: Path, inode: int = 0) -> Path:
        target.mkdir()
        for name, (below, is_folder) in self.synced.get(inode or self.root.stat().st_ino, {}).items():
            if is_folder:
                self.restore(target / name, below)
            else:
                (target / name).write_bytes(self.synced.get(below, b""))
        return target


def test_an_object_is_synced_before_its_answer_and_kept_before_its_name_goes(tmp_path: Path, monkeypatch) -> None:
    root = tmp_path / "home"
    kept = served_store(root)
    disk = SyncedOnly(root)
    monkeypatch.setattr(os, "fsync", disk.fsync)
    cuts = (tmp_path / str(number) for number in itertools.count())
    removed = set()
    unlink = os.unlink

    def cut_and_unlink(path: str) -> None:
        if ".tmp-" not in path:
            removed.add((os.path.relpath(path, root / "store"), Path(path).read_bytes()))
            after = disk.restore(next(cuts))
            shutil.rmtree(after / "store")
            with Client(served_store(after)) as reader:
                assert reader.contents() == removed
        unlink(path)

    with Client(kept) as client, monkeypatch.context() as patches:
        patches.setattr(os, "unlink", lambda path, **more: unlink(path, **more) if more else cut_and_unlink(path))
        for number, (key, body) in enumerate([*BOTH, *BOTH, ("log/deep/1", b"x"), ("log/deep/2", b"y")]):
            client.must(packets.create("store", key, body + bytes([number])))
            assert (disk.restore(next(cuts)) / "store" / key).read_bytes() == body + bytes([number])
            client.must(packets.remove(f"store/{key}"))
            if number == 1:  # the next create must sync the folders that it makes anew
                for folder in ("store/log", "store/packs"):
                    client.must(packets.rmdir(folder))
    assert len(removed) == 6
    for fd in disk.pinned:
        os.close(fd)


@pytest.mark.slow
def test_a_power_cut_under_ext4_loses_no_confirmed_object(tmp_path: Path, monkeypatch) -> None:
    """EXT4_IOC_SHUTDOWN without a flush of the journal stops all writes at once, as xfstests does it."""
    monkeypatch.setattr(sftp_program, "MAX_JOINED_BYTES", 500)
    image = tmp_path / "image"
    _make_ext4(image, "64M")
    dice = random.Random(1)
    confirmed: set[tuple[str, bytes]] = set()
    sent: dict[str, bytes] = {}

    def work(client: Client, name: str, enough: threading.Semaphore) -> None:
        for round_ in itertools.count():
            batch = {f"log/{name}/{round_}-{n}": os.urandom(100 + 200 * n) for n in range(4)}
            sent.update(batch)
            replies = client.together(*(packets.create("store", *each) for each in batch.items()))
            created = [key for key, each in zip(batch, replies, strict=True) if each.ok and each.value() == b"created"]
            confirmed.update((key, batch[key]) for key in created)
            client.together(*(packets.remove(f"store/{key}") for key in created[1:]))
            enough.release()
            if len(created) < len(batch):
                return

    for cut in range(8):
        with _mounted(tmp_path / "disk", "-o", "loop", image) as disk:
            kept = served_store(disk)
            with Client(kept) as one, Client(kept) as other:
                assert confirmed <= one.contents() <= set(sent.items())
                enough = threading.Semaphore(0)
                threads = [
                    threading.Thread(target=work, args=(each, f"{cut}-{n}", enough))
                    for n, each in enumerate((one, other))
                ]
                for thread in threads:
                    thread.start()
                for _ in range(dice.randrange(3, 12)):
                    assert enough.acquire(timeout=HANG_S)
                assert disk.is_mount()
                with sftp_program.opened(str(disk)) as fd:
                    fcntl.ioctl(fd, 0x8004587D, struct.pack("I", 2))
                for thread in threads:
                    thread.join()
    assert len(confirmed) > 80
