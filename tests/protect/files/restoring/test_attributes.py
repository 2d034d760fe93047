"""Owners, ACLs and extended attributes, from the agent's folder to a restored one."""

from __future__ import annotations

import errno
import os
import struct
from pathlib import Path
from typing import Any

import pytest

from tests.support.storage.attributes import ACCESS, DEFAULT, access_in, acl
from tests.support.storage.files import keeping, memory_set, store_folder, stored_contents, write_files
from tests.support.storage.written_versions import FOLDER, WrittenSet
from threefold.kernel.output.progress import NoProgress
from threefold.protect.files.restoring.files_restore import Existing, Restored, restore_files
from threefold.protect.files.sources import folder_source, mounts
from threefold.protect.files.sources.folder_source import FolderSource
from threefold.protect.files.sources.mounts import parse_mounts
from threefold.protect.files.storing import keeper
from threefold.storage.files import extended_attributes
from threefold.storage.files.catalogue import open_catalogue
from threefold.storage.files.file_version import Flag
from threefold.storage.files.set_stores import SetStores

as_root = pytest.mark.skipif(os.geteuid() != 0, reason="needs root")
BIND_PORTS = struct.pack("<5I", 0x02000001, 1 << 10, 0, 0, 0)


async def _restore(stores: SetStores, target: Path, **options: Any) -> Restored:
    async with open_catalogue(stores.another()) as catalogue:
        chosen = catalogue.select(catalogue.moment_at(None))
        return await restore_files(catalogue.stores, catalogue, chosen, target, NoProgress(), sync=False, **options)


def _stored_bytes(stores: Any) -> int:
    return sum(map(len, stores.stores["S1"].objects.values()))


@pytest.fixture
def root(tmp_path: Path) -> Path:
    root = tmp_path / "root"
    write_files(root, {"plain": b"1", "in/shared": os.urandom(50_000), "in/plain": b"2", "large": bytes(2**20 + 1)})
    for name in ("in/shared", "large"):
        os.setxattr(root / name, ACCESS, acl(4001))
    for each in (root, root / "in"):
        os.setxattr(each, ACCESS, acl(4001, 7))
        os.setxattr(each, DEFAULT, acl(4002, 7))
    return root


async def test_attributes_are_restored_also_when_only_they_change_and_none_is_inherited(root: Path) -> None:
    stores, copy = memory_set(), root.with_name("copy")
    async with keeping(stores, root) as running:
        assert (await _restore(stores, copy)).notes() == []
        assert access_in(copy) == access_in(root)
        os.setxattr(root / "in/shared", ACCESS, acl(4003))
        os.setxattr(root, DEFAULT, acl(4003, 7))
        os.removexattr(root / "large", ACCESS)
        await running.commit()
    os.removexattr(root / "in", DEFAULT)  # while the agent is down
    await store_folder(stores, root, running.primary)
    done = await _restore(stores, copy, existing=Existing.REPLACE, trusted_before_ns=0)
    assert (access_in(copy), done.fetched) == (access_in(root), 0)


