"""The rules of threefold-sftp hold for any requests: those of a model with two sessions, and mutated ones."""

from __future__ import annotations

import json
import os
import random
import struct
import subprocess
import sys
import zlib
from pathlib import Path

import psutil
import pytest

from tests.support.storage.sftp_program import Client, served_store
from tests.support.waiting import HANG_S
from threefold.storage.stores.sftp import packets, sftp_program
from threefold.storage.stores.sftp.packets import PacketType, SftpReply, SftpRequest, Status, _strings

STORE = "dr/probe"  # a system may have this name
OBJECTS = ["format", "log/1", "log/2", "files/probe/1", "files/beacons/1", "new/1"]
FOLDERS = ["", "dr", STORE, f"{STORE}/files", f"{STORE}/log", f"{STORE}/log/1", "other"]
TEMPORARY = [f"{STORE}/.threefold/.tmp-1", f"{STORE}/log/.tmp-2"]
FOREIGN = [".bashrc", ".ssh/authorized_keys", ".kept/state-0", "../outside", "link/outside", f"{STORE}/../../.profile"]
PATHS = [
    *(f"{STORE}/{key}" for key in (*OBJECTS, "beacons/1", "probe/1")),
    *(f"{folder}/.threefold{rest}".lstrip("/") for folder in FOLDERS for rest in ("", "/marker")),
    *FOLDERS,
    *TEMPORARY,
    *FOREIGN,
]


@pytest.fixture
def root(tmp_path: Path, monkeypatch) -> Path:
    monkeypatch.setattr(os, "fsync", lambda fd: None)  # test_sftp_program_disk.py tests the syncs
    monkeypatch.setattr(sftp_program, "MAX_JOINED_BYTES", 6)
    root = tmp_path / "home"
    served_store(root, STORE)
    for name in (".bashrc", ".ssh/authorized_keys", "../outside", *(f"{STORE}/{key}" for key in OBJECTS[:-1])):
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(name[-5:])
    for name in ("beacons", "probe"):
        (root / STORE / name).mkdir()
    (root / "link").symlink_to(tmp_path)
    return root


