"""What root or another program leaves in the folder of a store on a real OpenSSH server, and the finding for it."""

from __future__ import annotations

import os
import re
import subprocess
from dataclasses import replace
from pathlib import Path

import pytest

from tests.support.storage.sftp_servers import can_mount
from threefold.health.checks.store_files import obstacle_finding
from threefold.health.checks.store_room import room_finding
from threefold.kernel.clock import SystemClock
from threefold.storage.stores.address import server_address
from threefold.storage.stores.health import HealthBook
from threefold.storage.stores.observed import ObservedStore
from threefold.storage.stores.reserve import ask_room
from threefold.storage.stores.store import ABSENT, CreateResult, Full, Obstructed, Unknown, list_keys

EPOCH = "log/00000001"
FIRST, NEXT = f"{EPOCH}/000000000001", f"{EPOCH}/000000000002"
NAMES = ["README.txt", "000000000001~", "x.bak", "it's the guard [red] $(id)", "`id`", "a\nb", os.fsdecode(b"\xff\xfe")]


@pytest.fixture
def server(start):
    """Its user is not root, and so can lack a right."""
    return start(password=True)


@pytest.fixture
async def store(server, connect):
    store = ObservedStore(connect(server.config), SystemClock(), HealthBook(["S1"]))
    assert await store.create(FIRST, b"entry") is CreateResult.CREATED
    return store


async def repair(store, server, named: Path) -> None:
    """Checks that the finding names this path, and that its command, run as it is shown, ends it."""
    inside = server_address("S1", server.config.url)
    outside = replace(inside, user=str(server.folder.stat().st_uid))  # the user exists only in the server's namespace
    obstacles = [
        replace(each, path=each.path.replace(inside.folder, str(server.folder / "store")))
        for each in await store.obstacles()
    ]
    finding = obstacle_finding("S1", outside, obstacles)
    assert finding.text.isprintable()
    shown = re.fullmatch(r"store S1: (.*) (cannot be|has the wrong) .*", finding.plain.cause)[1]
    assert subprocess.check_output(["bash", "-c", f"printf %s {shown}"]) == os.fsencode(named)
    subprocess.run(["bash", "-ec", finding.remedy.partition(": ")[2]], check=True)
    assert await store.obstacles() == []


async def test_readable_strays_are_neither_listed_nor_reported(store, folder) -> None:
    for name in NAMES:
        (folder / EPOCH / name).write_text("stray")
    subprocess.run(["cp", "-r", folder / EPOCH, folder / f"{EPOCH}.bak"], check=True)
    (folder / "log/private").mkdir(0o700)
    (folder / "aquota.user").touch(0o600)
    os.mkfifo(folder / EPOCH / "pipe")
    for name in ("up", "and-again"):
        (folder / "log" / name).symlink_to(".")
    assert await list_keys(store, "log") == {FIRST}
    assert [each.key for each in (await store.list("log", limit=1)).objects] == [FIRST]
    assert await store.obstacles() == []


async def test_an_unreadable_file_is_named_whatever_its_name(store, server, folder) -> None:
    for name in NAMES:
        (folder / EPOCH / name).touch(0o600)
        assert await list_keys(store, "log") == {FIRST}
        await repair(store, server, folder / EPOCH / name)


async def test_an_unreadable_object_is_unknown(store, server, folder) -> None:
    os.chown(folder / FIRST, 0, 0)
    (folder / FIRST).chmod(0o600)
    answer = await store.read(FIRST)
    assert (type(answer), answer.reason.endswith(FIRST)) == (Obstructed, True)
    await repair(store, server, folder / FIRST)
    assert await store.read(FIRST) == b"entry"


@pytest.mark.parametrize("mode", [0o700, 0o744], ids=["unreadable", "unsearchable"])
async def test_a_closed_folder_does_not_look_empty(store, server, folder, mode) -> None:
    os.chown(folder / EPOCH, 0, 0)
    (folder / EPOCH).chmod(mode)
    answers = [await store.list("log"), await store.list(EPOCH), await store.read(FIRST), await store.create(NEXT, b"")]
    assert set(map(type, answers)) == {Obstructed}
    await repair(store, server, folder / EPOCH)
    assert await list_keys(store, "log") == {FIRST}


async def test_a_folder_in_which_nothing_can_be_deleted_is_named(store, server, folder) -> None:
    os.chown(folder / EPOCH, 0, 0)
    assert FIRST in (await store.delete([FIRST])).reason
    await repair(store, server, folder / EPOCH)
    assert await store.delete([FIRST]) is None


@pytest.mark.parametrize(
    "make", [Path.mkdir, lambda path: path.symlink_to("nowhere"), os.mkfifo], ids=["folder", "link", "fifo"]
)
async def test_something_else_in_the_place_of_an_object_is_not_absent(store, server, folder, make) -> None:
    make(folder / NEXT)
    assert NEXT in (await store.read(NEXT)).reason
    assert type(await store.read(NEXT)) is type(await store.create(NEXT, b"entry")) is Obstructed
    assert await store.read(FIRST) == b"entry"
    assert await list_keys(store, "log") == {FIRST}
    await repair(store, server, folder / NEXT)
    assert await store.read(NEXT) is ABSENT


async def test_a_fifo_in_the_place_of_a_folder_blocks_nothing(store, server, folder) -> None:
    os.mkfifo(folder / "wal")
    key = "wal/00000001/0000000001"
    assert await store.read(key) is ABSENT
    assert isinstance(await store.create(key, b"segment"), Unknown)
    assert type(await store.list("wal")) is Obstructed
    await repair(store, server, folder / "wal")
    assert await store.create(key, b"segment") is CreateResult.CREATED


async def test_an_immutable_beacon_is_named(store, server, folder) -> None:
    beacon = folder / "beacons/leader"
    assert await store.write("beacons/leader", b"old") is None
    subprocess.run(["chattr", "+i", beacon], check=True)
    try:
        assert "beacons/leader" in (await store.write("beacons/leader", b"new")).reason
        await repair(store, server, beacon)
    finally:
        subprocess.run(["chattr", "-i", beacon], check=True)
    assert await store.write("beacons/leader", b"new") is None


async def test_few_inodes_are_warned_of_and_none_are_explained(start, connect) -> None:
    if not can_mount():
        pytest.skip("a small file system needs the right to mount")
    server = start()
    disk = server.folder / "disk"
    disk.mkdir()
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=3g,nr_inodes=2000", "tmpfs", disk], check=True)
    try:
        store = connect(server.marked("disk/store"))
        texts = []
        for left in (1000, 100, 0):
            for number in range(os.statvfs(disk).f_favail - left):
                (disk / f"{left}-{number}").touch()
            finding = room_finding("S1", await ask_room(store))
            texts.append(finding.cause if finding.is_fault else "")
        assert texts == [
            "",
            "store S1 has inodes for only 100 more files",
            "store S1 is full, because the inodes of its disk are used up",
        ]
        answer = await store.create(FIRST, b"entry")
        assert (type(answer), "inodes" in answer.reason) == (Full, True)
    finally:
        subprocess.run(["umount", "--lazy", "--quiet", disk], check=False)
