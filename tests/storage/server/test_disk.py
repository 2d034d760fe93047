"""Disk errors: deleted folders, no free file descriptors, a full disk, and files that cannot be opened."""

from __future__ import annotations

import errno
import gc
import os
import shutil
import sys
from contextlib import suppress
from pathlib import Path
from types import SimpleNamespace

import pytest

from tests.support.storage.engines import crash, get, open_engine, put
from threefold.kernel.clock import SystemClock
from threefold.kernel.errors import ThreefoldError
from threefold.storage.server import durable_io
from threefold.storage.server.durable_io import NoNextFile
from threefold.storage.server.http import IncomingRequest
from threefold.storage.server.journal_file import JournalFile
from threefold.storage.server.journal_format import FileHeader, scan
from threefold.storage.server.s3 import S3Error
from threefold.storage.server.s3_api import App, AppOptions
from threefold.storage.server.signature_check import AccessKeyPair, Verifier


async def test_path_of_a_lost_data_folder_is_not_in_responses(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    engine = await open_engine(tmp_path)
    await put(engine, "k", b"v")
    app = App(engine, {"key": AccessKeyPair("key", "a secret of sixteen")}, SystemClock(), AppOptions())
    caller = SimpleNamespace(secure=False, address="192.0.2.1")
    request = IncomingRequest(caller, "GET", "/b-b/k", headers={"host": "h"})  # type: ignore[arg-type]
    engine.journal._spare.result()  # a thread creates the next file in this folder
    shutil.rmtree(tmp_path / "journal")
    unauthenticated = await app(request)
    assert unauthenticated.status == 403
    monkeypatch.setattr(Verifier, "verify", lambda *_: "UNSIGNED-PAYLOAD")
    owner = await app(request)
    assert owner.status == 503
    assert b"lost its data folder" in owner.body
    assert str(tmp_path).encode() not in unauthenticated.body + owner.body
    assert str(tmp_path) in str(engine.journal.failure)
    await crash(engine)


async def test_too_many_open_files_is_not_reported_as_a_full_disk(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    engine = await open_engine(tmp_path)
    refused: dict[int, ThreefoldError | S3Error] = {}
    for number in (errno.EMFILE, errno.ENOSPC):

        def fails(*_: object, number: int = number) -> JournalFile:
            raise OSError(number, os.strerror(number))

        with monkeypatch.context() as broken:
            broken.setattr(JournalFile, "make", fails)
            for _ in range(50):
                try:
                    await put(engine, "k", b"v" * 900)
                except (ThreefoldError, S3Error) as error:
                    refused[number] = error
                    break
        # The next file was requested before the cause was removed, so one more request may be refused.
        with suppress(NoNextFile, S3Error):
            await put(engine, "k", b"v" * 900)
        await put(engine, "k", b"again")
    assert isinstance(refused[errno.EMFILE], NoNextFile)
    assert str(refused[errno.EMFILE]) == "the next journal file cannot be created: too many open files"
    assert isinstance(refused[errno.ENOSPC], S3Error)
    assert refused[errno.ENOSPC].status == 507
    await crash(engine)
    engine = await open_engine(tmp_path)
    assert await get(engine, "k") == b"again"
    await engine.close()


def test_journal_file_that_cannot_be_opened_raises_one_error(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    unraisable: list[object] = []
    gc.collect()  # the garbage of earlier tests
    monkeypatch.setattr(sys, "unraisablehook", unraisable.append)
    with suppress(FileNotFoundError):
        JournalFile(tmp_path / "none", FileHeader(1, bytes(8), 1))
    gc.collect()
    assert not unraisable


def test_scan_of_an_empty_file_is_fast() -> None:
    assert scan(bytes(16 << 20), b"saltsalt", continued=False).records == ()


def test_new_folder_and_its_parents_are_synced(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    synced = []
    monkeypatch.setattr(durable_io, "sync_folder", synced.append)
    folder = tmp_path / "a" / "b" / "c"
    durable_io.make_folder(folder)
    assert synced == [tmp_path, tmp_path / "a", tmp_path / "a" / "b"]
    assert folder.stat().st_mode & 0o777 == 0o700
    durable_io.make_folder(folder)
    assert len(synced) == 3
