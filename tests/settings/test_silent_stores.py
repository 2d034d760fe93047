"""A store that a recovery has found silent costs no time-out, and is used again as soon as it answers."""

from __future__ import annotations

import os
import signal
from pathlib import Path

from tests.support.processes import Storage
from tests.support.waiting import Polls
from threefold.kernel import local_files
from threefold.settings.opened_stores import open_stores
from threefold.settings.sections.sections import load_tables
from threefold.settings.silent_stores import mark_silent
from threefold.storage.stores.store import Gone, Unknown

FAILURE = Unknown("S1 did not answer in time", "check its server")


async def test_a_silent_store_is_not_waited_for_until_it_answers(tmp_path: Path, monkeypatch) -> None:
    server = Storage("S1", tmp_path / "disk", tmp_path / "log")
    monkeypatch.setenv("ID", "S1")
    monkeypatch.setenv("SECRET", "the secret of S1")
    login = {
        "endpoint": f"http://127.0.0.1:{server.port}",
        "access_key_id": "env:ID",
        "secret_access_key": "env:SECRET",
    }
    tables = [{"name": f"S{number}", "url": f"s3://crm-dr/{number}", **login} for number in "123"]
    system = {"system": {"name": "shop", "dsn": "host=pg"}, "keys": {"master": "file:none"}}
    settings = load_tables(tmp_path / "threefold.toml", system | {"store": tables})
    record = tmp_path / local_files.SILENT_STORES
    server.start()
    try:
        await server.ready()
        server.process.signal(signal.SIGSTOP)
        mark_silent(tmp_path, {"S1": FAILURE})
        async with open_stores(settings) as (stores, _, _):
            assert await stores["S1"].read("format") == FAILURE
            server.process.signal(signal.SIGCONT)
            async for _ in Polls("a real answer"):
                if isinstance(await stores["S1"].read("format"), Gone):
                    break
        assert not record.exists()

        mark_silent(tmp_path, {"S1": FAILURE})
        os.utime(record, (0, 0))  # of a recovery that was killed long ago
        async with open_stores(settings) as (stores, _, _):
            assert isinstance(await stores["S1"].read("format"), Gone)
    finally:
        server.kill()
