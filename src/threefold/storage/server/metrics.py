"""The metrics and the readiness of a storage server."""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from contextlib import suppress

from threefold.kernel.output.metrics import Metric, Sample
from threefold.storage.server.disk import free_bytes
from threefold.storage.server.engine import Engine
from threefold.storage.server.http import HttpServer

FREE = Metric("threefold_storage_free_bytes", "Free space on the disk of the data folder.")
SIZE = Metric("threefold_storage_size_bytes", "Size of the disk of the data folder.")
RESERVE = Metric("threefold_storage_min_free_bytes", "With less free space, the server refuses writes.")
REQUESTS = Metric("threefold_storage_requests_total", "HTTP requests. A frame stream counts once.", "counter")


class StorageMetrics:
    """Reports the request count, the disk space and the readiness of a running storage server."""

    def __init__(self, engine: Engine, server: HttpServer) -> None:
        self._engine = engine
        self._server = server

    def samples(self) -> Iterator[Sample]:
        """Yield the current values of the server's metrics. Those of the disk are left out if it cannot be read."""
        yield REQUESTS.of(self._server.requests)
        yield RESERVE.of(self._engine.options.min_free_bytes)
        with suppress(OSError):
            disk = shutil.disk_usage(self._engine.data_dir)
            yield FREE.of(disk.free)
            yield SIZE.of(disk.total)

    def not_ready(self) -> str:
        """Return why the server cannot accept writes, such as a full disk, or "" if it is ready."""
        try:
            return "" if free_bytes(self._engine.data_dir) > self._engine.options.min_free_bytes else "the disk is full"
        except OSError as error:
            return f"cannot read the data folder: {error.strerror}"