class Model:
    """Remembers every object that has had a name, and the files that the key must not reach."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self.named: dict[tuple[str, int], bytes] = {}
        self.foreign = self._foreign()
        self.look()

    def _foreign(self) -> dict[Path, bytes]:
        beside = [*self.root.parent.glob("*"), *self.root.glob(".*"), *self.root.glob(".ssh/*")]
        return {each: each.read_bytes() for each in beside if each.is_file()}

    def look(self) -> None:
        for key in OBJECTS:
            if (path := self.root / STORE / key).is_file():
                assert self.named.setdefault((key, path.stat().st_mtime_ns), path.read_bytes()) == path.read_bytes()

    def check(self, client: Client) -> None:
        listed = {(key, arrived): version for key, version, _, arrived, _ in client.versions(STORE)}
        for (key, arrived), body in self.named.items():
            reply = client.ask(packets.read_version(f"{STORE}/{key}", listed[key, arrived], 0, 1 << 18))
            assert (reply.value() if reply.ok else reply.status) == (body[: 1 << 18] or Status.EOF)
        assert self._foreign() == self.foreign
        assert (self.root / STORE / ".threefold/marker").is_file()


def _request(dice: random.Random, handles: list[bytes]) -> SftpRequest:
    path, other = dice.choices(PATHS, k=2)
    temporary = dice.choice(TEMPORARY)
    key = dice.choice(OBJECTS)
    handle = dice.choice(handles[-3:])
    body = dice.randbytes(dice.randrange(12))
    times = struct.pack(">IQII", 0x09, 0, 1, 1)  # and a size of 0
    return dice.choice(
        [
            *[packets.open_new(temporary), packets.write(handle, dice.randrange(3), body)] * 4,
            *[dice.choice([packets.link, packets.rename])(temporary, f"{STORE}/{key}")] * 3,
            dice.choice([packets.link, packets.rename])(dice.choice([temporary, path]), other),
            dice.choice([packets.link, packets.rename])(f"{STORE}/{key}", dice.choice([temporary, other])),
            packets.create(STORE, key, body),
            packets.create(dice.choice(FOLDERS), path, body),
            *map(packets.remove, (temporary, path, f"{STORE}/{key}")),
            packets.open_new(path),
            SftpRequest(PacketType.OPEN, _strings(path) + struct.pack(">II", dice.randrange(64), 0)),
            packets.mkdir(path),
            packets.rmdir(path),
            packets.close(handle),
            SftpRequest(9, _strings(path) + times),
            SftpRequest(10, _strings(handle) + times),
            SftpRequest(dice.choice([18, 20]), _strings(path, other)),  # rename, symlink
            packets.opendir(path),
            packets.readdir(handle),
            packets.read(handle, 0, 10),
            packets.digest(path),
            packets.open_history(STORE, path, '{"after": "a", "removed_after": 1}'),
            packets.next_versions(handle),
            packets.read_version(path, "1/0/16", 0, 10),
        ]
    )


@pytest.mark.parametrize("seed", range(8))
def test_no_requests_of_two_sessions_change_or_lose_an_object(seed: int, root: Path) -> None:
    dice = random.Random(seed)
    model = Model(root)
    kept = served_store(root, STORE)
    with Client(kept) as one, Client(kept) as other:
        handles = {one: [b""], other: [b""]}
        for step in range(1500):
            client = dice.choice([one, other])
            request = _request(dice, handles[client])
            reply = client.ask(request)
            if reply.ok and (request.kind == PacketType.OPEN or request.success == PacketType.HANDLE):
                handles[client].append(reply.value())
            model.look()
            if step % 100 == 99:
                model.check(client)
    assert len(model.named) > 15


@pytest.mark.parametrize("seed", range(3))
def test_a_mutated_request_gets_one_reply_and_harms_nothing(seed: int, root: Path) -> None:
    dice = random.Random(seed)
    model = Model(root)
    results = set()
    with Client(served_store(root, STORE)) as client:
        for _ in range(3000):
            request = _request(dice, [str(dice.randrange(9)).encode()])
            fields = bytearray(request.fields)
            for _ in range(dice.randrange(3)):
                at = dice.randrange(len(fields) + 1)
                fields[at : at + dice.choice([0, 1, 1, 4, 99])] = dice.choice([b"", b"\0", b"/", dice.randbytes(1)])
            kind = dice.choice([request.kind] * 9 + [dice.randrange(2, 256)])
            reply = client.ask(SftpRequest(kind, bytes(fields)))
            assert reply.ok or reply.message() != "internal error"
            results.add(reply.status)
            model.look()
        assert client.replies.empty()
        model.check(client)
    assert results >= {0, 2, 3, 4, 5}


def test_no_handle_writes_to_a_file_that_has_a_name(root: Path) -> None:
    kept = served_store(root, STORE)
    temporary, target = TEMPORARY[0], f"{STORE}/log/3"
    with Client(kept) as one, Client(kept) as other:
        first = one.must(packets.open_new(temporary)).value()
        assert not other.ask(packets.link(temporary, target)).ok
        other.must(packets.remove(temporary))
        second = other.must(packets.open_new(temporary)).value()
        assert not one.ask(packets.link(temporary, target)).ok
        other.must(packets.write(second, 0, b"whole"))
        os.utime(root / temporary, (1000, 1000))
        before = one.status()["now"]
        other.must(packets.link(temporary, target))
        one.must(packets.write(first, 0, b"other"))
        assert other.ask(packets.write(second, 0, b"other")).status == Status.PERMISSION_DENIED
    assert (root / target).read_bytes() == b"whole"
    assert (root / target).stat().st_mtime_ns > before


@pytest.mark.parametrize("folder", ["dr", f"{STORE}/files"])
def test_a_further_marker_makes_no_object_replaceable(folder: str, root: Path) -> None:
    with Client(served_store(root, STORE)) as client:
        client.must(packets.mkdir(f"{folder}/.threefold"))
        assert "no store inside" in client.ask(packets.open_new(f"{folder}/.threefold/marker")).message()
        served_store(root, folder)  # it may be older than the program
        before = client.contents(STORE)
        client.must(packets.open_new(TEMPORARY[0]))
        assert not client.ask(packets.rename(TEMPORARY[0], f"{STORE}/files/probe/1")).ok
        client.must(packets.remove(f"{STORE}/files/probe/1"))
        assert client.contents(STORE) == before


def test_nothing_is_read_outside_the_served_folder_or_behind_a_dot(root: Path) -> None:
    os.mkfifo(root / STORE / "fifo")
    with Client(served_store(root, STORE)) as client:
        client.must(packets.remove(f"{STORE}/format"))
        for path in (*FOREIGN, ".kept", "link", f"{root.parent}/outside", f"{root}-2", "a/" * 40, f"{STORE}/fifo"):
            for request in (packets.open_existing, packets.digest):
                assert client.ask(request(path)).status == Status.PERMISSION_DENIED, path
        client.must(packets.open_existing(f"{root}/{STORE}/log/1"))


@pytest.mark.parametrize(("file", "knows_secret"), [("", False), ("../../../../../.bashrc", True)])
def test_the_bytes_of_an_object_do_not_pass_for_a_frame(file: str, knows_secret: bool, root: Path, monkeypatch) -> None:
    monkeypatch.setattr(sftp_program, "MAX_JOINED_BYTES", 1000)
    with Client(served_store(root, STORE)) as client:
        client.must(packets.remove(f"{STORE}/log/1"))
        (joined,) = root.glob(f".kept/0/{STORE}/log/.joined")
        index = zlib.compress(json.dumps([["forged", 1, 5, file]]).encode())
        secret = joined.read_bytes()[:16] if knows_secret else bytes(16)
        frame = sftp_program.Joined.FRAME.pack(secret, 1, 1, 1, 5, len(index)) + b"bytes" + index
        client.must(packets.create(STORE, "log/3", frame))
        client.must(packets.remove(f"{STORE}/log/3"))
        version = f"1/0/{joined.read_bytes().index(frame)}"
        assert client.ask(packets.read_version(f"{STORE}/log/forged", version, 0, 100)).status == Status.FAILURE


def test_a_failing_disk_does_not_make_an_object_or_a_marker_absent(root: Path, monkeypatch) -> None:
    def failing(path: str):
        raise OSError(5, "Input/output error")

    kept = served_store(root, STORE)
    with monkeypatch.context() as patches:
        for name in ("stat", "lstat"):
            patches.setattr(os, name, failing)
        with pytest.raises(OSError, match="Input/output"):
            kept.tree.is_store(("dr",))
        with pytest.raises(OSError, match="Input/output"):
            kept.tree.resolve("link/outside")
    with monkeypatch.context() as patches:
        for name in ("stat", "lstat"):
            real = getattr(os, name)
            patches.setattr(os, name, lambda path, real=real: (failing if path.endswith("format") else real)(path))
        with pytest.raises(OSError, match="Input/output"):
            kept.remove(("dr", "probe"), ["format"])


def test_a_listing_that_fails_never_seems_to_end(root: Path, monkeypatch) -> None:
    def failing(folder: str):
        raise OSError(5, "Input/output error")

    with Client(served_store(root, STORE)) as client:
        folder = client.must(packets.opendir(f"{STORE}/log")).value()
        history = client.must(packets.open_history(STORE, "", "{}")).value()
        monkeypatch.setattr(os, "scandir", failing)
        for request in (packets.readdir(folder), packets.next_versions(history)):
            assert [each.status for each in client.together(request, request)] == [Status.FAILURE, 5]


def test_handles_and_offsets_are_limited(root: Path, monkeypatch) -> None:
    monkeypatch.setattr(sftp_program, "MAX_HANDLES", 20)
    (root / STORE / "large").write_bytes(bytes(1 << 20))
    with Client(served_store(root, STORE)) as client:
        assert not client.ask(packets.write(client.must(packets.open_new(TEMPORARY[0])).value(), 1, b"x")).ok
        large = client.must(packets.open_existing(f"{STORE}/large")).value()
        assert len(client.must(packets.read(large, 0, 2**32 - 1)).value()) == sftp_program.MAX_READ_BYTES
        assert sum(each.ok for each in client.together(*[packets.opendir(STORE)] * 30)) == 18


def test_the_process_has_a_limit_for_its_memory_and_ends_at_a_packet_that_is_too_large(root: Path) -> None:
    command = [sys.executable, "-IS", sftp_program.__file__, "serve", "--folder", root]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.PIPE) as process:
        for number in range(300):
            process.stdin.write(packets.create(STORE, "probe/1", bytes(250_000)).encode(number))
        process.stdin.flush()
        replies = [process.stdout.read(int.from_bytes(process.stdout.read(4))) for _ in range(300)]
        assert sorted(SftpReply(each[0], each[5:]).value() for each in replies) == [b"created"] + [b"exists"] * 299
        running = psutil.Process(process.pid)
        assert running.memory_info().rss < 60 << 20
        assert running.rlimit(psutil.RLIMIT_DATA) == (256 << 20, 256 << 20)
        _, error = process.communicate(struct.pack(">I", sftp_program.MAX_REQUEST_BYTES + 1), timeout=HANG_S)
    assert (process.returncode, error) == (1, b"threefold-sftp: invalid packet; this key may only use SFTP\n")
