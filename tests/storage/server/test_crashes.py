"""kill -9, deleted data folders and failing disks: acknowledged data stays; an unknown outcome is an error."""

from __future__ import annotations

import asyncio
import os
import random
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any

import obstore
import pytest
from obstore.exceptions import AlreadyExistsError, BaseError
from obstore.store import S3Store

from tests.support.forked import children_of
from tests.support.storage.clients import open_boto, open_obstore
from tests.support.storage.server_process import BUCKET, Launch
from tests.support.waiting import HANG_S, delay, next_poll


async def load(store: S3Store, round_number: int, ledger: dict[str, Any], killed: asyncio.Event) -> None:
    """Creates, overwrites and deletes objects. The ledger records requested and acknowledged changes."""
    numbers = iter(range(10**9))

    async def worker(seed: int) -> None:
        rng = random.Random(seed)
        while not killed.is_set():
            number = next(numbers)
            key, body = f"log/{round_number}/{number:08d}", rng.randbytes(rng.choice([100, 8000, 70_000]))
            try:
                ledger["asked"][key] = body
                await obstore.put_async(store, key, body, mode="create", use_multipart=False)
                ledger["acked"][key] = body
                await obstore.put_async(store, f"beacon/{seed}", f"{round_number:04d}{number:012d}".encode())
                ledger["beacons"][f"beacon/{seed}"] = f"{round_number:04d}{number:012d}".encode()
                try:
                    await obstore.put_async(store, key, b"rival", mode="create", use_multipart=False)
                    raise AssertionError("two creates of one key won")
                except AlreadyExistsError:
                    ledger["refused"].add(key)
                if number % 4:
                    ledger["acked"].pop(key)
                    await obstore.delete_async(store, [key])
                    ledger["deleted"].add(key)
            except BaseError:
                return

    await asyncio.gather(*(worker(seed) for seed in range(8)))


@pytest.mark.slow
async def test_kill_9_under_load_loses_no_acknowledged_change(launch: Launch) -> None:
    server = launch(journal_file_bytes=128 << 10)
    ledger = {"asked": {}, "acked": {}, "beacons": {}, "deleted": set(), "refused": set()}
    for round_number in range(3):
        store, killed = open_obstore(server), asyncio.Event()
        task = asyncio.create_task(load(store, round_number, ledger, killed))
        await delay(1.2)
        while len(ledger["asked"]) < 400 * (round_number + 1):
            await next_poll(0.02)
        await asyncio.to_thread(server.kill)
        killed.set()
        await task
        await asyncio.to_thread(server.start)
        store = open_obstore(server)
        for key, body in ledger["acked"].items():
            assert bytes(await (await obstore.get_async(store, key)).bytes_async()) == body, key
        listed = {item["path"]: item["size"] for page in obstore.list(store, "log") for item in page}
        assert not ledger["deleted"] & listed.keys()
        for key, size in listed.items():
            assert size == len(ledger["asked"][key]), key
        for key, body in ledger["beacons"].items():
            assert bytes(await (await obstore.get_async(store, key)).bytes_async()) >= body
        assert all(key in listed for key in ledger["refused"] & ledger["acked"].keys())
    assert len(ledger["asked"]) > 100
    assert min(int(path.stem, 16) for path in (server.data_dir / "journal").glob("*.journal")) > 1, (
        "no journal file was compacted"
    )
    status, errors = server.stop()
    assert (status, errors) == (0, "")


@pytest.mark.parametrize("deleted", ["contents", "folder", "journal only"])
def test_deleted_data_folder_is_an_error_for_every_request(launch: Launch, deleted: str) -> None:
    server = launch()
    store = open_obstore(server)
    obstore.put(store, "small", b"v", mode="create")
    obstore.put(store, "large", b"v" * 100_000, mode="create", use_multipart=False)
    if deleted == "folder":
        shutil.rmtree(server.data_dir)
    else:
        for path in server.data_dir.iterdir():
            if deleted == "contents" or path.name == "journal":
                shutil.rmtree(path) if path.is_dir() else path.unlink()
    requests = [
        lambda: obstore.put(store, "fresh", b"v", mode="create"),
        lambda: obstore.put(store, "small", b"v", mode="create"),
        lambda: obstore.put(store, "fresh", b"v" * 100_000, mode="create", use_multipart=False),
        lambda: obstore.get(store, "small").bytes(),
        lambda: obstore.get(store, "large").bytes(),
        lambda: obstore.head(store, "small"),
        lambda: obstore.get(store, "never"),
        lambda: list(obstore.list(store)),
        lambda: obstore.delete(store, ["never"]),
    ]
    for request in requests:
        with pytest.raises(Exception) as error:
            request()
        assert not isinstance(error.value, FileNotFoundError | AlreadyExistsError)
    status, errors = server.process.wait(HANG_S), server.errors
    assert status == 1
    assert "was removed while the server ran" in errors
    if deleted != "journal only":  # the next server on that folder finds no bucket and reports that
        server.start(bucket="")
        with pytest.raises(Exception, match="NoSuchBucket"):
            obstore.put(open_obstore(server), "small", b"v", mode="create")


