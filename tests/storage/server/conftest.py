from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.support.storage.server_process import Launch, StorageProcess


@pytest.fixture
def launch(tmp_path: Path) -> Iterator[Launch]:
    """Starts storage servers and kills those that still run at the end of the test."""
    started = []

    def start(name: str = "data", **options: Any) -> StorageProcess:
        server = StorageProcess(tmp_path / name, **options)
        started.append(server)
        return server.start()

    yield start
    for server in started:
        if server.process.poll() is None:
            server.kill()