async def test_a_target_without_acls_is_named_and_the_group_does_not_get_the_mask(
    root: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def unsupported(*_: object) -> None:
        raise OSError(errno.EOPNOTSUPP, "Operation not supported")

    await store_folder(stores := memory_set(), root)
    monkeypatch.setattr(os, "setxattr", unsupported)
    done = await _restore(stores, copy := root.with_name("copy"))
    assert [(copy / name).stat().st_mode & 0o777 for name in ("", "in/shared")] == [0o700, 0o600]
    assert (done.complete, done.without_attributes.count) == (True, 4)
    assert "lacks the ACL (operation not supported)" in done.notes()[0]


async def test_files_are_stored_where_attributes_cannot_be_listed(root: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def refused(*_: object, **__: object) -> None:
        raise OSError(errno.EACCES, "Permission denied")

    monkeypatch.setattr(os, "listxattr", refused)
    await store_folder(stores := memory_set(), root)
    assert len(await stored_contents(stores)) == 4


async def test_an_upgrade_adds_attributes_and_reads_no_other_file(root: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    stores = memory_set()
    monkeypatch.setattr("threefold.protect.files.watching.observer._DOUBT_NS", -(10**18))
    with monkeypatch.context() as released:
        released.setattr(folder_source, "_ATTRIBUTES_READ", 0)
        released.setattr(os, "listxattr", lambda *_, **__: [])
        await store_folder(stores, root)
    before = _stored_bytes(stores)
    await store_folder(stores, root)
    assert _stored_bytes(stores) - before < 3000
    async with open_catalogue(stores) as catalogue:
        assert [len(catalogue.versions(path)) for path in (b"plain", b"in/shared")] == [1, 2]
    await _restore(stores, root.with_name("copy"))
    assert access_in(root.with_name("copy")) == access_in(root)


async def test_a_held_back_feature_is_named_and_the_attributes_follow(
    root: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    stores, reasons = memory_set(), ["an older standby"]

    async def gate(_: object) -> str:
        return "".join(reasons)

    monkeypatch.setattr(keeper, "_REVIEW_S", 0.01)
    async with keeping(stores, root, gate=gate, waits=False, scan_s=3600) as running:
        done = await _restore(stores, early := root.with_name("early"))
        assert ((early / "in/shared").stat().st_mode & 0o777, done.without_attributes.count) == (0o600, 2)
        access = access_in(root)
        await _restore(stores, root, existing=Existing.ADOPT, trusted_before_ns=0)
        assert access_in(root) == access, "a file lost the ACL that the stores lack"
        before = _stored_bytes(stores)
        reasons.clear()
        await running.until(lambda: _stored_bytes(stores) > before and running.keeper.idle, "the next scan")
    await _restore(stores, root.with_name("copy"))
    assert access_in(root.with_name("copy")) == access_in(root)


@as_root
@pytest.mark.parametrize("change", ["nothing", "mode and time", "owner", "owner that cannot be set"])
async def test_a_capability_that_the_stores_lack_goes_only_with_a_wrong_owner(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, change: str
) -> None:
    async def gate(_: object) -> str:
        return "an older standby"

    def refused(*_: object) -> None:
        raise OSError(errno.EPERM, "Operation not permitted")

    write_files(root := tmp_path / "root", {"program": b"1"})
    (program := root / "program").chmod(0o750)
    os.setxattr(program, extended_attributes.CAPABILITY, BIND_PORTS)
    async with keeping(stores := memory_set(), root, gate=gate):
        stored = program.stat()
    if change == "mode and time":
        program.chmod(0o755)
        os.utime(program, (1, 1))
    elif change != "nothing":
        os.chown(program, 4001, 4001)
        os.setxattr(program, extended_attributes.CAPABILITY, BIND_PORTS)
    if change == "owner that cannot be set":
        monkeypatch.setattr(os, "fchown", refused)
    before = program.stat()

    done = await _restore(stores, root, existing=Existing.ADOPT, trusted_before_ns=0)

    found, lost = program.stat(), change == "owner"
    assert (found.st_mode, found.st_mtime_ns) == (stored.st_mode, stored.st_mtime_ns)
    assert found.st_uid == (4001 if change == "owner that cannot be set" else 0)
    assert ("security.capability" not in os.listxattr(program), done.without_attributes.count) == (lost, lost)
    assert change != "nothing" or found.st_ctime_ns == before.st_ctime_ns


@as_root
@pytest.mark.parametrize(("owner", "kept"), [(0, True), (4242, False)])
async def test_a_capability_needs_the_names_that_a_setuid_bit_needs(root: Path, owner: int, kept: bool) -> None:
    os.chown(root / "plain", owner, 0)
    os.setxattr(root / "plain", "security.capability", BIND_PORTS)
    os.setxattr(root / "plain", "trusted.note", b"\0\xff")
    os.setxattr(root / "plain", "trusted.overlay.opaque", b"y")
    await store_folder(stores := memory_set(), root)
    done = await _restore(stores, copy := root.with_name("copy"))
    assert access_in(copy)["plain"][1] == {"trusted.note": b"\0\xff"} | (
        {"security.capability": BIND_PORTS} if kept else {}
    )
    assert ["plain lacks security.capability" in each for each in done.notes()] == ([] if kept else [True])


@as_root
@pytest.mark.parametrize(
    ("source", "flags", "option", "number"),
    [
        ("/srv/docs", 0, None, 0),
        ("/srv/docs", 0, "number", 4242),
        ("/srv/docs", Flag.OWNERS_BY_NUMBER, None, 4242),
        ("/var/lib/docker/volumes/zammad/_data/fs", 0, None, 4242),
        ("/var/lib/docker/volumes/zammad/_data", Flag.OWNERS_BY_NAME, None, 0),
        ("/srv/docs", Flag.OWNERS_BY_NUMBER, "name", 0),
    ],
)
async def test_a_volume_keeps_its_numbers_also_in_acls_and_a_difference_is_said(
    tmp_path: Path, source: str, flags: int, option: str | None, number: int
) -> None:
    written = WrittenSet(source=source)
    packed = extended_attributes.pack(
        {extended_attributes.ACCESS_ACL: acl(4242), extended_attributes.AclAccount("user", 4242).key: b"root"}
    )
    fields = {"user": b"root", "uid": 4242, "mode": 0o4660, "flags": flags | Flag.ATTRIBUTES_READ, "attributes": packed}
    await written.store({b"": FOLDER, b"a": b"1"}, **fields)
    done = await _restore(written.stores, tmp_path / "t", owners=option)
    found = (tmp_path / "t/a").stat()
    assert (found.st_uid, os.getxattr(tmp_path / "t/a", ACCESS)) == (number, acl(number))
    assert bool(found.st_mode & 0o4000) == (number == 0)
    note = done.notes(has_option=True)[0]
    assert f"user root was 4242 and is 0 here; --owners {'name' if number else 'number'}" in note


async def test_a_volume_stays_one_while_its_container_is_stopped(root: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    stores, flags = memory_set(), []
    for running, setting in ((False, None), (True, None), (False, None), (True, "name")):
        monkeypatch.setattr(folder_source, "is_volume", lambda _, found=running: found)
        await store_folder(stores, root, source=FolderSource(root, owners=setting))
        async with open_catalogue(stores) as catalogue:
            flags.append(catalogue.versions(b"")[-1].flags & ~Flag.ATTRIBUTES_READ)
    assert flags == [0, Flag.OWNERS_BY_NUMBER, Flag.OWNERS_BY_NUMBER, Flag.OWNERS_BY_NAME]


@pytest.mark.parametrize(
    ("other_root", "mount", "shared"),
    [
        ("0:50 / / rw - overlay", "8:1 /srv/app /data rw", True),
        ("0:50 / / rw - overlay", "8:1 /srv/app/uploads/a\\040b /data rw", True),
        ("8:1 /var/lib/containers/vfs/1 / rw - ext4", "8:1 /srv/app/uploads /data rw", True),
        ("0:50 / / rw - overlay", "8:1 /srv/app /data ro", False),
        ("0:50 / / rw - overlay", "8:1 /srv/other /data rw", False),
        ("0:50 / / rw - overlay", "8:2 /srv/app /data rw", False),
        ("0:50 / / rw - overlay", "8:1 / /host rw", False),
        ("8:1 / / ro - ext4", "8:1 /srv/app /srv/app rw", False),  # a service with ReadWritePaths
        ("7:0 / / ro - squashfs", "8:1 /srv /srv rw", False),  # a snap
    ],
)
def test_a_folder_that_a_container_writes_is_recognised(other_root: str, mount: str, shared: bool) -> None:
    own = parse_mounts(b"1 0 8:1 / / rw - ext4 /dev/sda1 rw")
    other = parse_mounts(f"5 4 {other_root} x rw\n6 5 {mount} - ext4 x rw".encode())
    assert mounts.is_shared(Path("/srv/app/uploads"), own, other) is shared