def test_deleted_data_folder_ends_an_idle_server(launch: Launch) -> None:
    server = launch()
    shutil.rmtree(server.data_dir / "journal")
    assert server.process.wait(HANG_S) == 1


def test_second_server_on_a_folder_is_refused(launch: Launch) -> None:
    server = launch()
    from tests.support.storage.server_process import StorageProcess

    with pytest.raises(AssertionError, match="another process serves"):
        StorageProcess(server.data_dir).start()
    open_boto(server).head_bucket(Bucket=BUCKET)


def test_sigterm_ends_the_server_cleanly_without_child_processes(launch: Launch) -> None:
    server = launch()
    store = open_obstore(server)
    obstore.put(store, "k", os.urandom(8000))
    assert server.stop() == (0, "")
    server.start()
    assert not children_of(server.process.pid)
    assert len(bytes(obstore.get(open_obstore(server), "k").bytes())) == 8000


def test_nothing_is_acknowledged_after_a_failed_fdatasync(launch: Launch, tmp_path: Path) -> None:
    """A second fdatasync may succeed although the kernel has dropped the pages."""
    script = tmp_path / "failing.py"
    script.write_text(
        "import os\n"
        "from tests.support.storage import server_process\n"
        "real = os.fdatasync\n"
        "def once(fd):\n"
        f"    if os.path.exists({str(tmp_path / 'fail')!r}):\n"
        f"        os.unlink({str(tmp_path / 'fail')!r})\n"
        "        raise OSError(5, 'Input/output error')\n"
        "    real(fd)\n"
        "os.fdatasync = once\n"
        "server_process.main()\n"
    )
    server = launch(script=str(script))
    store = open_obstore(server)
    obstore.put(store, "before", b"v", mode="create")
    (tmp_path / "fail").touch()
    for key in ("lost", "after"):
        with pytest.raises(BaseError) as error:
            obstore.put(store, key, b"v", mode="create")
        assert not isinstance(error.value, AlreadyExistsError)
    assert server.process.wait(HANG_S) == 1
    assert "the journal could not be written" in server.errors
    server.options.pop("script")
    server.start()
    assert bytes(obstore.get(open_obstore(server), "before").bytes()) == b"v"
    server.kill()


@pytest.mark.skipif(os.geteuid() != 0 or sys.platform != "linux", reason="mounts a tmpfs")
def test_full_disk_refuses_puts_and_loses_nothing(launch: Launch, tmp_path: Path) -> None:
    disk = tmp_path / "data"
    disk.mkdir()
    if subprocess.run(["mount", "-t", "tmpfs", "-o", "size=12m", "tmpfs", disk], check=False).returncode:
        pytest.skip("cannot mount a tmpfs")
    try:
        server = launch(min_free_bytes=3 << 20)
        store, stored = open_obstore(server), []

        def fill() -> None:
            for number in range(1000):
                body = os.urandom(50_000 if number % 2 else 300_000)
                obstore.put(store, f"k/{number}", body, mode="create", use_multipart=False)
                stored.append((f"k/{number}", body))

        with pytest.raises(BaseError, match="507"):
            fill()
        assert len(stored) > 5
        for key, body in stored:
            assert bytes(obstore.get(store, key).bytes()) == body
        server.kill()
        server.start()
        store = open_obstore(server)
        for key, body in stored:
            assert bytes(obstore.get(store, key).bytes()) == body
        obstore.delete(store, [key for key, _ in stored])
        obstore.put(store, "room", b"v" * 300_000, mode="create", use_multipart=False)
        server.kill()
    finally:
        subprocess.run(["umount", "-l", disk], check=False)
